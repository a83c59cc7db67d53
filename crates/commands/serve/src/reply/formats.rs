//! Checks that the server, rewards, grammars and SFT targets all follow the chat template's format.

mod styles;

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use serde_json::Map;
use tina_chat::{KeptMarkers, RoundTrip};
use tina_data::ReplyWriter;
use tina_grammar::{Grammar, GrammarCompiler};
use tina_model::{ChatMessage, ChatToolCall};
use tina_proto::v1::FinishReason;
use tina_reply::{ParsedReply, ReasoningMode};

use self::styles::{CHANNELS, MESSAGES, Markers, STYLES, Style};
use super::*;
use crate::{ApiError, ChatFormat, request::chat_with, testing::random_answer};

const THOUGHT: &str = "Perhaps 7. No, more.";

fn all_formats() -> impl Iterator<Item = (Style, Markers, ChatFormat)> {
    STYLES.into_iter().flat_map(|style| {
        [Markers::Special, Markers::Text].map(|markers| (style, markers, style.format(markers)))
    })
}

fn tools() -> Value {
    let tool = |name: &str| {
        let properties = json!({
            "text": {"type": "string"}, "count": {"type": "integer"}, "exact": {"type": "boolean"},
            "items": {"type": "array"}, "options": {"type": "object"},
        });
        json!({"type": "function", "function": {"name": name, "parameters": {"properties": properties}}})
    };
    json!([tool("look_up"), tool("files.write-2")])
}

fn draw_call(rng: &mut ChaCha8Rng) -> ChatToolCall {
    let texts = [
        "42",
        "New Bern",
        "a, \"b\")",
        "x < y\n  z",
        "",
        "naïve {}",
        "C:\\new",
    ];
    let text = *texts.choose(rng).unwrap();
    let values = [
        ("text", json!(text)),
        ("count", json!(rng.random_range(-5..500))),
        ("exact", json!(rng.random_bool(0.5))),
        ("items", json!([1.5, text, null])),
        ("options", json!({"deep": {"text": text}})),
    ];
    let mut arguments = Map::new();
    for (key, value) in values {
        if rng.random_bool(0.5) {
            arguments.insert(key.to_owned(), value);
        }
    }
    ChatToolCall {
        id: None,
        name: (*["look_up", "files.write-2"].choose(rng).unwrap()).to_owned(),
        arguments: arguments.into(),
    }
}

fn prompt(format: &ChatFormat) -> String {
    let template = format.text.chat.as_ref().unwrap();
    template.render(&[ChatMessage::user("?")], true).unwrap()
}

/// Returns the tokens that the template writes for a reply, up to the first that stops sampling.
fn sampled(format: &ChatFormat, reply: &ChatMessage) -> Vec<u32> {
    let template = format.text.chat.as_ref().unwrap();
    let messages = [ChatMessage::user("?"), reply.clone()];
    let whole = template.render(&messages, false).unwrap();
    let reply = whole.strip_prefix(&prompt(format)).unwrap();

    let mut tokens = format.text.tokenizer.encode(reply).unwrap();
    let is_stop = |token: &u32| format.text.stop_token_ids.contains(token);
    tokens.truncate(tokens.iter().position(is_stop).unwrap() + 1);
    tokens
}

fn plan(format: &ChatFormat, mut body: Value) -> Result<GenerationRequest, ApiError> {
    body["messages"] = json!([{"role": "user", "content": "?"}]);
    let encode = |text: &str| Ok(format.text.tokenizer.encode(text).unwrap());
    chat_with(body.as_object().unwrap(), format, None, encode)
}

/// What a client has of a message.
#[derive(Debug, Default, PartialEq)]
struct Received {
    reasoning: String,
    content: String,
    calls: Vec<(String, Value)>,
}

impl Received {
    fn add(&mut self, message: &Value) {
        self.reasoning += message["reasoning_content"].as_str().unwrap_or_default();
        self.content += message["content"].as_str().unwrap_or_default();
        for call in message["tool_calls"].as_array().into_iter().flatten() {
            let text = |key: &str| call["function"][key].as_str().unwrap();
            let arguments = serde_json::from_str(text("arguments")).unwrap();
            self.calls.push((text("name").to_owned(), arguments));
        }
    }
}

/// Serves the tokens one by one, and checks that the stream has the same message as the response.
fn served(format: &ChatFormat, body: Value, tokens: &[u32]) -> Received {
    let tokenizer = &format.text.tokenizer;
    let reply = Reply {
        id: 7,
        created: 5,
        model: "base".to_owned(),
        plan: plan(format, body).unwrap(),
    };
    let mut choice = Choice::new(0, &reply.plan, tokenizer).unwrap();
    let mut chunks = Vec::new();
    for token in tokens {
        choice.push(&[*token], tokenizer).unwrap();
        chunks.extend(reply.chunks(&mut choice));
    }
    choice
        .finish(FinishReason::Stop, &reply, tokenizer)
        .unwrap();
    chunks.extend(reply.chunks(&mut choice));

    let (mut whole, mut streamed) = (Received::default(), Received::default());
    whole.add(&reply.whole(&[choice])["choices"][0]["message"]);
    for chunk in &chunks {
        streamed.add(&chunk["choices"][0]["delta"]);
    }
    assert_eq!(streamed, whole);
    whole
}

fn answer_for_rewards(format: &ChatFormat, tokens: &[u32]) -> Option<String> {
    let tokenizer = &format.text.tokenizer;
    let text = KeptMarkers::REASONING.decode(tokens, tokenizer).unwrap();
    let prompt = prompt(format);
    let reply = ParsedReply::new(
        &text,
        &prompt,
        tokenizer.reply_format(),
        ReasoningMode::Optional,
    );
    reply.answer().map(|answer| answer.trim().to_owned())
}

fn with_thought(message: ChatMessage) -> ChatMessage {
    ChatMessage {
        reasoning: Some(THOUGHT.to_owned()),
        ..message
    }
}

fn named(calls: &[ChatToolCall]) -> Vec<(String, Value)> {
    let pair = |call: &ChatToolCall| (call.name.clone(), call.arguments.clone());
    calls.iter().map(pair).collect()
}

#[test]
fn every_style_passes_the_round_trip() {
    for (style, markers, format) in all_formats() {
        let check = format.reply_check().unwrap();
        let parts = [&check.reasoning, &check.tool_calls, &check.complex_calls];
        assert_eq!(parts, [&RoundTrip::Passed; 3], "{} {markers:?}", style.name);
    }
}

#[test]
fn the_answer_is_what_follows_the_reasoning() {
    for (style, markers, format) in all_formats() {
        let case = format!("{} {markers:?}", style.name);
        let plain = ChatMessage::assistant("12");
        for message in [with_thought(plain.clone()), plain] {
            let tokens = sampled(&format, &message);
            assert_eq!(
                answer_for_rewards(&format, &tokens).unwrap(),
                "12",
                "{case}"
            );

            let received = served(&format, json!({}), &tokens);
            let reasoning = message.reasoning.unwrap_or_default();
            if style.reply.contains("<think>") {
                assert_eq!(received.content.contains(THOUGHT), !reasoning.is_empty());
            } else {
                assert_eq!(
                    (received.reasoning, &*received.content),
                    (reasoning, "12"),
                    "{case}"
                );
            }
        }
    }
}

#[test]
fn a_thought_that_is_cut_off_has_no_answer() {
    for (style, markers, format) in all_formats() {
        let tokens = sampled(&format, &with_thought(ChatMessage::assistant("12")));
        let position = |byte: u8| {
            tokens
                .iter()
                .position(|token| *token == u32::from(byte))
                .unwrap()
        };
        for end in position(b'7')..position(b'1') {
            let answer = answer_for_rewards(&format, &tokens[..=end]).unwrap_or_default();
            assert!(
                !answer.contains('7'),
                "{} {markers:?}: {answer:?}",
                style.name
            );
        }
    }
}

#[test]
fn calls_are_read_back_whole_and_streamed() {
    let mut rng = ChaCha8Rng::seed_from_u64(0);
    for (style, markers, format) in all_formats() {
        for _ in 0..25 {
            let count = rng.random_range(1..=style.max_calls);
            let calls: Vec<_> = (0..count).map(|_| draw_call(&mut rng)).collect();
            let mut message = ChatMessage::from_tool_calls(calls.clone());
            if rng.random_bool(0.5) && style.max_calls > 1 {
                message.content = Some("One moment.".to_owned());
            }
            if rng.random_bool(0.5) {
                message = with_thought(message);
            }

            let tokens = sampled(&format, &message);
            let received = served(&format, json!({"tools": tools()}), &tokens);
            let case = format!("{} {markers:?}: {received:?}", style.name);
            assert_eq!(received.calls, named(&calls), "{case}");
            let content = received.content.rsplit("</think>").next().unwrap();
            assert_eq!(content, message.text(), "{case}");
        }
    }
}

#[test]
fn a_truncated_call_never_runs_with_fewer_arguments() {
    let call = ChatToolCall {
        id: None,
        name: "look_up".to_owned(),
        arguments: json!({"text": "tides", "count": 123, "exact": true}),
    };
    for (style, markers, format) in all_formats() {
        let tokens = sampled(&format, &ChatMessage::from_tool_calls(vec![call.clone()]));
        for end in 0..tokens.len() {
            let calls = served(&format, json!({"tools": tools()}), &tokens[..end]).calls;
            let is_whole = calls == named(std::slice::from_ref(&call));
            assert!(
                calls.is_empty() || is_whole,
                "{} {markers:?}: {calls:?}",
                style.name
            );
        }
    }
}

#[test]
fn a_malformed_call_is_text_and_never_swallows_the_next() {
    let named = |name: &str| *STYLES.iter().find(|style| style.name == name).unwrap();
    let cases = [
        ("name as key", r#"<|list|>[{"look_up": {"count": 1}"#),
        ("python", "<scr ipt>look_up(count=1)</script>"),
        (
            "keys and values",
            "<|mulled|><act>look_up<k>text</k><v>a</v>oops<act>look_up<k>count</k><v>1</v></act>",
        ),
    ];
    for (name, text) in cases {
        let format = named(name).format(Markers::Special);
        let tokens = format.text.tokenizer.encode(text).unwrap();
        assert_eq!(
            served(&format, json!({"tools": tools()}), &tokens).calls,
            [],
            "{name}"
        );
    }
}

#[test]
fn a_prompt_that_was_rendered_elsewhere_may_begin_the_thought() {
    let mut text = CHANNELS.format(Markers::Special).text;
    text.set_chat(None);
    let (format, prompt) = (text.tokenizer.reply_format(), "?<|lane|>notes<|body|>Okay,");
    let answer = |text| ParsedReply::new(text, prompt, format, ReasoningMode::Optional).answer();
    assert_eq!(answer(" 7"), None);
    assert_eq!(
        answer(" 7<|over|><|im_start|>assistant<|lane|>reply<|body|>12"),
        Some("12")
    );
}

#[test]
fn an_sft_target_may_have_the_models_own_delimiters() {
    let format = CHANNELS.format(Markers::Special);
    let expected = sampled(&format, &with_thought(ChatMessage::assistant("12")));
    let written = format
        .text
        .tokenizer
        .decode(&expected[..expected.len() - 1], false)
        .unwrap();
    let writer = ReplyWriter::new(&format.text, ReasoningMode::Optional);
    let target = writer.target_tokens(&prompt(&format), &ChatMessage::assistant(written));
    assert_eq!(target.unwrap(), expected);
}

#[test]
fn the_recipient_of_a_call_may_follow_its_channel() {
    let format = CHANNELS.format(Markers::Special);
    let text = "<|lane|>action for=kit.look_up json<|body|>{\"count\": 1}<|yield|>";
    let tokens = format.text.tokenizer.encode(text).unwrap();
    let received = served(&format, json!({"tools": tools()}), &tokens);
    assert_eq!(received.content, "");
    assert_eq!(
        received.calls,
        [("look_up".to_owned(), json!({"count": 1}))]
    );

    let mut tools = tools();
    tools[0]["function"]["strict"] = true.into();
    assert_allowed(&format, &json!({"tools": tools}), &tokens, "reordered");
}

#[test]
fn only_tokens_outside_a_reply_stop_sampling() {
    let stops = |style: Style| {
        let mut text = style.format(Markers::Special).text;
        // A run sets the template again, which must give the same format.
        let before = text.tokenizer.reply_format().clone();
        text.set_chat(text.chat.clone());
        assert_eq!(*text.tokenizer.reply_format(), before);
        text.tokenizer.decode(&text.stop_token_ids, false).unwrap()
    };
    assert_eq!(stops(CHANNELS), "<|im_end|><|yield|>");
    assert_eq!(stops(MESSAGES), "<|im_end|>");
}

#[test]
fn sft_targets_are_what_the_template_writes() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for (style, markers, format) in all_formats() {
        let answer = ChatMessage::assistant("12");
        let calls = ChatMessage::from_tool_calls(vec![draw_call(&mut rng)]);
        let writer = ReplyWriter::new(&format.text, ReasoningMode::Optional);
        // SFT ignores the whitespace with which a template separates calls from an empty text.
        let text = |tokens: &[u32]| {
            let text = format.text.tokenizer.decode(tokens, false).unwrap();
            text.replace("\n<jobs>", "<jobs>")
        };
        for message in [
            with_thought(answer.clone()),
            with_thought(calls.clone()),
            answer,
            calls,
        ] {
            let target = writer.target_tokens(&prompt(&format), &message).unwrap();
            let expected = sampled(&format, &message);
            assert_eq!(text(&target), text(&expected), "{} {markers:?}", style.name);
        }
    }
}

#[test]
fn sft_refuses_calls_that_the_template_would_drop() {
    let format = CHANNELS.format(Markers::Special);
    let mut calls = vec![draw_call(&mut ChaCha8Rng::seed_from_u64(2)); 2];
    calls[1].arguments = json!({"other": 1});
    let writer = ReplyWriter::new(&format.text, ReasoningMode::Optional);
    let error = writer.target_tokens(&prompt(&format), &ChatMessage::from_tool_calls(calls));
    assert!(error.unwrap_err().to_string().contains("2 tool calls"));
}

#[test]
fn reasoning_that_a_client_sends_back_in_think_tags_gets_the_templates_delimiters() {
    let format = CHANNELS.format(Markers::Special);
    let body = json!({"messages": [
        {"role": "assistant", "content": "<think>Hm.</think>\n\n12"}, {"role": "user", "content": "?"},
    ]});
    let encode = |text: &str| {
        assert!(
            text.contains("<|body|>Hm.<|over|>") && text.contains("<|body|>12<"),
            "{text}"
        );
        Ok(vec![1])
    };
    chat_with(body.as_object().unwrap(), &format, None, encode).unwrap();
}

fn strict_tools() -> Value {
    let parameters = json!({"type": "object", "required": ["unit"], "properties": {
        "exact": {"type": "boolean"},
        "unit": {"type": "string", "enum": ["km", "42"]},
        "days": {"anyOf": [{"type": "integer", "minimum": 1, "maximum": 9}, {"type": "null"}]},
    }});
    json!([{"type": "function", "function": {"name": "convert", "strict": true, "parameters": parameters}}])
}

fn assert_allowed(format: &ChatFormat, body: &Value, tokens: &[u32], case: &str) {
    let plan = plan(format, body.clone()).unwrap();
    let grammar = Grammar::from_wire(&plan.params.form).unwrap();
    let compiler = GrammarCompiler::new(&format.text);
    let allowed = compiler.allowed(&grammar, &plan.prompts[0], &tokens[..tokens.len() - 1]);
    assert!(allowed.is_ok(), "{case}: {allowed:?}");
}

#[test]
fn grammars_allow_the_replies_that_the_template_writes() {
    let call = |name: &str, arguments| {
        let name = name.to_owned();
        ChatMessage::from_tool_calls(vec![ChatToolCall {
            id: None,
            name,
            arguments,
        }])
    };
    for style in STYLES {
        let format = style.format(Markers::Special);
        // A constraint lets the model open a common think block only with a token of its own.
        let think = |message| {
            if style.reply.contains("<think>") {
                message
            } else {
                with_thought(message)
            }
        };

        let tokens = sampled(&format, &think(ChatMessage::assistant("12")));
        let body = json!({"guided_choice": ["12"]});
        assert_allowed(&format, &body, &tokens, style.name);
        assert_eq!(
            served(&format, body, &tokens).content,
            "12",
            "{}",
            style.name
        );

        let tokens = sampled(
            &format,
            &think(call("convert", json!({"unit": "42", "days": 3}))),
        );
        assert_allowed(
            &format,
            &json!({"tools": strict_tools()}),
            &tokens,
            style.name,
        );

        let mut tools = tools();
        tools[0]["function"]["strict"] = true.into();
        let tokens = sampled(
            &format,
            &think(call("look_up", json!({"text": "a < b", "count": 1}))),
        );
        assert_allowed(&format, &json!({"tools": tools}), &tokens, style.name);
    }
}

#[test]
fn whatever_a_grammar_allows_is_a_valid_call() {
    let body = json!({"tools": strict_tools(), "tool_choice": "required"});
    for style in STYLES {
        let format = style.format(Markers::Special);
        let mut plan = plan(&format, body.clone()).unwrap();
        // A random walk would hardly ever leave the reasoning, so the prompt has an empty one.
        let reasoning = format.text.tokenizer.reply_format().reasoning().clone();
        let empty = format
            .text
            .tokenizer
            .encode(&[reasoning.open, reasoning.close].concat());
        let empty = empty.unwrap();
        plan.prompts[0].extend(&empty);

        for seed in 0..10 {
            let tokens = [empty.clone(), random_answer(&format.text, &plan, seed)].concat();
            let received = served(&format, body.clone(), &tokens);
            let [(name, arguments)] = &received.calls[..] else {
                panic!("{}: {received:?}", style.name);
            };
            assert_eq!(name, "convert");
            assert!(
                arguments["unit"] == "km" || arguments["unit"] == "42",
                "{arguments}"
            );
            assert!(
                arguments["days"].is_null() || arguments["days"].is_u64(),
                "{arguments}"
            );
        }
    }
}

#[test]
fn tools_are_refused_if_their_calls_cant_be_read() {
    let style = Style {
        reply: "{{ m.content }}{% for c in calls %}<|use|>{{ c.name }} \
                {{ c.arguments.values() | join(' ') }}{% endfor %}<|im_end|>",
        ..MESSAGES
    };
    let format = style.format(Markers::Special);
    assert!(plan(&format, json!({})).is_ok());
    let error = plan(&format, json!({"tools": tools()})).unwrap_err();
    assert!(
        error.message.contains("no tool would run")
            && error.message.contains("get_weather New Bern 3"),
        "{error:?}"
    );
}
