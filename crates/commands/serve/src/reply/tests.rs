use tina_proto::v1::FinishReason;

use super::*;
use crate::testing::{END, tokenizer};

fn reply(plan: GenerationRequest) -> Reply {
    Reply {
        id: 7,
        created: 5,
        model: "best".to_owned(),
        plan: GenerationRequest {
            chat: true,
            prompts: vec![vec![1, 2, 3]],
            count: 1,
            usage: true,
            ..plan
        },
    }
}

/// Returns both the complete response and the streaming chunks for a completion.
fn written(reply: &Reply, text: &str, reason: FinishReason) -> (Value, Vec<Value>) {
    let by = tokenizer();
    let mut choice = Choice::new(0, &reply.plan, &by).unwrap();
    let mut chunks = Vec::new();
    let end = (reason == FinishReason::Stop).then_some(END);
    for token in by.encode(text).unwrap().into_iter().chain(end) {
        choice.push(&[token], &by).unwrap();
        chunks.extend(reply.chunks(&mut choice));
    }
    choice.finish(reason, reply, &by).unwrap();
    let choices = [choice];
    let whole = reply.whole(&choices);
    let [mut choice] = choices;
    chunks.extend(reply.chunks(&mut choice));
    chunks.extend(reply.usage_chunk(&[choice]));
    (whole, chunks)
}

/// Concatenates the text of a stream, as a client does.
fn joined(chunks: &[Value]) -> String {
    let delta = |chunk: &Value| {
        chunk["choices"][0]["delta"]["content"]
            .as_str()
            .map(str::to_owned)
    };
    chunks.iter().filter_map(delta).collect()
}

#[test]
fn an_answer_is_the_text_without_its_end_whole_or_in_chunks() {
    let reply = reply(GenerationRequest::default());
    let (whole, chunks) = written(&reply, " vier – 4\n", FinishReason::Stop);
    let choice = &whole["choices"][0];
    assert_eq!(
        choice["message"],
        json!({"role": "assistant", "content": " vier – 4\n"})
    );
    assert_eq!(
        (&choice["finish_reason"], &choice["logprobs"]),
        (&json!("stop"), &Value::Null)
    );
    assert_eq!(
        whole["usage"],
        json!({"prompt_tokens": 3, "completion_tokens": 13, "total_tokens": 16})
    );
    assert_eq!(
        (&whole["object"], &whole["model"]),
        (&json!("chat.completion"), &json!("best"))
    );

    assert_eq!(joined(&chunks), " vier – 4\n");
    assert!(
        chunks
            .iter()
            .all(|chunk| !chunk.to_string().contains('\u{fffd}')),
        "whole characters"
    );
    let roles = chunks
        .iter()
        .filter(|chunk| chunk["choices"][0]["delta"]["role"] == "assistant");
    assert_eq!(roles.count(), 1);
    let [.., last, usage] = &chunks[..] else {
        panic!()
    };
    assert_eq!(
        (
            &last["choices"][0]["delta"],
            &last["choices"][0]["finish_reason"]
        ),
        (&json!({}), &json!("stop"))
    );
    assert_eq!(
        (&usage["choices"], &usage["usage"]),
        (&json!([]), &whole["usage"])
    );
}

#[test]
fn an_answer_ends_before_the_stop_text_and_streams_never_tell_it() {
    let plan = GenerationRequest {
        stop: vec!["\n\nQ:".to_owned(), "END".to_owned()],
        ..GenerationRequest::default()
    };
    let reply = reply(plan);
    for (text, left, stop) in [
        ("four\n\nQ:", "four", json!("\n\nQ:")),
        ("four EN\n\n", "four EN\n\n", Value::Null),
        ("END", "", json!("END")),
    ] {
        let (whole, chunks) = written(&reply, text, FinishReason::Length);
        assert_eq!(whole["choices"][0]["message"]["content"], left);
        assert_eq!(whole["choices"][0]["stop_reason"], stop);
        assert_eq!(joined(&chunks), left);
    }
}

#[test]
fn a_request_can_keep_the_stop_string_and_special_tokens() {
    let text = "<|im_start|><search>tides</search> I guess";
    for (stop, keeps_stop, keeps_specials, expected) in [
        ("</search>", true, false, "<search>tides</search>"),
        ("</search>", false, true, "<|im_start|><search>tides"),
        ("never", false, true, text),
        ("never", true, true, &format!("{text}<|im_end|>")),
    ] {
        let mut plan = GenerationRequest {
            stop: vec![stop.to_owned()],
            keeps_stop,
            keeps_specials,
            ..GenerationRequest::default()
        };
        plan.params.stop_token_ids = vec![END];
        let (whole, chunks) = written(&reply(plan), text, FinishReason::Stop);
        assert_eq!(whole["choices"][0]["message"]["content"], expected);
        assert_eq!(joined(&chunks), expected);
    }
}

#[test]
fn without_parallel_tool_calls_only_the_first_call_is_returned() {
    let call = "<tool_call>\n{\"name\": \"add\", \"arguments\": {}}\n</tool_call>";
    for (single_call, count) in [(false, 2), (true, 1)] {
        let plan = GenerationRequest {
            tools: vec![json!({"type": "function", "function": {"name": "add"}})],
            single_call,
            ..GenerationRequest::default()
        };
        let (whole, _) = written(&reply(plan), &call.repeat(2), FinishReason::Stop);
        let calls = whole["choices"][0]["message"]["tool_calls"].as_array();
        assert_eq!(calls.map(Vec::len), Some(count));
    }
}

#[test]
fn tool_calls_are_returned_as_calls_and_removed_from_the_content() {
    let plan = GenerationRequest {
        tools: vec![json!({"type": "function", "function": {"name": "add"}})],
        ..GenerationRequest::default()
    };
    let reply = reply(plan);
    let call = r#"{"name": "add", "arguments": {"a": 1}}"#;
    let text = format!("Let me <b>see</b>.\n<tool_call>\n{call}\n</tool_call>");
    let (whole, chunks) = written(&reply, &text, FinishReason::Stop);
    let choice = &whole["choices"][0];
    assert_eq!(
        (&choice["finish_reason"], &choice["message"]["content"]),
        (&json!("tool_calls"), &json!("Let me <b>see</b>."))
    );
    let function = json!({"name": "add", "arguments": r#"{"a":1}"#});
    assert_eq!(choice["message"]["tool_calls"][0]["function"], function);
    assert_eq!(joined(&chunks), "Let me <b>see</b>.");
    let calls = chunks
        .iter()
        .map(|chunk| &chunk["choices"][0]["delta"]["tool_calls"]);
    let calls: Vec<_> = calls.filter(|calls| !calls.is_null()).collect();
    assert_eq!(calls, [&choice["message"]["tool_calls"]]);

    let (whole, _) = written(&reply, call, FinishReason::Stop);
    assert_eq!(whole["choices"][0]["message"]["content"], Value::Null);
    // Text that only starts like a tool call is returned as text.
    let (whole, chunks) = written(&reply, "{1, 2}\n", FinishReason::Stop);
    assert_eq!(whole["choices"][0]["finish_reason"], "stop");
    assert_eq!(joined(&chunks), "{1, 2}\n");
}
