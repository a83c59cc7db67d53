//! Tests in a real browser what the dashboard and a report show of each stage's examples. `.ci/nightly` runs
//! these tests.

use std::sync::Arc;

use tina_base::RoundId;
use tina_proto::v1;
use tina_run::journal::{Counters, JournalWrite, PromptRow, UpdateRecord};

use crate::{
    browser::{browser_at, choose, open_tab, served, text_of, type_into},
    browser_charts::saved_report,
    fake_run::FakeRun,
};

/// Writes a step of SFT whose second example has no correct target.
fn sft_step(run: &FakeRun, step: u64) {
    let round = RoundId::train(step);
    run.prompts(round, 2);
    let group = |number| v1::TrainingGroup {
        group_id: round.group(number).to_wire(),
        completions: vec![v1::TrainingCompletion {
            completion: Some(v1::Completion {
                tokens: run.encode(&format!("<b>{step}.{number}</b><|end|>")),
                ..Default::default()
            }),
            judged: number == 0,
            ..Default::default()
        }],
        ..Default::default()
    };
    let update = UpdateRecord {
        groups: vec![group(0), group(1)],
        ..Default::default()
    };
    run.write(JournalWrite::Update(step, update));
    run.record(step, |record| record.rewards.clear());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn sft_shows_its_targets_and_what_rl_broke_of_it() {
    let run = FakeRun::begin_with_sft(2, (1, 1));
    run.evaluation(0, &[false, false, false]);
    (1..=2).for_each(|step| sft_step(&run, step));
    run.evaluation(2, &[true, true, true]);
    (3..=4).for_each(|step| run.step(step));
    run.evaluation(4, &[true, false, false]);
    let folder = run.end().await;

    for url in [served(folder.path()).await, saved_report(folder.path())] {
        let mut browser = browser_at(&format!("{url}#view=problems"), ".problem");
        let lines = text_of(&mut browser, ".changes");
        let lines = Vec::from_iter(lines.lines().filter(|line| !line.is_empty()));
        let expected = [
            (
                "From step 0 to step 4: +33.3",
                "1 example improved, 0 regressed.",
            ),
            (
                "SFT, from step 0 to step 2: +100.0",
                "3 examples improved, 0 regressed.",
            ),
            (
                "RL, from step 2 to step 4: -66.7",
                "0 examples improved, 2 regressed.",
            ),
        ];
        assert_eq!(lines.len(), expected.len(), "{lines:?}");
        for (line, (start, end)) in lines.iter().zip(expected) {
            assert!(line.starts_with(start) && line.ends_with(end), "{line}");
        }

        browser.eval(&choose("Compare", "RL"));
        browser.eval(&choose("Show", "lost"));
        let row = text_of(&mut browser, "tbody tr");
        assert!(
            row.contains("1 + 5") && row.ends_with("100 %\t0 %"),
            "{row}"
        );
        browser.eval("document.querySelector('.problem').click()");
        browser.wait("document.querySelectorAll('.pair .sample').length === 2");
        assert_eq!(text_of(&mut browser, ".pair h3"), "After step 2");

        browser.eval("go({ view: 'completions', round: 'train 2' })");
        if let Some(report) = url.strip_prefix("file://") {
            // A report is shared, and the targets may be private conversations.
            let html = std::fs::read_to_string(report).unwrap();
            assert!(html.contains("1 + 5") && !html.contains("b>2.0"));
        } else {
            browser.wait_for_text(".target", "<b>2.0</b><|end|>");
            type_into(&mut browser, "search completions", "2.1");
            browser.wait_for_text(".target", "not trained on");
        }
        browser.assert_nothing_thrown();
    }
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_report_has_the_completions_of_its_rows_after_a_reload() {
    let run = FakeRun::begin((1, 1));
    for step in 1..=40 {
        let round = RoundId::train(step);
        run.write(JournalWrite::Prompts(vec![PromptRow {
            group: round.group(0),
            example_id: (step % 20).to_string(),
            text: format!("Question {}", step % 20),
            reference: "5".to_owned(),
            tokens: vec![1],
        }]));
        let completion = run.scored(round, 0, 0, false);
        run.write(JournalWrite::Completion(Arc::new(completion)));
        run.record(step, |_| {});
    }
    for step in [0, 20, 40] {
        run.evaluation(step, &[true, false]);
    }
    let before_reload = v1::EvalRecord {
        superseded: true,
        ..Default::default()
    };
    run.write(JournalWrite::Eval(
        Box::new(before_reload),
        Counters::default(),
    ));
    let folder = run.end().await;

    let mut browser = browser_at(&saved_report(folder.path()), ".chart");
    for (tab, rows) in [("Examples", 2), ("Training prompts", 20)] {
        open_tab(&mut browser, tab);
        browser.wait(&format!(
            "document.querySelectorAll('.problem').length === {rows}"
        ));
        browser.eval("document.querySelectorAll('.problem').forEach((row) => row.click())");
        browser.wait(&format!(
            "document.querySelectorAll('.pair .sample').length === 2 * {rows}"
        ));
    }
    browser.assert_nothing_thrown();
}
