//! Tests the general answer verifier against labelled pairs.

use super::*;
use crate::test_file;

/// Checks the pairs of reference answer and completion in `tests/answers` against their expected
/// results.
///
/// The expected results were labelled by a language model. `smollm2.jsonl` has completions of
/// SmolLM2-135M-Instruct (`tina sample`, temperature 0.7) for additions and ASDiv problems. Some of
/// its pairs use SmolLM2's own answer as the reference answer.
#[test]
fn pairs_are_verified_as_labelled() {
    let folder = test_file("answers");
    let mut wrong = Vec::new();
    let mut count = 0;
    let files = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    for path in files {
        let text = std::fs::read_to_string(&path).unwrap();
        for (at, line) in text.lines().enumerate() {
            let case: serde_json::Value = serde_json::from_str(line).unwrap();
            let field = |name: &str| case[name].as_str();
            let reference = ReferenceAnswer::read(field("gold").unwrap());
            let verification = reference.verify(field("completion").unwrap(), field("question"));
            count += 1;
            if verification.outcome.is_correct() != case["expected"].as_bool() {
                let name = path.file_name().unwrap().display();
                wrong.push(format!(
                    "{name}:{} {line}\n   {} {verification:?}",
                    at + 1,
                    reference.kind()
                ));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "{} of {count} are wrong:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

/// Checks the reward of each labelled pair, by category. An answer that the verifier can't score
/// counts as incorrect.
///
/// `TINA_PAIRS=FILE cargo test -p tina-verifier --lib pairs -- --nocapture` checks another file, and prints the agreement for each
/// value of the field `why`.
#[test]
fn pairs_of_each_category_get_the_expected_reward() {
    let default = test_file("answers/collected.jsonl");
    let path = std::env::var_os("TINA_PAIRS").map_or(default, Into::into);
    let mut kinds = std::collections::BTreeMap::<String, [usize; 2]>::new();
    for line in std::fs::read_to_string(path).unwrap().lines() {
        let case: serde_json::Value = serde_json::from_str(line).unwrap();
        let field = |name: &str| case[name].as_str();
        let reference = ReferenceAnswer::read(field("gold").unwrap());
        let verification = reference.verify(field("completion").unwrap(), field("question"));
        let correct = verification.outcome == VerifyOutcome::Equal;
        let [all, agree] = kinds
            .entry(field("why").unwrap_or_default().to_owned())
            .or_default();
        *all += 1;
        if case["expected"].as_bool() == Some(correct) {
            *agree += 1;
        } else {
            println!("{line}\n   {} {verification:?}", reference.kind());
        }
    }
    let mut total = [0; 2];
    for (kind, [all, agree]) in &kinds {
        total = [total[0] + all, total[1] + agree];
        println!("{agree} of {all}: {kind}");
    }
    println!("{} of {} in all", total[1], total[0]);
    assert!(total[0] > 0, "the file has no pairs");
    assert_eq!(total[1], total[0], "the pairs above are scored incorrectly");
}

#[test]
fn no_verifier_takes_an_answer_from_reasoning() {
    let reference = ReferenceAnswer::read("66");
    let no_answer = VerifyOutcome::Different(Difference::NoAnswer);
    for (prompt, completion, expected) in [
        ("", r"<think>\boxed{66}. But wait", &no_answer),
        ("", r"<reasoning>\boxed{66}</reasoning>No idea.", &no_answer),
        ("Q<think>\n", r"\boxed{66}. But wait", &no_answer),
        (
            "Q<think>\n",
            r"Hm.</think>\boxed{66}",
            &VerifyOutcome::Equal,
        ),
        (
            "Q<think>\n\n</think>\n\n",
            r"\boxed{66}",
            &VerifyOutcome::Equal,
        ),
        (
            "",
            r"<think>Hm.<answer>\boxed{66}</answer>",
            &VerifyOutcome::Equal,
        ),
    ] {
        let general = reference.verify(completion, Some(prompt));
        assert_eq!(
            general.outcome.is_correct(),
            expected.is_correct(),
            "{completion}"
        );
        let reply = ParsedReply::without_template(completion, prompt);
        let boxed = reference.verify_boxed(&reply);
        assert_eq!(&boxed.outcome, expected, "{completion}");
        let numeric = reference.verify_last_number(&reply);
        assert_eq!(&numeric.outcome, expected, "{completion}");
    }
}

#[test]
fn cut_off_reasoning_is_unscored_only_without_a_reference_answer() {
    let score = |reference| {
        ReferenceAnswer::read(reference)
            .verify("<think>Hm", None)
            .outcome
    };
    assert_eq!(score(r"\frac{1}{").is_correct(), Some(false));
    assert_eq!(score("").is_correct(), None);
}
