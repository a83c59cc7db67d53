use std::path::Path;

use tina_config::{PromptStyle, RunConfig};

use super::{find::on_hub, suite::SUITES, *};
use crate::{DataError, Example, Source};

const FINDER: SuiteFinder<'static> = SuiteFinder {
    folder: None,
    download: false,
    benchmark_style: PromptStyle::Paper,
    file_style: PromptStyle::Config,
};

fn find(wanted: &str, finder: SuiteFinder<'_>) -> Result<Suite, DataError> {
    Ok(finder.find_all(&[wanted.to_owned()])?.remove(0))
}

fn config(more: &str) -> RunConfig {
    let text = format!(
        "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \"p.jsonl\"\n{more}\n\
             [[reward]]\nkind = \"numeric\"\n"
    );
    RunConfig::parse(&text, "t.toml", Path::new("."), &[], |_, _| ()).unwrap()
}

fn read_text(
    text: &str,
    config: &RunConfig,
    style: PromptStyle,
) -> Result<Vec<Example>, DataError> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("own.jsonl"), text).unwrap();
    let finder = SuiteFinder {
        folder: Some(folder.path()),
        file_style: style,
        ..FINDER
    };
    find("own", finder)?.examples(config, 100)
}

#[test]
fn a_named_benchmark_ignores_the_fields_of_the_training_set() {
    let folder = tempfile::tempdir().unwrap();
    let row = r#"{"problem": "6 * 7?", "solution": "Try 41 first.", "answer": "42"}"#;
    let config = config("question_field = \"problem\"\nanswer_field = \"solution\"");
    for (name, reference) in [("aime24", "42"), ("own", "Try 41 first.")] {
        std::fs::write(folder.path().join(format!("{name}.jsonl")), row).unwrap();
        let finder = SuiteFinder {
            folder: Some(folder.path()),
            ..FINDER
        };
        let rows = read::read(&find(name, finder).unwrap(), &config, 1).unwrap();
        assert_eq!(rows.examples[0].answer.text(), reference);
        let names_column = rows
            .caveats
            .concat()
            .contains(r#""solution", not "answer""#);
        assert_eq!(names_column, name == "own");
    }
}

#[test]
fn a_test_set_is_prompted_with_the_columns_of_the_run() {
    let config =
        config("task = \"label\"\nquestion_field = \"claim\"\ncontext_fields = [\"evidence\"]");
    for row in [
        r#"{"claim": "It rains.", "evidence": "All is wet.", "answer": "yes"}"#,
        r#"{"claim": ["It rains."], "evidence": "All is wet.", "answer": "yes"}"#,
        r#"{"question": "It rains.", "passage": "All is wet.", "answer": "yes"}"#,
    ] {
        let examples = read_text(row, &config, PromptStyle::Config).unwrap();
        assert_eq!(examples[0].prompt, "All is wet.\n\nIt rains.", "{row}");
    }
}

#[test]
fn a_test_set_of_features_is_prompted_like_the_training_set() {
    let config = config("task = \"label\"\nquestion_fields = [\"age\", \"city\"]");
    let row = r#"{"city": "Bern", "age": 31, "answer": "yes"}"#;
    let examples = read_text(row, &config, PromptStyle::Config).unwrap();
    assert_eq!(examples[0].prompt, "age: 31\ncity: Bern");
}

#[test]
fn a_run_with_functions_offers_them_in_a_suite_too() {
    let config = config("tools = '[{\"name\": \"stop\"}]'");
    let row = r#"{"messages": [{"role": "user", "content": "Stop it"},
            {"role": "assistant", "tool_calls": [{"function": {"name": "stop", "arguments": {}}}]}]}"#;
    let examples = read_text(&row.replace('\n', ""), &config, PromptStyle::Config).unwrap();
    let chat = examples[0].tool_chat.as_ref().unwrap();
    assert_eq!(chat.tools.functions()[0]["function"]["name"], "stop");
    assert_eq!(
        examples[0].answer.text(),
        r#"[{"name":"stop","arguments":{}}]"#
    );
}

#[test]
fn rows_of_all_kinds_become_problems_with_the_papers_prompt() {
    let text = "{\"problem\": \"1 + 1?\", \"answer\": 2}\n\
            {\"question\": \"Eggs?\", \"answer\": \"9 - 1 = 8.\\n#### 1,008\", \"id\": \"g\"}\n\
            {\"problem\": \"Half?\", \"answer\": \"\\\\frac{1}{2}\", \"solution\": \"no\"}\n\
            {\"problem\": \"Size?\", \"solution\": \"so $\\\\boxed{1.6}$\"}\n";
    let examples = read_text(text, &config(""), PromptStyle::Paper).unwrap();
    let references: Vec<&str> = examples.iter().map(|p| p.answer.text()).collect();
    assert_eq!(references.len(), 4);
    for (example, answer) in examples.iter().zip(["2", "1008", "0.5", "1.6"]) {
        assert_eq!(
            example.answer.verify(answer, None).outcome.is_correct(),
            Some(true),
            "{answer}"
        );
    }
    assert_eq!((&*examples[0].id, &*examples[1].id), ("1", "g"));
    let prompt = &examples[0].prompt;
    assert!(prompt.starts_with("Solve the following math problem efficiently and clearly.  The"));
    assert!(prompt.contains("$\\boxed{ANSWER}$") && prompt.ends_with("answering.\n\n1 + 1?"));

    let own = config("prompt_template = \"Say: {question}\"\nquestion_field = \"q\"");
    let text = "{\"q\": \"2?\", \"problem\": \"no\", \"answer\": 2}\n";
    let examples = read_text(text, &own, PromptStyle::Config).unwrap();
    assert_eq!(examples[0].prompt, "Say: 2?");

    let error = read_text("{\"x\": 1}\n", &own, PromptStyle::Paper).unwrap_err();
    let error = error.to_string();
    assert!(
        error.contains("own.jsonl:1") && error.contains("data.question_field"),
        "{error}"
    );
}

#[test]
fn choices_are_rendered_after_rows_with_other_fields() {
    let text = "{\"problem\": \"Size?\", \"solution\": \"2\"}\n\
            {\"question\": \"Which?\", \"choices\": [\"red\", \"blue\"], \"answer\": 1}\n";
    let examples = read_text(text, &config(""), PromptStyle::Config).unwrap();
    assert_eq!(examples[1].prompt, "Which?\n\nA) red\nB) blue");
}

#[test]
fn the_seed_determines_the_position_of_the_correct_choice() {
    let row = |n: usize| {
        format!(
            "{{\"Question\": \"Which {n}?\", \"Correct Answer\": \"yes\\n\", \
                 \"Incorrect Answer 1\": \"a\", \"Incorrect Answer 2\": \"b\", \
                 \"Incorrect Answer 3\": \"c\"}}\n"
        )
    };
    let text: String = (0..40).map(row).collect();
    let examples = read_text(&text, &config(""), PromptStyle::Paper).unwrap();
    let again = read_text(&text, &config(""), PromptStyle::Paper).unwrap();
    assert_eq!(examples, again);
    for example in &examples {
        assert!(
            example
                .prompt
                .starts_with("Answer the following multiple choice question.")
        );
        let right = format!("\n{}) yes", example.answer.text());
        assert!(example.prompt.contains(&right), "{}", example.prompt);
        assert!(example.prompt.find(") a") < example.prompt.find(") c"));
    }
    for letter in ["A", "B", "C", "D"] {
        assert!(
            examples
                .iter()
                .any(|example| example.answer.text() == letter)
        );
    }
}

#[test]
fn nothing_is_downloaded_unasked() {
    let online = SuiteFinder {
        download: true,
        ..FINDER
    };
    let error = find("aime24", FINDER).unwrap_err().to_string();
    assert!(
        error.contains("--download") && error.contains("--suite-dir"),
        "{error}"
    );
    let found = find("aime24", online).unwrap().source.unwrap();
    assert!(found.starts_with("hf:HuggingFaceH4/aime_2024"));
    let error = find("aime42", online).unwrap_err().to_string();
    assert!(error.contains("aime24, aime25"), "{error}");
    for (_, dataset, split) in SUITES {
        let source = on_hub(dataset, split);
        assert!(source.parse::<Source>().is_ok(), "{source}");
    }
}
