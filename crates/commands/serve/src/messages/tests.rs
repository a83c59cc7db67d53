//! Tests a conversation with a tool, with short templates that behave like those of each model
//! family.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use tina_chat::{Renderer, ToolDescription, template_with_tools};
use tina_config::RunConfig;
use tina_data::{Dataset, PromptRenderer};
use tina_grammar::{Grammar, GrammarCompiler};
use tina_model::ChatTemplate;
use tina_proto::v1::FinishReason;
use tina_reply::ParsedReply;

use crate::{
    ChatFormat, ServedModel,
    choice::Choice,
    messages,
    reply::Reply,
    request::{self, Fields},
    testing::{END, random_answer, served, tokenizer_with},
};

#[path = "../../../../text/reply/src/calls/samples.rs"]
mod samples;
use samples::{Dice, add};

struct Family {
    name: &'static str,
    /// The part of the template before the messages.
    tells: &'static str,
    /// The part of the template that renders each message `m`.
    message: &'static str,
    /// The model family's special tokens.
    marks: &'static [&'static str],
    /// The model's tool call to `add` with `a` = 1 and `text` = "x".
    call: &'static str,
}

const TELLS: &str = "{% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}";
/// A template that renders the role and the content, and fails if the content is null.
const TEXT: &str = "{{ m.role + ': ' + m.content }}";
const ALTERNATE: &str = "{% if m.role not in ['user', 'assistant'] or (m.role == 'user') != (loop.index0 % 2 == 0) %}\
    {{ raise_exception('roles must alternate') }}{% endif %}{{ m.role + ': ' + m.content }}";
const JSON: &str = r#"<tool_call>
{"name": "add", "arguments": {"a": 1, "text": "x"}}
</tool_call>"#;

const FAMILIES: [Family; 12] = [
    Family {
        name: "Qwen2.5, Qwen3, Granite 4",
        tells: TELLS,
        message: "{{ m.role }}: {{ m.content or '' }}{% for call in m.tool_calls or [] %}{{ '<tool_call>\n' }}\
            {{ call.function | tojson }}{{ '\n</tool_call>' }}{% endfor %}",
        marks: &[],
        call: JSON,
    },
    Family {
        name: "Qwen3.5",
        tells: TELLS,
        message: "{{ m.role }}: {{ m.content or '' }}{% for call in m.tool_calls or [] %}\
            {{ '<tool_call>\n<function=' + call.function.name + '>\n' }}{% for name, value in call.function.arguments | items %}\
            {{ '<parameter=' + name + '>\n' }}{{ value | tojson if value is mapping or value is sequence and value is not string \
            else value }}{{ '\n</parameter>\n' }}{% endfor %}{{ '</function>\n</tool_call>' }}{% endfor %}",
        marks: &[],
        call: "<tool_call>\n<function=add>\n<parameter=a>\n1\n</parameter>\n<parameter=text>\nx\n</parameter>\n</function>\n\
            </tool_call>",
    },
    Family {
        name: "MiniCPM5",
        tells: TELLS,
        message: "{{ m.role }}: {{ m.content or '' }}{% for call in m.tool_calls or [] %}<function name=\"{{ call.function.name }}\">\
            {% for name, value in call.function.arguments | items %}<param name=\"{{ name }}\">{% if value is string and \
            ('<' in value or '&' in value or '\n' in value) %}<![CDATA[{{ value }}]]>{% else %}{{ value }}{% endif %}</param>\
            {% endfor %}</function>{% endfor %}",
        marks: &[],
        call: r#"<function name="add"><param name="a">1</param><param name="text">x</param></function>"#,
    },
    Family {
        name: "LFM2",
        tells: TELLS,
        message: TEXT,
        marks: &["<|tool_call_start|>", "<|tool_call_end|>"],
        call: r#"<|tool_call_start|>[add(a=1, text="x")]<|tool_call_end|>"#,
    },
    Family {
        name: "Ministral 3",
        tells: TELLS,
        message: "{% if m.role == 'user' and not loop.first and messages[loop.index0 - 1].role == 'tool' %}\
            {{ raise_exception('an answer is missing') }}{% endif %}{% if m.role == 'tool' %}[TOOL_RESULTS]{{ m.content }}\
            [/TOOL_RESULTS]{% else %}{{ m.role }}: {% if m.content | length > 0 %}{{ m.content }}{% endif %}\
            {% for call in m.tool_calls or [] %}[TOOL_CALLS]{{ call.function.name }}[ARGS]{{ call.function.arguments if \
            call.function.arguments is string else call.function.arguments | tojson }}{% endfor %}{% endif %}",
        marks: &["[TOOL_CALLS]", "[ARGS]"],
        call: r#"[TOOL_CALLS]add[ARGS]{"a": 1, "text": "x"}"#,
    },
    Family {
        name: "Mistral 7B",
        tells: TELLS,
        message: "{% if m.role == 'tool' %}{% if m.tool_call_id | length != 9 %}{{ raise_exception('9 characters') }}{% endif %}\
            {{ m.content }}{% elif m.tool_calls %}[TOOL_CALLS][{% for call in m.tool_calls %}{% if call.id | length != 9 %}\
            {{ raise_exception('9 characters') }}{% endif %}{{ call.function | tojson }}{% endfor %}]{% else %}{{ m.content }}{% endif %}",
        marks: &["[TOOL_CALLS]"],
        call: r#"[TOOL_CALLS][{"name": "add", "arguments": {"a": 1, "text": "x"}}]"#,
    },
    Family {
        name: "SmolLM3",
        tells: "{% for tool in xml_tools or [] %}{{ tool }}{% endfor %}",
        message: TEXT,
        marks: &[],
        call: JSON,
    },
    Family {
        name: "Phi-4-mini",
        tells: "",
        message: "{{ m.role + ': ' + m.content }}{% if m.tools %}{{ m.tools }}{% endif %}",
        marks: &["<|tool|>", "<|/tool|>", "<|tool_call|>", "<|/tool_call|>"],
        call: r#"<|tool_call|>[{"name": "add", "arguments": {"a": 1, "text": "x"}}]<|/tool_call|>"#,
    },
    Family {
        name: "Granite 3",
        tells: TELLS,
        message: TEXT,
        marks: &["<|tool_call|>"],
        call: r#"<|tool_call|>[{"name": "add", "arguments": {"a": 1, "text": "x"}}]"#,
    },
    Family {
        name: "Gemma",
        tells: "",
        message: ALTERNATE,
        marks: &[],
        call: JSON,
    },
    Family {
        name: "Llama 3",
        tells: TELLS,
        message: "{% if 'tool_calls' in m %}{{ '{\"name\": \"' + m.tool_calls[0].function.name + '\", \"parameters\": ' }}\
            {{ m.tool_calls[0].function.arguments | tojson }}{{ '}' }}{% else %}{{ m.content }}{% endif %}",
        marks: &[],
        call: r#"{"name": "add", "parameters": {"a": 1, "text": "x"}}"#,
    },
    Family {
        name: "DeepSeek",
        tells: "",
        message: "{% if m.tool_calls %}<｜tool▁calls▁begin｜>{% for call in m.tool_calls %}<｜tool▁call▁begin｜>function<｜tool▁sep｜>\
            {{ call.function.name + '\n```json\n' }}{{ call.function.arguments | tojson }}{{ '\n```' }}<｜tool▁call▁end｜>{% endfor %}\
            <｜tool▁calls▁end｜>{% else %}{{ m.content }}{% endif %}",
        marks: &[
            "<｜tool▁calls▁begin｜>",
            "<｜tool▁call▁begin｜>",
            "<｜tool▁sep｜>",
            "<｜tool▁call▁end｜>",
            "<｜tool▁calls▁end｜>",
        ],
        call: "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>add\n```json\n{\"a\": 1, \"text\": \"x\"}\n```\
            <｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    },
];

impl Family {
    /// Returns `served` with the chat template and special tokens of the model family.
    fn served(&self, mut served: ServedModel) -> ServedModel {
        let template = format!(
            "{}{{% for m in messages %}}<|im_start|>{}<|im_end|>{{% endfor %}}{{% if add_generation_prompt %}}<|im_start|>{{% endif %}}",
            self.tells, self.message
        );
        let text = &mut served.format.text;
        text.tokenizer = tokenizer_with(self.marks);
        text.stop_token_ids = vec![crate::testing::END];
        text.set_chat(Some(ChatTemplate::new(&template, &[]).unwrap()));
        text.config.vocab_size = 258 + self.marks.len();
        served.format.checked.take();
        served
    }
}

fn prompt(served: &ServedModel, messages: &Value) -> String {
    let body = json!({"messages": messages, "tools": [add()]});
    let plan = request::chat(body.as_object().unwrap(), served).unwrap();
    served
        .format
        .text
        .tokenizer
        .decode(&plan.prompts[0], false)
        .unwrap()
}

/// Returns the message that a client receives for a completion, and the text that it receives when
/// streaming.
fn answer(served: &ServedModel, text: &str) -> (Value, String) {
    let body = json!({"messages": [{"role": "user", "content": "?"}], "tools": [add()]});
    let reply = Reply {
        id: 12,
        created: 5,
        model: "best".to_owned(),
        plan: request::chat(body.as_object().unwrap(), served).unwrap(),
    };
    let by = &served.format.text.tokenizer;
    let mut choice = Choice::new(0, &reply.plan, by).unwrap();
    let mut chunks = Vec::new();
    for token in by.encode(text).unwrap().into_iter().chain([END]) {
        choice.push(&[token], by).unwrap();
        chunks.extend(reply.chunks(&mut choice));
    }
    choice.finish(FinishReason::Stop, &reply, by).unwrap();
    let whole = reply.whole(std::slice::from_ref(&choice));
    chunks.extend(reply.chunks(&mut choice));
    let told = chunks
        .iter()
        .filter_map(|chunk| chunk["choices"][0]["delta"]["content"].as_str());
    (whole["choices"][0]["message"].clone(), told.collect())
}

#[test]
fn each_family_is_told_of_tools_calls_them_and_reads_the_result() {
    let mut served = served();
    for family in &FAMILIES {
        served = family.served(served);
        let name = family.name;
        let mut messages = json!([{"role": "user", "content": "1 and x?"}]);
        let asked = prompt(&served, &messages);
        assert!(asked.contains("\"add\""), "{name}: {asked}");
        for turn in ["First", "Second"] {
            let (message, told) = answer(&served, family.call);
            let function = &message["tool_calls"][0]["function"];
            assert_eq!(function["name"], "add", "{name}: {message}");
            assert_eq!(function["arguments"], r#"{"a":1,"text":"x"}"#, "{name}");
            assert_eq!((&message["content"], &*told), (&Value::Null, ""), "{name}");
            let id = &message["tool_calls"][0]["id"];
            let result =
                json!({"role": "tool", "tool_call_id": id, "content": format!("{turn} result")});
            messages.as_array_mut().unwrap().extend([message, result]);
            let asked = prompt(&served, &messages);
            for text in [family.call, &format!("{turn} result")] {
                assert!(asked.contains(text), "{name}, {text}: {asked}");
            }
        }
        // Add a further user message before the model has responded.
        messages
            .as_array_mut()
            .unwrap()
            .push(json!({"role": "user", "content": "Well?"}));
        assert!(prompt(&served, &messages).contains("Well?"), "{name}");
    }
}

#[test]
fn a_run_asks_as_the_same_conversation_is_served() {
    let call = json!({"name": "add", "arguments": "{\"a\": 1}"});
    let call = json!({"id": "000000001", "type": "function", "function": call});
    let messages = json!([
        {"role": "user", "content": "1?"},
        {"role": "assistant", "content": null, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "000000001", "content": "2"},
        {"role": "assistant", "content": "2."},
        {"role": "user", "content": "And x?"},
    ]);
    let body = json!({"messages": messages, "tools": [add()]});
    let mut row = body.clone();
    let last = json!({"role": "assistant", "tool_calls": [call]});
    row["messages"].as_array_mut().unwrap().push(last);
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("rows.jsonl"), row.to_string()).unwrap();
    let config = "[run]\nname = \"t\"\nsteps = 1\n[model]\nsource = \"m\"\n[data]\nsource = \"rows.jsonl\"\n\
        held_out = 0\nmax_prompt_tokens = 4000\n[[reward]]\nkind = \"tool_call\"\n";
    let config = RunConfig::parse(config, "t.toml", folder.path(), &[], tina_data::check).unwrap();
    let mut served = served();
    for family in &FAMILIES {
        served = family.served(served);
        let mut text = served.format.text.clone();
        let renderer = PromptRenderer::new(&config, &mut text).unwrap();
        let data = Dataset::load(&config, &renderer).unwrap();
        let prompt = &data.prompts_of_step(1)[0];
        let plan = request::chat(body.as_object().unwrap(), &served).unwrap();
        assert_eq!(prompt.tokens, plan.prompts[0], "{}", family.name);
        assert_eq!(
            prompt.reference.text(),
            r#"[{"name":"add","arguments":{"a":1}}]"#
        );
    }
}

#[test]
fn an_example_to_learn_from_is_the_call_as_each_family_writes_it() {
    let mut served = served();
    let call = tina_model::ChatToolCall {
        id: None,
        name: "add".to_owned(),
        arguments: json!({"a": 1, "text": "x"}),
    };
    for family in &FAMILIES {
        served = family.served(served);
        let text = &served.format.text;
        let template = text.chat.as_ref().unwrap();
        let renderer = Renderer::new(template, &text.tokenizer, &[], Map::new());
        let written = renderer.render_tool_calls(vec![call.clone()], &["<|im_end|>".to_owned()]);
        assert_eq!(written.as_deref(), Some(family.call), "{}", family.name);
    }
}

#[test]
fn an_exported_template_asks_as_a_run_does() {
    let mut served = served();
    // Like SmolLM2's chat template, this one has no support for tools.
    let own = "{% for m in messages %}{% if loop.first and messages[0]['role'] != 'system' %}{{ '<|im_start|>system\nBe kind.' }}\
        {% endif %}{{ '<|im_start|>' + m['role'] + '\n' + m['content'] + '<|im_end|>' }}{% endfor %}{% if add_generation_prompt %}\
        {{ '<|im_start|>assistant\n' }}{% endif %}";
    let call = json!({"name": "add", "arguments": {"a": 1, "text": "\"ü\""}});
    let call = json!({"id": "1", "type": "function", "function": call});
    let mut messages = vec![
        json!({"role": "user", "content": "1?"}),
        json!({"role": "assistant", "content": null, "tool_calls": [call, call]}),
        json!({"role": "tool", "tool_call_id": "1", "content": "2"}),
        json!({"role": "assistant", "content": "2."}),
        json!({"role": "user", "content": "And x?"}),
    ];
    let text = &mut served.format.text;
    text.set_chat(Some(ChatTemplate::new(own, &[]).unwrap()));
    let with_tools = |template: &ChatTemplate| {
        template_with_tools(template, &text.tokenizer, ToolDescription::Schemas)
    };
    let exported = with_tools(text.chat.as_ref().unwrap()).unwrap();
    let exported = ChatTemplate::new(&exported, &[]).unwrap();
    for tools in [vec![add(), add()], vec![]] {
        let template = text.chat.as_ref().unwrap();
        let renderer = Renderer::new(template, &text.tokenizer, &tools, Map::new());
        let typed = messages
            .iter()
            .map(|one| super::message(Fields(one.as_object().unwrap())).unwrap());
        let own = renderer.conversation(typed.collect(), None).unwrap();
        let arguments = Map::from_iter([("tools".to_owned(), tools.into())]);
        let other = exported.render_json(&messages, &arguments, true).unwrap();
        assert_eq!(own, other);
        messages.insert(0, json!({"role": "system", "content": "Hurry."}));
    }
    assert_eq!(with_tools(&exported), None);
}

#[test]
fn signatures_name_arguments_with_their_types_and_values() {
    let tokenizer = served().format.text.tokenizer;
    let own = "{% for m in messages %}{{ m.role + ': ' + m.content + '\n' }}{% endfor %}";
    let own = ChatTemplate::new(own, &[]).unwrap();
    let short = template_with_tools(&own, &tokenizer, ToolDescription::Signatures).unwrap();
    let short = ChatTemplate::new(&short, &[]).unwrap();
    let properties = json!({
        "room": {"type": "string", "description": "Where."}, "level": {"type": "integer"},
        "mode": {"enum": ["warm", 2]}, "items": {"type": ["array", "null"]}, "any": true,
    });
    let light = json!({
        "name": "set_light", "description": "Turns a light on. Really.\nMore.",
        "parameters": {"type": "object", "properties": properties},
    });
    let tools = [light, json!({"name": "stop"})].map(|function| json!({"function": function}));
    let renderer = Renderer::new(&short, &tokenizer, &tools, Map::new());
    let text = renderer.conversation(vec![tina_model::ChatMessage::user("Hi")], None);
    let expected = "system: Functions:\n\
        set_light(room, level: integer, mode: \"warm\"|2, items, any) Turns a light on\nstop()\n\
        To call one, answer:\n<tool_call>\n{\"name\": ..., \"arguments\": {...}}\n</tool_call>\nuser: Hi\n";
    assert_eq!(text.unwrap(), expected);
}

#[test]
fn a_request_that_asks_for_them_gets_the_run_s_tools() {
    let mut served = served();
    served.format.tools = vec![add()];
    let offered = |request: Value| {
        let mut body = json!({"messages": [{"role": "user", "content": "?"}]});
        (body.as_object_mut().unwrap()).extend(request.as_object().unwrap().clone());
        request::chat(body.as_object().unwrap(), &served)
            .unwrap()
            .tools
            .len()
    };
    assert_eq!(offered(json!({"tool_choice": "auto"})), 1);
    for other in [
        json!({}),
        json!({"tool_choice": "none"}),
        json!({"tool_choice": "auto", "tools": []}),
    ] {
        assert_eq!(offered(other), 0);
    }
}

fn arguments(dice: &mut Dice) -> Value {
    const PIECES: [&str; 18] = [
        "a",
        "ü",
        "😀",
        " ",
        "\"",
        "'",
        "\\",
        "\n",
        "{",
        "}",
        "[",
        "]",
        ",",
        ":",
        "5",
        "None",
        "<tool_call>",
        ")",
    ];
    let text = dice.text(&PIECES, 8);
    let list = json!([dice.below(9), [dice.text(&PIECES[..4], 3)], null, true, {"x": 0.5}]);
    let number = [Value::Null, json!(-2.5), json!(7)][dice.below(3)].clone();
    let mut arguments = json!({
        "a": dice.below(1000), "b": number, "text": text,
        "exact": dice.below(2) == 0, "more": list, "options": {"deep": {"er": [dice.below(5)]}},
    });
    let left_out = ["b", "text", "exact", "more", "options"][dice.below(5)];
    arguments.as_object_mut().unwrap().shift_remove(left_out);
    arguments
}

#[test]
fn a_call_that_was_written_is_read_back_the_same() {
    let mut served = served();
    let mut dice = Dice(3);
    for family in &FAMILIES {
        served = family.served(served);
        for _ in 0..40 {
            let arguments = arguments(&mut dice);
            let function = json!({"name": "add", "arguments": arguments.to_string()});
            let call = json!({"id": "123456789", "type": "function", "function": function});
            let written = written(&served.format, call);
            let (_, calls) =
                calls(&written, &[add()]).unwrap_or_else(|| panic!("{}: {written}", family.name));
            let read: Value = serde_json::from_str(&calls[0].arguments).unwrap();
            assert_eq!(
                (calls.len(), read),
                (1, arguments),
                "{}: {written}",
                family.name
            );
        }
    }
}

/// Renders a conversation with this tool call and returns the assistant's turn.
fn written(format: &ChatFormat, call: Value) -> String {
    let body = json!({"add_generation_prompt": false, "messages": [
        {"role": "user", "content": "?"}, {"role": "assistant", "content": null, "tool_calls": [call]},
    ]});
    let text = messages::text(Fields(body.as_object().unwrap()), &[], format, None).unwrap();
    let (_, turn) = text.rsplit_once("<|im_start|>").unwrap();
    let turn = turn.strip_suffix("<|im_end|>").unwrap();
    turn.strip_prefix("assistant: ").unwrap_or(turn).to_owned()
}

#[test]
fn a_call_that_is_forced_is_written_as_each_family_writes_it() {
    let parameters = json!({"type": "object", "required": ["a", "text"], "properties": {
        "a": {"type": "integer", "minimum": 0, "maximum": 99}, "text": {"type": "string", "maxLength": 4},
    }});
    let tool = |name: &str| json!({"type": "function", "function": {"name": name, "parameters": parameters}});
    let tools = [tool("add"), tool("take_away")];
    let named = json!({"type": "function", "function": {"name": "take_away"}});
    let mut served = served();
    for family in &FAMILIES {
        served = family.served(served);
        let mut called = BTreeSet::new();
        for (choice, seeds) in [(json!("required"), 0..12), (named.clone(), 12..18)] {
            let body = json!({"messages": [{"role": "user", "content": "?"}], "tools": tools, "tool_choice": choice});
            let plan = request::chat(body.as_object().unwrap(), &served).unwrap();
            for seed in seeds {
                let tokens = random_answer(&served.format.text, &plan, seed);
                let text = tina_chat::KeptMarkers::ALL
                    .decode(&tokens, &served.format.text.tokenizer)
                    .unwrap();
                // These templates leave it to the model to write its role.
                let text = text.strip_prefix("assistant: ").unwrap_or(&text);
                let (before, calls) =
                    calls(text, &tools).unwrap_or_else(|| panic!("{}: {text}", family.name));
                assert_eq!((before, calls.len()), (0, 1), "{}: {text}", family.name);
                let arguments: Value = serde_json::from_str(&calls[0].arguments).unwrap();
                assert!(
                    arguments["a"].as_u64() < Some(100),
                    "{}: {text}",
                    family.name
                );
                assert!(choice == "required" || calls[0].name == "take_away");
                called.insert(calls[0].name.clone());
            }
        }
        assert_eq!(called.len(), 2, "{}: only {called:?}", family.name);
    }
}

#[test]
fn a_strict_function_is_called_with_what_its_schema_allows_or_not_at_all() {
    let mut tool = add();
    tool["function"]["strict"] = true.into();
    let mut served = served();
    for family in &FAMILIES {
        // Skip model families that write tool calls in their own syntax instead of JSON.
        if !family.call.contains("{\"a\": 1") {
            continue;
        }
        served = family.served(served);
        let body = json!({"messages": [{"role": "user", "content": "?"}], "tools": [tool]});
        let plan = request::chat(body.as_object().unwrap(), &served).unwrap();
        let text = &served.format.text;
        let (grammars, grammar) = (
            GrammarCompiler::new(text),
            Grammar::from_wire(&plan.params.form).unwrap(),
        );
        let fits = |answer: &str| {
            let tokens = text.tokenizer.encode(answer).unwrap();
            grammars
                .allowed(&grammar, &plan.prompts[0], &tokens)
                .is_ok()
        };
        let wrong = family.call.replace("\"a\": 1", "\"a\": null");
        let name = family.name;
        assert!(fits("No, {a}.\nI can't.") && fits(family.call), "{name}");
        assert!(fits(&format!("I'll add.\n{}", family.call)), "{name}");
        assert!(
            !fits(&wrong) && !fits(&format!("I'll add.\n{wrong}")),
            "{name}"
        );
    }
}

fn calls(text: &str, tools: &[Value]) -> Option<(usize, Vec<tina_reply::calls::ParsedToolCall>)> {
    let found = ParsedReply::without_prompt(text).tool_calls(tools)?;
    Some((found.text_len, found.calls))
}
