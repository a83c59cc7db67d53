use serde_json::json;

use tina_reply::calls::ParsedToolCall;

use super::*;
use crate::testing::{served, tokenizer};

const THOUGHT: &str = "<think>\n2 + 3 is <5>.\n</think>\n\n";

fn map(value: &Value) -> &Map<String, Value> {
    value.as_object().unwrap()
}

fn writer(api: ChatApi, request: &Value, plan: &GenerationRequest) -> BlockWriter {
    let format: Box<dyn ResponseFormat> = match api {
        ChatApi::Responses => Box::new(Responses::new(map(request))),
        _ => Box::new(Messages),
    };
    BlockWriter::new(format, plan, &tokenizer()).unwrap()
}

fn translation(api: ChatApi, prompt: &str) -> BlockWriter {
    let plan = GenerationRequest {
        prompts: vec![tokenizer().encode(prompt).unwrap()],
        ..GenerationRequest::default()
    };
    writer(api, &json!({}), &plan)
}

fn reply() -> Reply {
    Reply {
        id: 7,
        created: 5,
        model: "best".to_owned(),
        plan: GenerationRequest::default(),
    }
}

fn text_delta(text: impl Into<String>) -> Delta {
    Delta::Text {
        text: text.into(),
        logprobs: Value::Null,
    }
}

/// Returns the deltas of a completion with this text and these tool calls, which are in the chat
/// completions format.
fn chat(content: &str, calls: &Value, reason: &'static str) -> Vec<Delta> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let call = |call: &Value| {
        let (name, arguments) = (
            text(&call["function"]["name"]),
            text(&call["function"]["arguments"]),
        );
        (text(&call["id"]), ParsedToolCall { name, arguments })
    };
    let calls = calls.as_array().unwrap().iter().map(call).collect();
    let ending = Ending { reason, stop: None };
    vec![
        Delta::Begin,
        text_delta(content),
        Delta::ToolCalls(calls),
        Delta::End { ending, tokens: 40 },
    ]
}

impl BlockWriter {
    fn whole_of(mut self, deltas: Vec<Delta>) -> Value {
        for delta in deltas {
            self.add(&reply(), delta).unwrap();
        }
        self.format.whole(&self.answer)
    }
}

/// Streams the deltas one character at a time and returns the events.
fn events(mut writer: BlockWriter, deltas: &[Delta]) -> Vec<Value> {
    let deltas = deltas.iter().flat_map(|delta| match delta {
        Delta::Text { text, .. } => text.chars().map(text_delta).collect(),
        other => vec![other.clone()],
    });
    let mut sent = String::new();
    for delta in deltas {
        let events = writer.add(&reply(), delta).unwrap();
        sent += &writer.write(events);
    }
    sent += &writer.end(&reply(), &[]);
    let events = sent.split_terminator("\n\n");
    let read = |event: &str| {
        let (kind, data) = event.split_once('\n').unwrap();
        let data: Value = serde_json::from_str(data.strip_prefix("data: ").unwrap()).unwrap();
        assert_eq!(
            Some(kind),
            data["type"]
                .as_str()
                .map(|kind| format!("event: {kind}"))
                .as_deref()
        );
        data
    };
    events.map(read).collect()
}

/// Accumulates a stream into a message, as Anthropic's clients do.
fn joined(events: &[Value]) -> Value {
    let mut message = events[0]["message"].clone();
    for event in &events[1..] {
        let at = event["index"].as_u64().unwrap_or_default() as usize;
        let delta = &event["delta"];
        match event["type"].as_str().unwrap() {
            "content_block_start" => {
                let blocks = message["content"].as_array_mut().unwrap();
                assert_eq!(blocks.len(), at);
                blocks.push(event["content_block"].clone());
            }
            "content_block_delta" => {
                let block = &mut message["content"][at];
                if let Some(json) = delta["partial_json"].as_str() {
                    block["input"] = serde_json::from_str(json).unwrap();
                }
                for name in ["text", "thinking", "signature"] {
                    if let Some(more) = delta[name].as_str() {
                        block[name] = format!("{}{more}", block[name].as_str().unwrap()).into();
                    }
                }
            }
            "message_delta" => {
                for name in ["stop_reason", "stop_sequence"] {
                    message[name] = delta[name].clone();
                }
                message["usage"] = event["usage"].clone();
            }
            _ => {}
        }
    }
    message
}

#[test]
fn streamed_events_add_up_to_the_non_streaming_response() {
    let call = json!({"id": "000007000", "type": "function",
        "function": {"name": "add", "arguments": "{\"a\":2}"}});
    let answers = [
        (format!("{THOUGHT}Five, </b>."), json!([]), "stop"),
        (
            THOUGHT.trim_end().to_owned(),
            json!([call, call]),
            "tool_calls",
        ),
        ("<thin air".to_owned(), json!([]), "length"),
        ("<think> and so o</thin".to_owned(), json!([]), "length"),
        (" <thi".to_owned(), json!([call]), "tool_calls"),
        (String::new(), json!([]), "stop"),
    ];
    for (text, calls, finish) in answers {
        let chat = chat(&text, &calls, finish);
        for prompt in ["Q", "Q<think>\n"] {
            let whole = |api| translation(api, prompt).whole_of(chat.clone());
            let sent = events(translation(ChatApi::Messages, prompt), &chat);
            assert_eq!(joined(&sent), whole(ChatApi::Messages), "{text:?}");
            assert_eq!(sent.last().unwrap()["type"], "message_stop");

            let sent = events(translation(ChatApi::Responses, prompt), &chat);
            let whole = whole(ChatApi::Responses);
            let last = sent.last().unwrap();
            assert_eq!(last["response"], whole, "{text:?}");
            let done = sent
                .iter()
                .filter(|event| event["type"] == "response.output_item.done");
            let done: Value = done.map(|event| event["item"].clone()).collect();
            assert_eq!(done, whole["output"]);
            assert_eq!(last["sequence_number"], sent.len() - 1);
        }
    }
}

#[test]
fn log_probs_are_those_of_the_text_without_its_thoughts() {
    let text = format!("{THOUGHT}Five");
    let token = |sign: char| json!({"token": sign, "bytes": [0], "logprob": -1.0});
    let mut chat = chat(&text, &json!([]), "stop");
    let logprobs = json!({"content": text.chars().map(token).collect::<Value>()});
    chat[1] = Delta::Text { text, logprobs };
    let response = translation(ChatApi::Responses, "Q").whole_of(chat);
    let told = &response["output"][1]["content"][0]["logprobs"];
    assert_eq!(told, &"Five".chars().map(token).collect::<Value>());
}

#[test]
fn reasoning_before_structured_output_becomes_a_thinking_block() {
    let mut chat = chat("{\"sum\":5}", &json!([]), "stop");
    chat.insert(1, Delta::Reasoning("2 + 3".to_owned()));
    let message = translation(ChatApi::Messages, "Q").whole_of(chat);
    let expected = json!([
        {"type": "thinking", "thinking": "2 + 3", "signature": "</think>\n\n"},
        {"type": "text", "text": "{\"sum\":5}"},
    ]);
    assert_eq!(message["content"], expected);
}

#[test]
fn the_next_request_has_the_answer_as_it_was_sampled() {
    let call = json!({"id": "000007000", "type": "function",
        "function": {"name": "add", "arguments": "{\"a\":2}"}});
    let text = format!("{THOUGHT}Let me see.");
    let chat = chat(&text, &json!([call]), "tool_calls");
    let expected = json!([
        {"role": "user", "content": "2 + 3?"},
        {"role": "assistant", "content": text, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "000007000", "content": "5"},
        {"role": "user", "content": "Sure?"},
    ]);

    let response = translation(ChatApi::Responses, "Q").whole_of(chat.clone());
    let mut input = vec![json!({"role": "user", "content": "2 + 3?"})];
    input.extend(response["output"].as_array().unwrap().iter().cloned());
    input.push(json!({"type": "function_call_output", "call_id": "000007000", "output": "5"}));
    input.push(json!({"role": "user", "content": [{"type": "input_text", "text": "Sure?"}]}));
    let request = json!({ "input": input });
    let asked = ChatApi::Responses.to_chat(map(&request)).unwrap();
    assert_eq!(asked["messages"], expected);

    let message = translation(ChatApi::Messages, "Q").whole_of(chat);
    let request = json!({"messages": [
        {"role": "user", "content": "2 + 3?"},
        {"role": "assistant", "content": message["content"]},
        {"role": "user", "content": [
            {"type": "tool_result", "tool_use_id": "000007000", "content": [{"type": "text", "text": "5"}]},
            {"type": "text", "text": "Sure?"},
        ]},
    ]});
    let asked = ChatApi::Messages.to_chat(map(&request)).unwrap();
    assert_eq!(asked["messages"], expected);
}

#[test]
fn a_tool_that_takes_a_text_is_a_function_to_the_model() {
    let tool = json!({"type": "custom", "name": "patch", "description": "Changes files.",
        "format": {"type": "grammar", "syntax": "lark", "definition": "start: ANY"}});
    let item = json!({"type": "custom_tool_call", "call_id": "1", "name": "patch", "input": "+a"});
    let choice = json!({"type": "custom", "name": "patch"});
    let request = json!({"tools": [tool], "input": [item], "tool_choice": choice});
    let asked = ChatApi::Responses.to_chat(map(&request)).unwrap();
    assert_eq!(asked["tool_choice"]["function"]["name"], "patch");
    let function = &asked["tools"][0]["function"];
    assert_eq!(function["parameters"]["required"], json!(["input"]));
    assert!(
        function["description"]
            .as_str()
            .unwrap()
            .ends_with("start: ANY")
    );
    let call = &asked["messages"][0]["tool_calls"][0]["function"];
    assert_eq!(
        call,
        &json!({"name": "patch", "arguments": "{\"input\":\"+a\"}"})
    );

    let call = json!({"id": "2", "type": "function", "function": call});
    let chat = chat("", &json!([call]), "tool_calls");
    let plan = GenerationRequest::default();
    let translation = || writer(ChatApi::Responses, &request, &plan);
    let whole = translation().whole_of(chat.clone());
    let call = &whole["output"][0];
    assert_eq!(
        (&call["type"], &call["input"]),
        (&json!("custom_tool_call"), &json!("+a"))
    );
    let sent = events(translation(), &chat);
    let kinds = sent.iter().map(|event| event["type"].as_str().unwrap());
    assert_eq!(
        kinds
            .filter(|kind| kind.contains("custom_tool_call_input"))
            .count(),
        2
    );
    assert_eq!(sent.last().unwrap()["response"], whole);
}

#[test]
fn functions_of_a_namespace_are_called_by_their_own_names() {
    // Codex sends the tools of an MCP server in this format.
    let lookup = json!({"type": "function", "name": "lookup", "parameters": {"type": "object"}});
    let space = json!({"type": "namespace", "name": "mcp__demo", "tools": [lookup]});
    let item = json!({"type": "function_call", "call_id": "1", "name": "lookup", "namespace": "mcp__demo", "arguments": "{}"});
    let request = json!({"tools": [space], "input": [item]});
    let asked = ChatApi::Responses.to_chat(map(&request)).unwrap();
    let function = &asked["tools"][0]["function"];
    assert_eq!(function["name"], "mcp__demo__lookup");
    let call = &asked["messages"][0]["tool_calls"][0]["function"];
    assert_eq!(call["name"], "mcp__demo__lookup");

    let call = json!({"id": "2", "type": "function", "function": call});
    let chat = chat("", &json!([call]), "tool_calls");
    let plan = GenerationRequest::default();
    let translation = || writer(ChatApi::Responses, &request, &plan);
    let whole = translation().whole_of(chat.clone());
    let called = [
        &whole["output"][0]["namespace"],
        &whole["output"][0]["name"],
    ];
    assert_eq!(called, ["mcp__demo", "lookup"]);
    let sent = events(translation(), &chat);
    assert_eq!(sent.last().unwrap()["response"], whole);
}

#[test]
fn coding_agents_reach_the_model_with_their_question_and_their_mcp_tool() {
    let claude = include_str!("../../tests/requests/claude-code-mcp.json");
    let codex = include_str!("../../tests/requests/codex-mcp.json");
    for (api, recorded) in [(ChatApi::Messages, claude), (ChatApi::Responses, codex)] {
        let recorded: Value = serde_json::from_str(recorded).unwrap();
        let asked = api.to_chat(map(&recorded["body"])).unwrap();
        let [first, .., question, call, result] = &asked["messages"].as_array().unwrap()[..] else {
            panic!("{asked:?}");
        };
        assert!(
            first["content"]
                .as_str()
                .unwrap()
                .starts_with("Instructions."),
            "{first}"
        );
        assert_eq!(question["content"], "What is the code of locker B?");
        let name = &call["tool_calls"][0]["function"]["name"];
        let mut tools = asked["tools"].as_array().unwrap().iter();
        assert!(
            tools.any(|tool| tool["function"]["name"] == *name),
            "{name}"
        );
        assert!(
            result["content"]
                .as_str()
                .unwrap()
                .ends_with("The code is 4711.")
        );
    }
}

#[test]
fn a_system_message_behind_a_result_does_not_take_its_place() {
    let found = json!([{"type": "tool_reference", "tool_name": "lookup"}]);
    let request = json!({"messages": [
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": found}]},
        {"role": "system", "content": "Hurry."},
    ]});
    let asked = ChatApi::Messages.to_chat(map(&request)).unwrap();
    let expected = json!([{"role": "tool", "tool_call_id": "1", "content": "lookup\n\nHurry."}]);
    assert_eq!(asked["messages"], expected);
}

#[test]
fn an_answer_that_fills_the_context_says_so() {
    for (context_tokens, reason) in [(42, "model_context_window_exceeded"), (43, "max_tokens")] {
        let plan = GenerationRequest {
            prompts: vec![vec![5, 6]],
            context_tokens,
            ..GenerationRequest::default()
        };
        let whole =
            writer(ChatApi::Messages, &json!({}), &plan).whole_of(chat("a", &json!([]), "length"));
        assert_eq!(whole["stop_reason"], reason);
    }
}

#[test]
fn a_question_stays_last_where_a_system_message_stands_behind_it() {
    let document = json!({"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": "Grass is green."}});
    let request = json!({"messages": [
        {"role": "user", "content": [document, {"type": "text", "text": "What colour is grass?"}]},
        {"role": "system", "content": "# Environment"},
    ]});
    let asked = ChatApi::Messages.to_chat(map(&request)).unwrap();
    let expected = json!([
        {"role": "system", "content": "# Environment"},
        {"role": "user", "content": "Grass is green.\nWhat colour is grass?"},
    ]);
    assert_eq!(asked["messages"], expected);
}

#[test]
fn instructions_developer_messages_and_tools_all_reach_the_model() {
    let request = json!({
        "instructions": "Be brief.", "tools": [{"type": "function", "name": "add"}],
        "input": [{"role": "developer", "content": "Be kind."}, {"role": "user", "content": "Hi"}],
    });
    let served = served();
    let (plan, _) = crate::chat::plan(ChatApi::Responses, map(&request), &served).unwrap();
    let text = served
        .format
        .text
        .tokenizer
        .decode(&plan.prompts[0], false)
        .unwrap();
    let parts = [
        "system\nBe brief.\n\n# Tools",
        "system\nBe kind.",
        "user\nHi",
    ];
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn fields_have_their_counterparts() {
    let schema = json!({"type": "object", "properties": {}});
    let function =
        json!({"name": "add", "description": "Adds.", "parameters": schema, "strict": true});
    let described = json!([{"type": "function", "function": function}]);
    let forced = json!({"type": "function", "function": {"name": "add"}});

    let mut tool = function.clone();
    tool["type"] = "function".into();
    let request = json!({
        "input": "2 + 3?", "instructions": "Be brief.", "max_output_tokens": 9, "temperature": 0.5,
        "tools": [tool, {"type": "web_search"}], "tool_choice": {"type": "function", "name": "add"},
        "text": {"format": {"type": "json_schema", "name": "sum", "schema": schema}},
        "reasoning": {"effort": "none"}, "include": ["message.output_text.logprobs"],
    });
    let asked = ChatApi::Responses.to_chat(map(&request)).unwrap();
    let expected = json!({
        "messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "2 + 3?"}],
        "max_completion_tokens": 9, "temperature": 0.5, "tools": described, "tool_choice": forced,
        "response_format": {"type": "json_schema", "json_schema": {"name": "sum", "schema": schema}},
        "chat_template_kwargs": {"enable_thinking": false}, "logprobs": true,
        "stream_options": {"include_usage": true},
    });
    assert_eq!(&*asked, map(&expected));

    let request = json!({
        "messages": [{"role": "user", "content": "2 + 3?"}], "max_tokens": 9, "temperature": 0.5,
        "system": [{"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}}],
        "tools": [
            {"name": "add", "description": "Adds.", "input_schema": schema, "strict": true},
            {"type": "web_search_20250305", "name": "web_search"},
        ],
        "tool_choice": {"type": "tool", "name": "add", "disable_parallel_tool_use": true},
        "output_config": {"format": {"type": "json_schema", "schema": schema}},
        "thinking": {"type": "disabled"}, "stop_sequences": ["END"],
    });
    let asked = ChatApi::Messages.to_chat(map(&request)).unwrap();
    let format = json!({"name": "answer", "schema": schema, "strict": true});
    let expected = json!({
        "messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "2 + 3?"}],
        "max_tokens": 9, "temperature": 0.5, "tools": described, "tool_choice": forced,
        "response_format": {"type": "json_schema", "json_schema": format},
        "chat_template_kwargs": {"enable_thinking": false}, "parallel_tool_calls": false,
        "stop": ["END"], "stream_options": {"include_usage": true},
    });
    assert_eq!(&*asked, map(&expected));
}

#[test]
fn unsupported_parameters_are_rejected_by_name() {
    use ChatApi::{Messages, Responses};
    let image = json!([{"role": "user", "content": [{"type": "input_image", "image_url": "x"}]}]);
    let prefilled = json!([{"role": "assistant", "content": "The"}]);
    for (api, param, value, words) in [
        (
            Responses,
            "previous_response_id",
            json!("resp_1"),
            "whole conversation",
        ),
        (
            Responses,
            "conversation",
            json!("conv_1"),
            "whole conversation",
        ),
        (Responses, "background", json!(true), "stream"),
        (Responses, "prompt", json!({"id": "pmpt_1"}), "instructions"),
        (Responses, "truncation", json!("first"), "not supported"),
        (Responses, "input", Value::Null, "string or a list"),
        (Responses, "input[0].content", image, "only text"),
        (
            Responses,
            "input[0].type",
            json!([{"type": "item_reference"}]),
            "item_reference",
        ),
        (
            Responses,
            "input[0].role",
            json!([{"role": "bot", "content": ""}]),
            "user",
        ),
        (Responses, "n", json!(2), "not supported"),
        (Messages, "container", json!("c"), "not supported"),
        (
            Messages,
            "mcp_servers",
            json!([{"name": "m"}]),
            "not supported",
        ),
        (
            Messages,
            "messages[0].role",
            json!([{"content": "hi"}]),
            "user",
        ),
        (Messages, "messages", prefilled, "continuing"),
    ] {
        let mut request = json!({"input": "hi"});
        request[param.split('[').next().unwrap()] = value;
        let error = api.to_chat(map(&request)).unwrap_err();
        assert_eq!((error.status, error.param.as_deref()), (400, Some(param)));
        assert!(error.message.contains(words), "{error}");
    }
    let error = ApiError::field("messages[2].content", "too long");
    let error = Responses.error(error);
    assert_eq!(
        (error.param.as_deref(), &*error.message),
        (Some("input"), "input: too long")
    );
    let error = Messages.error_json(&Messages.error(ApiError::field("stop", "too many")));
    let expected = json!({"type": "invalid_request_error", "message": "stop_sequences: too many"});
    assert_eq!(error, json!({"type": "error", "error": expected}));
}

#[test]
fn a_stream_that_fails_at_once_still_begins() {
    let sent =
        translation(ChatApi::Responses, "Q").fail(&reply(), &ApiError::internal("no engine"));
    let kinds: Vec<_> = sent
        .lines()
        .filter_map(|line| line.strip_prefix("event: "))
        .collect();
    assert_eq!(
        (kinds[0], kinds[kinds.len() - 1]),
        ("response.created", "response.failed")
    );
    assert!(sent.contains("no engine"), "{sent}");
}
