use serde_json::json;

use super::*;
use crate::RowFormat;

fn tools() -> Value {
    let play = json!({"type": "object", "required": ["artist"], "properties": {
        "artist": {"type": "string"}, "year": {"type": "integer"}, "sort": {"type": "string", "enum": ["new", "best"]}}});
    let stop = json!({"type": "object", "properties": {}});
    json!([
        {"type": "function", "function": {"name": "play", "description": "Play music.", "parameters": play}},
        {"type": "function", "function": {"name": "stop", "description": "Stop the music.", "parameters": stop}},
    ])
}

/// Returns the function definitions without OpenAI's wrapper, as most other formats store them.
fn unwrapped_tools() -> Value {
    let functions = tools();
    let functions = functions.as_array().unwrap().iter();
    functions.map(|tool| tool["function"].clone()).collect()
}

fn read(row: &Value) -> Result<ToolRow, ToolError> {
    ToolReader::default().read(row.as_object().unwrap(), ["question", "answer"])
}

const REFERENCE: &str = r#"[{"name":"play","arguments":{"artist":"Air","year":1998}}]"#;

#[test]
fn a_right_call_has_its_arguments_in_the_schema_s_order() {
    let call = json!({"name": "play", "arguments": {"year": 1998, "artist": "Air"}});
    let row = read(&json!({"question": "1998, Air", "tools": tools(), "answer": [call]}));
    assert_eq!(row.unwrap().answer.as_deref(), Some(REFERENCE));
}

#[test]
fn every_format_is_the_same_conversation() {
    let call = json!({"name": "play", "arguments": {"artist": "Air", "year": 1998}});
    let as_text = json!({"name": "play", "arguments": r#"{"artist": "Air", "year": 1998}"#});
    let hermes = format!(
        "You may call functions: <tools>{}</tools> Answer in <tool_call>.",
        unwrapped_tools()
    );
    let question = "Play Air, of 1998";
    for row in [
        json!({"tools": tools(), "messages": [
            {"role": "user", "content": question},
            {"role": "assistant", "tool_calls": [{"type": "function", "id": "call_7", "function": as_text}]}]}),
        json!({"tools": tools().to_string(), "messages": [
            {"role": "user", "content": [{"type": "text", "text": question}]},
            {"role": "assistant", "content": null, "tool_calls": [{"function": call}]}]}),
        json!({"query": question, "tools": unwrapped_tools().to_string(), "answers": json!([call]).to_string()}),
        json!({"tools": unwrapped_tools().to_string(), "conversations": [
            {"from": "human", "value": question}, {"from": "function_call", "value": call.to_string()}]}),
        json!({"conversations": [{"from": "system", "value": hermes}, {"from": "human", "value": question},
            {"from": "gpt", "value": format!("<tool_call>\n{call}\n</tool_call>")}]}),
        json!({"conversations": [{"from": "system", "value": format!("Call these: {}", unwrapped_tools())},
            {"from": "user", "value": question}, {"from": "assistant", "value": "[play(artist='Air', year=1998)]"}]}),
        json!({"tools": tools(), "question": json!([{"role": "user", "content": question}]).to_string(),
            "answer": {"name": "play", "parameters": {"artist": "Air", "year": 1998}}}),
        json!({"function": unwrapped_tools(), "question": [[{"role": "user", "content": question}]], "answer": [call]}),
    ] {
        let found = read(&row).unwrap();
        assert_eq!(found.answer.as_deref(), Some(REFERENCE), "{row}");
        assert_eq!(
            as_json(&found),
            [json!({"role": "user", "content": question})],
            "{row}"
        );
        assert_eq!(Value::from(found.chat.tools.functions()), tools(), "{row}");
    }
}

#[test]
fn parameters_without_a_schema_say_what_is_required_in_their_own_ways() {
    let schema = json!({"type": "object", "required": ["city"], "properties": {
        "city": {"type": "string"}, "days": {"type": "integer"}}});
    for text in [
        r#"[{"name": "f", "arguments": {"city": {"type": "str", "required": true}, "days": {"type": "int"}}}]"#,
        r#"{"api_name": "f", "parameters": {"city": {"type": "str"}, "days": {"type": "int"}}, "required": ["city"]}
           {"api_name": "g"}"#,
        &json!([{"name": "f", "schema": schema}]).to_string(),
    ] {
        let list = ToolList::parse(text).unwrap();
        assert_eq!(list.get("f").unwrap()["parameters"], schema, "{text}");
    }
}

#[test]
fn earlier_calls_and_their_results_stay_with_ids_that_are_alike() {
    let call = |id: &str| json!({"id": id, "type": "function", "function": {"name": "stop", "arguments": "{}"}});
    let row = json!({"tools": tools(), "messages": [
        {"role": "developer", "content": "Be brief."}, {"role": "user", "content": "Stop"},
        {"role": "assistant", "content": "", "tool_calls": [call("call_x1")]},
        {"role": "tool", "tool_call_id": "call_x1", "content": "ok"},
        {"role": "assistant", "content": "It is quiet."}]});
    let found = read(&row).unwrap();
    assert_eq!(found.answer.as_deref(), Some("It is quiet."));
    let messages = as_json(&found);
    assert_eq!(messages[0]["role"], "system");
    let call = &messages[2]["tool_calls"][0];
    assert_eq!(
        (&call["id"], &call["function"]["arguments"]),
        (&json!("000000001"), &json!({}))
    );
    assert_eq!(messages[3]["tool_call_id"], "000000001");
}

#[test]
fn turns_in_parts_are_read() {
    let air = json!({"artist": "Air"});
    let of_anthropic = json!({"tools": tools(), "system": "Be brief.", "messages": [
        {"role": "user", "content": "Stop"},
        {"role": "assistant", "content": [{"type": "thinking", "thinking": "?"}, {"type": "tool_use", "id": "t1", "name": "stop", "input": {}}]},
        {"role": "user", "content": [
            {"type": "tool_result", "tool_use_id": "t1", "content": [{"type": "text", "text": "ok"}]}, {"type": "text", "text": "Play Air"}]},
        {"role": "assistant", "content": [{"type": "tool_use", "id": "t2", "name": "play", "input": air}]}]});
    let of_gemini = json!({"tools": [{"functionDeclarations": unwrapped_tools()}], "systemInstruction": {"parts": [{"text": "Be brief."}]}, "contents": [
        {"role": "user", "parts": [{"text": "Stop"}]}, {"role": "model", "parts": [{"functionCall": {"name": "stop", "args": {}}}]},
        {"parts": [{"functionResponse": {"name": "stop", "response": "ok"}}]}, {"role": "user", "parts": [{"text": "Play Air"}]},
        {"role": "model", "parts": [{"functionCall": {"name": "play", "args": air}}]}]});
    let call = |name: &str, arguments: &Value| json!({"type": "tool_call", "value": json!({"name": name, "arguments": arguments}).to_string()});
    let text = |text: &str| json!([{"type": "text", "value": text}]);
    let of_llama_factory = json!({"tools": tools().to_string(), "messages": [
        {"role": "system", "content": text("Be brief.")}, {"role": "user", "content": text("Stop")},
        {"role": "assistant", "content": [{"type": "reasoning", "value": "?"}, call("stop", &json!({}))]},
        {"role": "tool", "content": text("ok")}, {"role": "user", "content": text("Play Air")},
        {"role": "assistant", "content": [call("play", &air)]}]});
    for row in [of_anthropic, of_gemini, of_llama_factory] {
        let found = read(&row).unwrap();
        let reference = r#"[{"name":"play","arguments":{"artist":"Air"}}]"#;
        assert_eq!(found.answer.as_deref(), Some(reference), "{row}");
        assert_eq!(Value::from(found.chat.tools.functions()), tools(), "{row}");
        let messages = as_json(&found);
        let turns = messages.iter();
        let turns: Vec<_> = turns
            .map(|turn| (&turn["role"], &turn["content"]))
            .collect();
        let expected = json!([
            ["system", "Be brief."],
            ["user", "Stop"],
            ["assistant", null],
            ["tool", "ok"],
            ["user", "Play Air"]
        ]);
        assert_eq!(json!(turns), expected, "{row}");
        assert_eq!(
            as_json(&found)[2]["tool_calls"][0]["function"]["name"],
            "stop"
        );
    }
}

#[test]
fn the_target_is_the_tool_call_and_not_the_later_reply_if_calls_are_rewarded() {
    let call = json!({"function": {"name": "stop", "arguments": "{}"}});
    let row = |turns: Value| {
        json!({"tools": tools(), "messages": turns})
            .as_object()
            .unwrap()
            .clone()
    };
    let request = json!({"role": "user", "content": "Stop"});
    let reply = json!({"role": "assistant", "content": "It is quiet."});
    let whole = row(
        json!([request, {"role": "assistant", "tool_calls": [call]}, {"role": "tool", "content": "ok"}, reply]),
    );
    let reference = |row: &Row, rewards_calls| {
        let reader = ToolReader {
            rewards_calls,
            ..ToolReader::default()
        };
        let found = reader.read(row, ["messages"; 2]).unwrap();
        (found.chat.messages.len(), found.answer.unwrap())
    };
    let stop = r#"[{"name":"stop","arguments":{}}]"#.to_owned();
    assert_eq!(reference(&whole, Some(true)), (1, stop));
    assert_eq!(
        reference(&whole, Some(false)),
        (3, "It is quiet.".to_owned())
    );
    // A conversation without tool calls keeps its text response as the target.
    assert_eq!(
        reference(&row(json!([request, reply])), Some(true)),
        (1, "It is quiet.".to_owned())
    );
    // Without a config, the reader assumes that tool calls are rewarded.
    let format = RowFormat {
        tools: Some(ToolReader::default()),
        question_field: "messages".to_owned(),
        answer_field: "messages".to_owned(),
        ..RowFormat::default()
    };
    let reader = ToolReader::detect(&[whole], &format).unwrap();
    assert_eq!(reader.rewards_calls, Some(true));
}

#[test]
fn tool_call_fields_are_detected_by_their_content() {
    let call = json!({"name": "stop", "arguments": {}});
    let described = json!({"name": "stop", "description": "?", "parameters": {}});
    for (row, expected) in [
        (
            json!({"user_prompt": "Stop", "tool_calls": [{"tool_name": "stop", "tool_args": {}}]}),
            ["user_prompt", "tool_calls"],
        ),
        (
            json!({"messages": [{"role": "user", "content": "Stop"}], "reward_model": {"style": "rule", "ground_truth": [{"function": call}]}}),
            ["messages", "reward_model.ground_truth"],
        ),
        (
            json!({"utterance": "Stop", "known": [described], "expected": {"tool": "stop", "gold_call": call}}),
            ["utterance", "expected.gold_call"],
        ),
    ] {
        let found = fields(&[row.as_object().unwrap().clone()]).unwrap();
        assert_eq!(found, expected, "{row}");
        let found = ToolReader::default()
            .read(row.as_object().unwrap(), expected)
            .unwrap();
        assert_eq!(
            found.answer.as_deref(),
            Some(r#"[{"name":"stop","arguments":{}}]"#),
            "{row}"
        );
    }
    let row = json!({"question": "Stop", "known": [described]});
    assert_eq!(fields(&[row.as_object().unwrap().clone()]), None);
}

#[test]
fn rows_with_calls_that_can_t_be_read_say_why() {
    let messages = json!([{"role": "user", "content": "?"}, {"role": "assistant", "tool_calls": [{"function": {"name": "python"}}]}]);
    let row = json!({"tools": [{"type": "code_interpreter"}], "messages": messages});
    let format = RowFormat {
        tools: Some(ToolReader::default()),
        question_field: "messages".to_owned(),
        ..RowFormat::default()
    };
    let reader = ToolReader::detect(&[row.as_object().unwrap().clone()], &format).unwrap();
    let error = reader
        .read(row.as_object().unwrap(), ["messages"; 2])
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("has no name; add one, or leave it out"),
        "{error}"
    );
}

#[test]
fn lists_of_other_formats_become_openai_s() {
    let mcp =
        json!({"tools": [{"name": "stop", "inputSchema": {"type": "object", "properties": {}}}]});
    let list = ToolList::read(&mcp).unwrap();
    let stop = &list.functions()[0]["function"]["parameters"];
    assert_eq!(*stop, json!({"type": "object", "properties": {}}));
    let xlam = json!([{"name": "play", "parameters": {
        "artist": {"type": "str"}, "years": {"type": "List[int], optional"}, "loud": {"type": "bool", "default": true}}}]);
    let list = ToolList::read(&xlam).unwrap();
    assert_eq!(
        list.functions()[0]["function"]["parameters"],
        json!({
        "type": "object", "required": ["artist"], "properties": {
            "artist": {"type": "string"}, "years": {"type": "array"}, "loud": {"type": "boolean", "default": true}}})
    );
}

#[test]
fn ground_truth_of_bfcl_keeps_all_values_and_what_is_required() {
    let truth = json!([{"play": {"artist": ["Air", ""], "year": ["", 1998]}}]);
    let row = json!({"function": unwrapped_tools(), "question": [[{"role": "user", "content": "?"}]], "ground_truth": truth});
    let reference = r#"[{"play":{"artist":["Air"],"year":["",1998]}}]"#;
    assert_eq!(read(&row).unwrap().answer.as_deref(), Some(reference));
}

#[test]
fn the_fields_of_nested_conversations_are_found() {
    let call = json!({"play": {"artist": ["Air"]}});
    let row = json!({"id": "1", "question": [[{"role": "user", "content": "?"}]], "function": unwrapped_tools(), "ground_truth": [call]});
    let found = fields(&[row.as_object().unwrap().clone()]).unwrap();
    assert_eq!(found, ["question", "ground_truth"]);
}

#[test]
fn data_with_a_name_is_no_call() {
    for answer in [
        json!({"name": "Bob", "age": 5}),
        json!("play it again"),
        json!([1, 2]),
    ] {
        let row = json!({"question": "Who?", "answer": answer});
        assert!(read(&row).is_ok_and(|row| !row.has_calls), "{row}");
    }
}

#[test]
fn rows_with_the_same_functions_share_them() {
    let row =
        json!({"tools": tools(), "query": "Stop", "answers": [{"name": "stop", "arguments": {}}]});
    let reader = ToolReader::default();
    let lists = [0, 1].map(|_| {
        reader
            .read(row.as_object().unwrap(), ["q", "a"])
            .unwrap()
            .chat
            .tools
    });
    assert!(Arc::ptr_eq(&lists[0], &lists[1]));
}

#[test]
fn a_bad_row_says_what_is_wrong_with_it() {
    let row = |function: Value| {
        read(&json!({"tools": tools(), "messages": [
            {"role": "user", "content": "?"}, {"role": "assistant", "tool_calls": [{"function": function}]}]}))
    };
    for (function, words) in [
        (
            json!({"name": "pause", "arguments": "{}"}),
            "the row calls pause, but its tools are play, stop",
        ),
        (
            json!({"name": "play", "arguments": "{\"artist\": \"Ai"}),
            "were they cut off?",
        ),
        (
            json!({"name": "play", "arguments": {}}),
            "artist is missing",
        ),
        (
            json!({"name": "play", "arguments": {"artist": "Air", "loud": 1}}),
            "unknown property loud; expected one of artist, year, sort",
        ),
        (
            json!({"name": "play", "arguments": {"artist": 5}}),
            "artist is 5, which is not of type string",
        ),
        (
            json!({"name": "play", "arguments": {"artist": "Air", "sort": "old"}}),
            "not one of [\"new\",\"best\"]",
        ),
    ] {
        let error = row(function).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
    let cut = json!({"tools": "[{\"name\": \"pl", "query": "?", "answers": "[]"});
    assert!(read(&cut).unwrap_err().to_string().contains("cut off"));
}

#[test]
fn a_correction_may_be_a_call_in_any_form() {
    let parameters =
        r#"{"type": "object", "properties": {"room": {"type": "string"}}, "required": ["room"]}"#;
    let tools = ToolList::parse(&format!(
        r#"[{{"name": "dim", "parameters": {parameters}}}]"#
    ))
    .unwrap();
    let reference = |answer: Value| tools.reference(&answer).map_err(|error| error.to_string());
    let call = r#"{"name":"dim","arguments":{"room":"hall"}}"#;
    for answer in [
        serde_json::json!("dim(room = 'hall')"),
        serde_json::json!([{"function": {"name": "dim", "arguments": "{\"room\": \"hall\"}"}}]),
        serde_json::json!([{"type": "text", "text": "Yes."}, {"type": "tool_use", "name": "dim", "input": {"room": "hall"}}]),
    ] {
        assert_eq!(reference(answer), Ok(format!("[{call}]")));
    }
    assert_eq!(
        reference("dim(room=\"hall\")\ndim(room=\"hall\")".into()),
        Ok(format!("[{call},{call}]"))
    );
    assert_eq!(
        reference("I can't (sorry)".into()).as_deref(),
        Ok("I can't (sorry)")
    );
    for refused in ["dim()", "brighten(room='hall')", "dim(room=)"] {
        assert!(reference(refused.into()).is_err(), "{refused}");
    }
}

fn as_json(row: &ToolRow) -> Vec<Value> {
    row.chat.messages.iter().map(ChatMessage::to_json).collect()
}
