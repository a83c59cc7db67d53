use tina_config::BadRows;

use super::*;
use crate::{PromptTemplate, SourceExamples, read_examples};

fn read(
    name: &str,
    text: &str,
    task: TaskName,
    question: &str,
    answers: &[&str],
) -> SourceExamples {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join(name);
    std::fs::write(&path, text).unwrap();
    let mut format = RowFormat::new(question, answers[0], PromptTemplate::field("question"));
    (format.task, format.merges_rows) = (Some(task), true);
    if answers.len() > 1 {
        format.answer_fields = answers.iter().map(|name| (*name).to_owned()).collect();
    }
    read_examples(
        &path.to_str().unwrap().parse().unwrap(),
        &format,
        BadRows::Skip,
    )
    .unwrap()
}

fn pairs(read: &SourceExamples) -> Vec<(&str, &str)> {
    let examples = read.examples.iter();
    examples
        .map(|one| (&*one.prompt, one.answer.text()))
        .collect()
}

#[test]
fn rows_with_the_same_input_become_one_set_of_labels() {
    let text = "text,label\nloud and dear,price\nfine,\nloud and dear,noise\n";
    let read = read("a.csv", text, TaskName::Labels, "text", &["label"]);
    assert_eq!(
        pairs(&read),
        [("loud and dear", "noise, price"), ("fine", "none")]
    );
    assert_eq!(read.report.merged, 1);
}

#[test]
fn rows_with_the_same_input_become_several_references() {
    let text = "mr,ref\npub,It is a pub.\npub,A pub it is.\npub,It is a pub.\n";
    let read = read("a.csv", text, TaskName::Text, "mr", &["ref"]);
    let references: Vec<&str> = read.examples[0]
        .answer
        .each()
        .iter()
        .map(|one| one.text())
        .collect();
    assert_eq!(references, ["It is a pub.", "A pub it is."]);
}

#[test]
fn several_columns_become_a_record_without_its_empty_fields() {
    let text = "text,name,city\nAda in Bern,Ada,Bern\nBo,Bo,\n";
    let read = read("a.csv", text, TaskName::Record, "text", &["name", "city"]);
    let expected = [
        ("Ada in Bern", r#"{"name": "Ada", "city": "Bern"}"#),
        ("Bo", r#"{"name": "Bo"}"#),
    ];
    assert_eq!(pairs(&read), expected);
    assert_eq!(read.report.not_asked, [""; 0]);
}

#[test]
fn tokens_are_joined_to_a_sentence_and_tags_that_do_not_fit_are_reported() {
    let text = r#"{"tokens": ["Ada", "Lo", "left"], "tags": ["B-PER", "I-PER", "O"]}
{"tokens": ["Bo", "left"], "tags": ["B-PER"]}"#;
    let read = read("a.jsonl", text, TaskName::Entities, "tokens", &["tags"]);
    assert_eq!(pairs(&read), [("Ada Lo left", r#"{"PER": ["Ada Lo"]}"#)]);
    let message = &read.report.first_bad[0].message;
    assert!(
        message.starts_with("field \"tags\" has 1 tags for 2 tokens"),
        "{message}"
    );
}

#[test]
fn a_transcript_is_split_and_a_document_is_continued_from_its_first_word() {
    let text = r####"{"text": "### Instruction:\nGreet.\n\n### Response:\nHello there."}"####;
    let split = read("a.jsonl", text, TaskName::Text, "text", &["text"]);
    assert_eq!(pairs(&split), [("Greet.", "Hello there.")]);
    let text = "{\"text\": \"The first text.\"}\n{\"text\": \"The second text.\"}";
    let whole = read("a.jsonl", text, TaskName::Document, "text", &["text"]);
    assert_eq!(
        pairs(&whole),
        [("The", " first text."), ("The", " second text.")]
    );
}

#[test]
fn a_text_is_never_its_own_target() {
    let text = "{\"text\": \"Human: Hi\\n\\nAssistant: Hello\"}\n{\"text\": \"No turns here\"}";
    let read = read("a.jsonl", text, TaskName::Text, "text", &["text"]);
    assert_eq!(pairs(&read), [("Hi", "Hello")]);
    assert!(read.report.first_bad[0].message.contains("\"document\""));
}
