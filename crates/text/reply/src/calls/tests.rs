use serde_json::json;

use super::{
    samples::{Dice, add},
    *,
};

/// Parses an output, and returns the text before the tool calls and the calls.
fn found(answer: &str) -> Option<(&str, Vec<(String, Value)>)> {
    let now = json!({"type": "function", "function": {"name": "now"}});
    let ToolCalls { text_len, calls } =
        crate::ParsedReply::without_prompt(answer).tool_calls(&[add(), now])?;
    let calls = calls.into_iter();
    let calls = calls.map(|call| (call.name, serde_json::from_str(&call.arguments).unwrap()));
    Some((&answer[..text_len], calls.collect()))
}

fn call(name: &str, arguments: Value) -> (String, Value) {
    (name.to_owned(), arguments)
}

#[test]
fn calls_of_every_format_are_found() {
    let all = json!({"a": 1, "text": "it's", "exact": true, "b": null, "more": [1, ["x"]]});
    for answer in [
        r#"<tool_call>{"name": "add", "arguments": {"a": 1, "text": "it's", "exact": true, "b": null, "more": [1, ["x"]]}}</tool_call>"#,
        "<tool_call>\n<function=add>\n<parameter=a>\n1\n</parameter>\n<parameter=text>\nit's\n</parameter>\n<parameter=exact>\nTrue\n\
         </parameter>\n<parameter=b>\nnull\n</parameter>\n<parameter=more>\n[1, [\"x\"]]\n</parameter>\n</function>\n</tool_call>",
        "<function name=\"add\"><param name=\"a\">1</param><param name=\"text\"><![CDATA[it's]]></param><param name=\"exact\">True\
         </param><param name=\"b\">None</param><param name=\"more\">[1, ['x']]</param></function>",
        "<|tool_call_start|>[add(a=1, text='it's', exact=True, b=None, more=[1, ['x']])]<|tool_call_end|>",
        r#"[TOOL_CALLS]add[ARGS]{"a": 1, "text": "it's", "exact": true, "b": null, "more": [1, ["x"]]}"#,
        r#"<|tool_call|>[{"name": "add", "arguments": {"a": 1, "text": "it's", "exact": true, "b": null, "more": [1, ["x"]]}}]<|/tool_call|>"#,
        "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>add\n```json\n{\"a\": 1, \"text\": \"it's\", \"exact\": true, \
         \"b\": null, \"more\": [1, [\"x\"]]}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    ] {
        assert_eq!(
            found(answer),
            Some(("", vec![call("add", all.clone())])),
            "{answer}"
        );
        let [first, second] = ["I'll add.\n", "\n"].map(|before| format!("{before}{answer}"));
        let twice = vec![call("add", all.clone()); 2];
        assert_eq!(
            found(&format!("{first}{second}")),
            Some(("I'll add.", twice)),
            "{answer}"
        );
    }
}

#[test]
fn what_small_models_write_is_read_where_it_is_certain() {
    let one = || call("add", json!({"a": 1}));
    let text = "I'll add.";
    for (answer, before, calls) in [
        // Llama 3 emits no markers.
        (
            r#" {"name": "add", "parameters": {"a": 1}} "#,
            "",
            vec![one()],
        ),
        (
            r#"[{"name": "add", "arguments": {"a": 1}}, {"name": "now", "arguments": {}}]"#,
            "",
            vec![one(), call("now", json!({}))],
        ),
        (
            "I'll add.\n\n```json\n{\"name\": \"add\", \"arguments\": {\"a\": 1}}\n```",
            text,
            vec![one()],
        ),
        ("I'll add.\n[add(a=1)]", text, vec![one()]),
        (
            "<tool_call>{'name': 'add', 'arguments': {'a': 1,},}</tool_call>",
            "",
            vec![one()],
        ),
        (
            r#"<tool_call>{"name": "add", "arguments": {"a": 1}</tool_call>"#,
            "",
            vec![one()],
        ),
        (
            r#"<tool_call>{"name": "add", "arguments": {"a": 1}}}</tool_call> Done."#,
            "",
            vec![one()],
        ),
        (
            r#"<tool_call>{"name": "add", "arguments": {"a": 1}}"#,
            "",
            vec![one()],
        ),
        (
            r#"<tool_call>{"name": "add", "arguments": "{\"a\": 1}"}</tool_call>"#,
            "",
            vec![one()],
        ),
        (
            r#"<tool_call>{"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}</tool_call>"#,
            "",
            vec![one()],
        ),
        (
            "<tool_call>\n```json\n{\"name\": \"add\", \"arguments\": {\"a\": 1}}\n```\n</tool_call>",
            "",
            vec![one()],
        ),
        (
            r#"<tool_call>{"name": "now"}</tool_call>"#,
            "",
            vec![call("now", json!({}))],
        ),
        (
            r#"<tool_call>{"name": "other", "arguments": {}}</tool_call>"#,
            "",
            vec![call("other", json!({}))],
        ),
        ("<function=add>{\"a\": 1}</function>", "", vec![one()]),
        (
            "<tool_call>{\"name\": \"add\", \"arguments\": {\"a\": 1}}<tool_call>",
            "",
            vec![one()],
        ),
        (
            "<tools>{\"name\": \"functions.add\", \"arguments\": {\"a\": 1}}</tools>",
            "",
            vec![one()],
        ),
        (
            r#"{"tool_calls": [{"type": "function", "function": {"name": "add", "arguments": "{\"a\": 1}"}}]}"#,
            "",
            vec![one()],
        ),
        ("add(a=1)", "", vec![one()]),
        (
            "<function name=\"add\"><param name=\"a\">1</param></function>\nI have added.",
            "",
            vec![one()],
        ),
        (
            "<tool_call>{tool: \"add\", args: {a: 1}}</tool_call>",
            "",
            vec![one()],
        ),
        (
            "<think>{} <tool_call></think>I'll add.\n<tool_call>{\"name\": \"add\", \"arguments\": {\"a\": 1}}</tool_call>",
            "<think>{} <tool_call></think>I'll add.",
            vec![one()],
        ),
    ] {
        assert_eq!(found(answer), Some((before, calls)), "{answer}");
    }
}

#[test]
fn what_can_t_be_read_stays_text() {
    for answer in [
        "Two and two is four.",
        r#"{"name": "other", "parameters": {}}"#,
        r#"{"answer": 4}"#,
        "[1, 2]",
        "[add](https://example.com)",
        r#"You could write {"name": "add", "parameters": {"a": 1}}"#,
        "{\"name\": \"add\", \"parameters\": {\"a\": 1}}\nis how to write it.",
        "<tool_call>add(1, 2)</tool_call>",
        r#"<tool_call>{"name": "add"}</tool_call>"#,
        r#"<tool_call>{"name": "add", "arguments": {"a": 1"#,
        "<tool_call>\n<function=add>\n<parameter=a>\n1",
        "<tool_call>\n<function=add>\n<parameter=a>\n1\n</parameter>\n",
        r#"<tool_call>{"name": "add", "arguments": {}}</tool_call><tool_call>"#,
        r#"<think>I could write <tool_call>{"name": "add", "arguments": {"a": 1}}</tool_call>"#,
        "<tool_call>[]</tool_call>",
        // The model only echoed the tool definition.
        r#"{"type": "function", "function": {"name": "now", "parameters": {"type": "object", "properties": {}}}}"#,
        "",
    ] {
        assert_eq!(found(answer), None, "{answer}");
    }
}

#[test]
fn arbitrary_output_is_parsed_safely_and_streamed_text_never_contains_a_call() {
    const PIECES: [&str; 40] = [
        "add",
        "(",
        ")",
        "a=1",
        ",",
        "[",
        "]",
        "{",
        "}",
        "\"name\": \"add\"",
        "\"arguments\": ",
        "\"a\": 1",
        "'",
        "\"",
        "\\",
        "\\u12",
        "\n",
        " ",
        "ü",
        "😀",
        ":",
        "<parameter=a>",
        "</parameter>",
        "<param name=\"a\">",
        "</param>",
        "</function>",
        "<![CDATA[",
        "]]>",
        "[ARGS]",
        "[CALL_ID]",
        "```",
        "```json\n",
        "<think>",
        "</think>",
        "function<｜tool▁sep｜>",
        "1e9",
        "{\"name\": \"add\", \"arguments\": {}}",
        "None",
        "[add(a=1)]",
        "\n{",
    ];
    const CALLS: [&str; 4] = [
        "\n[add(a=1)]",
        "\n{\"name\": \"add\", \"arguments\": {\"a\": 1}}",
        "\n<function=add>{}</function>",
        "<tool_call>{\"name\": \"add\", \"arguments\": {}}",
    ];
    let marks = OPEN.iter().chain(&CLOSE).chain(&FUNCTION).copied();
    let pieces: Vec<&str> = PIECES.into_iter().chain(marks).collect();
    let mut dice = Dice(7);
    let mut count = 0;
    for round in 0..3000 {
        let mut answer = dice.text(&pieces, 10);
        if round % 2 == 0 {
            answer += CALLS[dice.below(4)];
        }
        assert!(answer.is_char_boundary(streamable_text_len(
            &answer,
            true,
            &[add()],
            crate::ReplyFormat::unknown()
        )));
        let Some((before, _)) = found(&answer) else {
            continue;
        };
        count += 1;
        let mut streamed = 0;
        for (end, _) in answer.char_indices() {
            streamed += streamable_text_len(
                &answer[streamed..end],
                streamed == 0,
                &[add()],
                crate::ReplyFormat::unknown(),
            );
        }
        let text = &answer[..streamed];
        assert!(
            streamed <= before.len(),
            "{answer:?}: {text:?} was streamed"
        );
    }
    assert!(count > 100, "{count}");
    for deep in [
        "[",
        "{\"a\":",
        "<tool_call>",
        "add(a=",
        "```",
        "</tool_call>",
    ] {
        let answer = format!("<tool_call>{}", deep.repeat(10_000));
        assert_eq!(found(&answer), None);
    }
}
