//! Tests the keys that select the rows of evaluations and of SFT from one file.

use std::collections::BTreeSet;

use serde_json::json;

use crate::{
    DataError, Dataset, Prompt, PromptRenderer, ReaderOptions, Separation,
    prompts::prompt_set::PromptHash,
    tests::{config, model},
};

/// Row `n` has the question and the answer `n`, and is in one of ten groups. The last 20 rows are for
/// validation, and every seventh row has a worked answer.
fn load_with(sets: &[&str], separation: &Separation) -> Result<Dataset, DataError> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("rows.jsonl");
    let rows = (0..100).map(|n| {
        let split = if n < 80 { "train" } else { "dev" };
        let worked = if n % 7 == 0 { "so it is" } else { "" };
        let row = json!({"question": n.to_string(), "answer": n, "group": n % 10, "split": split, "worked": worked});
        format!("{row}\n")
    });
    std::fs::write(&path, rows.collect::<String>()).unwrap();

    let source = format!("data.source={}", path.display());
    let config = config(&[&[&*source], sets].concat());
    let mut model = model();
    let renderer = PromptRenderer::new(&config, &mut model)?;
    Dataset::read(
        &config,
        &renderer,
        &ReaderOptions::DEFAULT,
        separation,
        &|_| {},
    )
}

fn load(sets: &[&str]) -> Dataset {
    load_with(sets, &Separation::default()).unwrap()
}

fn numbers(prompts: impl IntoIterator<Item = std::sync::Arc<Prompt>>) -> BTreeSet<u32> {
    prompts
        .into_iter()
        .map(|prompt| prompt.text.parse().unwrap())
        .collect()
}

fn groups(numbers: &BTreeSet<u32>) -> BTreeSet<u32> {
    numbers.iter().map(|number| number % 10).collect()
}

fn of_sft_steps(data: &Dataset) -> BTreeSet<u32> {
    numbers((1..=10).flat_map(|step| data.prompts_of_step(step)))
}

const DEV: &str = r#"data.held_out_filter=['split == "dev"']"#;
const SFT: &str = r#"sft={steps=10, solution_field="worked", filter=['worked != ""']}"#;

#[test]
fn the_rows_of_the_held_out_filter_are_never_trained_on() {
    for deduplicate in ["data.deduplicate=true", "data.deduplicate=false"] {
        let data = load(&[DEV, SFT, deduplicate, "data.held_out=15"]);
        let held_out = numbers(data.held_out(usize::MAX));
        assert!(held_out.len() == 15 && held_out.iter().all(|number| *number >= 80));
        assert_eq!(numbers(data.train()), (0..80).collect());
        assert_eq!(of_sft_steps(&data), (0..80).step_by(7).collect());
    }
}

#[test]
fn sft_has_the_filtered_rows_that_are_left_to_train_on() {
    for deduplicate in ["data.deduplicate=true", "data.deduplicate=false"] {
        let data = load(&[
            SFT,
            deduplicate,
            "data.filter=['answer < 90']",
            "data.held_out=45",
        ]);
        let mut worked = numbers(data.train());
        worked.retain(|number| number % 7 == 0);
        assert!(worked.len() < 13, "some worked answers must be held out");
        assert_eq!(of_sft_steps(&data), worked);
    }
}

#[test]
fn no_group_is_on_both_sides() {
    let mut seen = BTreeSet::new();
    for seed in 0..4 {
        let seed = format!("data.held_out_seed={seed}");
        let data = load(&["data.held_out_by=group", "data.held_out=25", SFT, &seed]);
        let (held_out, train) = (numbers(data.held_out(usize::MAX)), numbers(data.train()));

        assert_eq!(
            [held_out.len(), groups(&held_out).len(), train.len()],
            [25, 3, 70]
        );
        assert!(groups(&held_out).is_disjoint(&groups(&train)));
        assert!(of_sft_steps(&data).is_subset(&train));
        assert_eq!(data.report().sources[0].in_held_out_group, 5);
        seen.insert(groups(&held_out));
    }
    assert!(seen.len() > 1);
}

#[test]
fn a_group_that_was_trained_on_is_not_held_out() {
    let sets = ["data.held_out_by=group", "data.held_out=20"];
    let first = load(&sets);
    let held_out = numbers(first.held_out(usize::MAX));
    let after_training_on = |number: u32| {
        let mut separation = Separation::default();
        separation
            .trained
            .extend([PromptHash::new(&number.to_string())]);
        numbers(load_with(&sets, &separation).unwrap().held_out(usize::MAX))
    };

    let trained = *numbers(first.train()).first().unwrap();
    assert_eq!(after_training_on(trained), held_out);
    let leaked = *held_out.first().unwrap();
    let others = after_training_on(leaked);
    assert!(others.len() == 20 && !groups(&others).contains(&(leaked % 10)));
}

#[test]
fn a_validation_row_is_not_held_out_if_its_group_was_trained_on() {
    let sets = ["data.held_out_by=group", DEV, "data.held_out=3"];
    let held_out = numbers(load(&sets).held_out(usize::MAX));
    // The training row with this number is in the same group.
    let group = held_out.first().unwrap() % 10;
    let mut separation = Separation::default();
    separation
        .trained
        .extend([PromptHash::new(&group.to_string())]);

    let others = numbers(load_with(&sets, &separation).unwrap().held_out(usize::MAX));
    assert!(others.len() == 3 && !groups(&others).contains(&group));
}

#[test]
fn a_key_that_selects_nothing_or_everything_is_named() {
    for (sets, words) in [
        (
            &["data.held_out_by=grup"][..],
            "no row has the field \"grup\" (data.held_out_by)",
        ),
        (
            &["data.held_out_by=group", DEV],
            "80 in the group of a held-out example",
        ),
        (
            &[r#"data.held_out_filter=['split == "val"']"#],
            "100 left out by data.held_out_filter",
        ),
        (
            &[r#"data.held_out_filter=['splt == "dev"']"#],
            "data.held_out_filter: \"splt",
        ),
        (
            &[DEV, "sft={steps=1, filter=['answer > 90']}"],
            "sft.filter: nothing is left",
        ),
    ] {
        let error = load_with(sets, &Separation::default())
            .unwrap_err()
            .to_string();
        assert!(error.contains(words), "{error}");
    }
}
