use std::path::Path;

use tina_config::RunConfig;
use tina_data::QuestionTemplate;

use super::*;
use crate::testing::{END, served};

fn planned(served: &ServedModel, body: &Value) -> Result<GenerationRequest, ApiError> {
    let body = body.as_object().unwrap();
    if body.contains_key("messages") {
        chat(body, served)
    } else {
        completion(body, served)
    }
}

fn prompt(served: &ServedModel, plan: &GenerationRequest) -> String {
    served
        .format
        .text
        .tokenizer
        .decode(&plan.prompts[0], false)
        .unwrap()
}

#[test]
fn a_conversation_becomes_the_template_s_prompt() {
    let mut served = served();
    let body = json!({"messages": [
        {"role": "developer", "content": "Be brief."},
        {"role": "user", "content": [{"type": "text", "text": "Sums."}, {"type": "text", "text": "2 + 2?"}]},
    ], "user": "me", "store": false, "max_tokens": 5, "max_completion_tokens": 7, "seed": -1});
    let plan = planned(&served, &body).unwrap();
    let parts = "<|im_start|>user\nSums.\n2 + 2?<|im_end|>\n<|im_start|>assistant\n";
    let system = "<|im_start|>system\nBe brief.<|im_end|>\n";
    assert_eq!(prompt(&served, &plan), format!("{system}{parts}"));
    assert_eq!((plan.params.max_tokens, plan.seed), (7, Some(u64::MAX)));
    assert_eq!(plan.params.stop_token_ids, [END]);

    // A conversation without a system message gets the run's system prompt.
    served.format.system = Some("Think.".to_owned());
    let body = json!({"messages": [{"role": "user", "content": "2 + 2?"}]});
    let plan = planned(&served, &body).unwrap();
    let asked = "<|im_start|>user\n2 + 2?<|im_end|>\n<|im_start|>assistant\n";
    let system = "<|im_start|>system\nThink.<|im_end|>\n";
    assert_eq!(prompt(&served, &plan), format!("{system}{asked}"));
}

#[test]
fn a_question_by_itself_is_asked_as_in_training_and_a_conversation_is_not_changed() {
    let run = "[run]\nname = \"run\"\n[model]\nsource = \"m.gguf\"\n[data]\nsource = \"p.csv\"\n\
               prompt_template = \"{question}\\nNumber only.\"\n[[reward]]\nkind = \"numeric\"";
    let run = RunConfig::parse(run, "test", Path::new("/"), &[], |_, _| ()).unwrap();
    let mut served = served();
    served.prompt_template = Some(UserPromptTemplate {
        template: QuestionTemplate::from_config(&run).unwrap(),
        every_turn: false,
    });
    let user = |content: &str| json!({"role": "user", "content": content});
    let system = json!({"role": "system", "content": "Be brief."});
    let answer = json!({"role": "assistant", "content": "4"});
    let asked =
        |served: &ServedModel, body: &Value| prompt(served, &planned(served, body).unwrap());
    let count = |served: &ServedModel, messages: Value| {
        let text = asked(served, &json!({ "messages": messages }));
        text.matches("?\nNumber only.<|im_end|>").count()
    };
    let parts = json!([{"type": "text", "text": "2 + 2?"}]);
    for content in [json!("2 + 2?"), json!("2 + 2?\nNumber only."), parts] {
        assert_eq!(
            count(&served, json!([{"role": "user", "content": content}])),
            1
        );
    }
    let longer = json!([user("2 + 2?"), answer, user("3 + 3?")]);
    assert_eq!(count(&served, longer.clone()), 0);
    assert_eq!(count(&served, json!([system, user("2 + 2?")])), 0);
    let tool = json!({"type": "function", "function": {"name": "add", "parameters": {}}});
    let with_tool = json!({"messages": [user("2 + 2?")], "tools": [tool]});
    assert!(!asked(&served, &with_tool).contains("Number only."));
    let text = json!({"prompt": "2 + 2?"});
    assert_eq!(asked(&served, &text), "2 + 2?");

    served.prompt_template.as_mut().unwrap().every_turn = true;
    assert_eq!(count(&served, longer), 2);
}

#[test]
fn an_earlier_refusal_is_text() {
    let served = served();
    let refusal = json!([{"type": "refusal", "refusal": "No."}]);
    let body = json!({"messages": [
        {"role": "assistant", "content": refusal}, {"role": "user", "content": "Why?"},
    ]});
    let text = prompt(&served, &planned(&served, &body).unwrap());
    assert!(
        text.starts_with("<|im_start|>assistant\nNo.<|im_end|>"),
        "{text}"
    );
}

#[test]
fn tools_are_described_to_a_template_that_knows_none() {
    let served = served();
    let tool = json!({"type": "function", "function": {"name": "add", "parameters": {}}});
    let call =
        json!({"id": "c", "type": "function", "function": {"name": "add", "arguments": "{}"}});
    let mut body = json!({"tools": [tool], "messages": [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "2 + 2?"},
        {"role": "assistant", "content": null, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "c", "content": "4"},
    ]});
    let plan = planned(&served, &body).unwrap();
    let text = prompt(&served, &plan);
    assert!(
        text.starts_with("<|im_start|>system\nBe brief.\n\n# Tools"),
        "{text}"
    );
    assert!(
        text.contains(&format!("<tools>\n{tool}\n</tools>")),
        "{text}"
    );
    assert!(text.contains("<|im_start|>tool\n4<|im_end|>"), "{text}");
    assert_eq!(plan.tools, [tool]);
    body["tool_choice"] = "none".into();
    let plan = planned(&served, &body).unwrap();
    assert!(plan.tools.is_empty() && !prompt(&served, &plan).contains("# Tools"));
}

#[test]
fn allowed_tools_are_the_only_ones() {
    let served = served();
    let tool = |name: &str| json!({"type": "function", "function": {"name": name}});
    let body = |mode: &str| {
        let allowed = json!({"mode": mode, "tools": [tool("add")]});
        let choice = json!({"type": "allowed_tools", "allowed_tools": allowed});
        let messages = json!([{"role": "user", "content": "?"}]);
        json!({"messages": messages, "tools": [tool("add"), tool("stop")], "tool_choice": choice})
    };
    let free = planned(&served, &body("auto")).unwrap();
    assert_eq!(
        (free.tools, free.params.form),
        (vec![tool("add")], String::new())
    );
    let forced = planned(&served, &body("required")).unwrap();
    assert!(forced.params.form.contains("add") && !forced.params.form.contains("stop"));
}

#[test]
fn what_other_servers_take_for_no_limit_and_no_choice_is_taken() {
    let body =
        json!({"messages": [{"role": "user", "content": "?"}], "max_tokens": -1, "top_p": 0});
    let params = planned(&served(), &body).unwrap().params;
    assert_eq!((params.top_p, params.top_k), (1.0, 1));
    assert!(params.max_tokens > 4000);
}

#[test]
fn texts_and_tokens_are_continued() {
    let served = served();
    let prompts = |prompt: Value| {
        let plan = planned(&served, &json!({"prompt": prompt})).unwrap();
        assert_eq!(plan.params.max_tokens, 16);
        plan.prompts
    };
    assert_eq!(prompts(json!("ab")), [b"ab".map(u32::from)]);
    assert_eq!(prompts(json!([5, 6])), [[5, 6]]);
    assert_eq!(prompts(json!(["a", "b"])), [[97], [98]]);
    assert_eq!(prompts(json!([[5], [6, 7]])), [vec![5], vec![6, 7]]);
}

#[test]
fn unsupported_parameters_are_rejected_by_name() {
    let served = served();
    let user = json!([{"role": "user", "content": "hi"}]);
    let cases = [
        ("messages", json!([]), "one or more"),
        ("messages", json!("hi"), "expected"),
        (
            "messages",
            json!([{"role": "user", "content": "a".repeat(5000)}]),
            "tokens > 4096 maximum",
        ),
        (
            "messages[1].role",
            json!([{"role": "user"}, {"role": "bot"}]),
            "\"bot\" is not one of",
        ),
        (
            "messages[0].content",
            json!([{"role": "user", "content": [{"type": "image_url"}]}]),
            "image_url",
        ),
        ("n", json!(9), "1 to 8"),
        ("temperature", json!(-1), "0 or more"),
        ("temperature", json!("hot"), "expected a number"),
        ("n", json!(-1), "expected a non-negative integer"),
        ("stream", json!("yes"), "expected true or false"),
        ("tools", json!({}), "expected a list"),
        ("top_p", json!(-1), "greater than 0"),
        ("top_logprobs", json!(3), "needs logprobs"),
        (
            "response_format",
            json!({"type": "xml"}),
            "text, json_object or json_schema",
        ),
        ("frequency_penalty", json!(0.5), "not supported"),
        ("presence_penalty", json!(1), "not supported"),
        ("repetition_penalty", json!(1.1), "not supported"),
        ("guided_json", json!({"if": {}}), "if"),
        ("grammar", json!("root ::= \"a\""), "not supported"),
        ("logit_bias", json!({"5": 1}), "not supported"),
        ("min_tokens", json!(5), "not supported"),
        ("ignore_eos", json!(true), "not supported"),
        ("bad_words", json!(["sorry"]), "not supported"),
        ("allowed_token_ids", json!([5]), "not supported"),
        ("chat_template", json!("{{ messages }}"), "not supported"),
        ("add_special_tokens", json!(true), "not supported"),
        ("truncate_prompt_tokens", json!(-1), "not supported"),
        ("thinking_token_budget", json!(100), "not supported"),
        ("prompt_logprobs", json!(0), "not supported"),
        ("best_of", json!(4), "not supported"),
        ("modalities", json!(["text", "audio"]), "not supported"),
        ("web_search_options", json!({}), "not supported"),
        ("tool_choice", json!("required"), "no such function"),
        ("tools", json!([{"type": "web_search"}]), "function"),
        ("continue_final_message", json!(true), "/v1/completions"),
        ("stop", json!(["a".repeat(2000)]), "1024 bytes"),
        ("stop_token_ids", json!([999]), "999 is outside"),
        ("max_tokens", json!(0), "1 or more"),
    ];
    for (param, value, words) in cases {
        let mut body = json!({"messages": user});
        let field = param.split('[').next().unwrap();
        body[field] = value;
        let error = planned(&served, &body).unwrap_err();
        assert_eq!(
            (error.status, error.param.as_deref()),
            (400, Some(param)),
            "{error}"
        );
        assert!(error.message.contains(words), "{error}");
    }
    for (param, value) in [
        ("prompt", json!([])),
        ("prompt", json!({})),
        ("prompt", json!([258])),
        ("max_tokens", json!(0)),
        ("logprobs", json!(6)),
        ("suffix", json!("x")),
    ] {
        let mut body = json!({"prompt": "hi"});
        body[param] = value;
        let error = planned(&served, &body).unwrap_err();
        assert_eq!(error.param.as_deref(), Some(param), "{error}");
    }
    // Unsupported fields are accepted if their values have no effect.
    let nothing = json!({"messages": user, "frequency_penalty": 0, "logit_bias": {}, "n": 1,
        "response_format": {"type": "text"}, "tool_choice": "auto", "stop": null, "logprobs": false,
        "repetition_penalty": 1.0, "min_tokens": 0, "bad_words": [], "modalities": ["text"]});
    assert!(planned(&served, &nothing).is_ok());
}

#[test]
fn only_fields_that_nothing_accounts_for_are_unknown() {
    let body = json!({"messages": [], "user": "me", "min_tokens": 0, "top_a": 0.2, "tfs_z": null});
    let fields = Fields(body.as_object().unwrap());
    assert_eq!(unsupported::unknown(fields), ["top_a"]);
}

#[test]
fn fields_that_shape_the_output_reach_the_plan() {
    let served = served();
    let shape = |mut body: Value| {
        body["messages"] = json!([{"role": "user", "content": "hi"}]);
        let plan = planned(&served, &body).unwrap();
        [
            plan.keeps_stop,
            plan.keeps_specials,
            plan.single_call,
            plan.logprobs_by_id,
        ]
    };
    assert_eq!(shape(json!({})), [false; 4]);
    let all = json!({"include_stop_str_in_output": true, "skip_special_tokens": false,
        "parallel_tool_calls": false, "return_tokens_as_token_ids": true});
    assert_eq!(shape(all), [true; 4]);
}
