//! Tests the views of training prompts, advantages, datasets and suites.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tempfile::TempDir;
use tina_base::{GroupId, RoundId};
use tina_dashboard::save;
use tina_proto::v1;
use tina_results::Completion;
use tina_run::journal::{Counters, JournalWrite, PromptRow, UpdateRecord};

use crate::{
    api::{get_json, runs},
    browser::{served, type_into},
    chromium::Browser,
    fake_run::FakeRun,
};

const GROUP_SIZE: u32 = 4;
/// Each prompt with the number of its correct completions in steps 1 to 4.
const HISTORIES: [(&str, [u32; 4]); 7] = [
    ("a <b>hard</b> one", [0, 0, 0, 0]),
    ("easy", [4, 4, 4, 4]),
    ("slowly learned", [0, 1, 3, 4]),
    ("quickly learned", [0, 4, 4, 3]),
    ("lost", [4, 3, 0, 0]),
    ("learned and lost", [0, 4, 4, 0]),
    ("noisy", [1, 3, 1, 3]),
];
const ROWS: &str = "document.querySelectorAll('.prompts .problem').length";

fn write_prompt(run: &FakeRun, group: GroupId, question: &str) {
    run.write(JournalWrite::Prompts(vec![PromptRow {
        group,
        // Files of one name give their rows the same ids.
        example_id: "train/1".to_owned(),
        text: format!("<|user|>\n{question}<|end|>\n"),
        reference: (group.number() + 5).to_string(),
        tokens: vec![1; question.len() / 4],
    }]));
}

/// Records that a step was trained on its first groups, given how many completions of each are correct.
fn write_update(run: &FakeRun, step: u64, correct: &[u32]) {
    let mut update = UpdateRecord {
        is_sampled: true,
        ..Default::default()
    };
    for (number, &correct) in (0..).zip(correct) {
        let group_id = RoundId::train(step).group(number).to_wire();
        update.groups.push(v1::TrainingGroup {
            group_id,
            ..Default::default()
        });
        let mean = f64::from(correct) / f64::from(GROUP_SIZE);
        update
            .advantages
            .extend((0..GROUP_SIZE).map(|index| f64::from(index < correct) - mean));
    }
    run.write(JournalWrite::Update(step, update));
}

/// Writes an evaluation of one held-out example, which is wrong, and of a suite with two.
fn write_evaluation(run: &FakeRun, step: u64) {
    run.evaluation(step, &[false, true, false]);
    let pass = |k, value| v1::PassAtK {
        k,
        value,
        low: 0.0,
        high: 1.0,
    };
    let suite = v1::SuiteRecord {
        name: "my <i>suite".to_owned(),
        pass_at_k: vec![pass(1, 0.5), pass(2, 0.65)],
        first_group: 1,
        groups: 2,
        ..Default::default()
    };
    let record = v1::EvalRecord {
        step,
        problems: 1,
        pass_at_k: vec![pass(1, 0.0), pass(2, 0.25)],
        suites: vec![suite],
        ..Default::default()
    };
    run.write(JournalWrite::Eval(Box::new(record), Counters::default()));
}

async fn run_with_histories() -> TempDir {
    let run = FakeRun::begin((7, GROUP_SIZE));
    write_evaluation(&run, 0);
    for step in 1..=4 {
        let round = RoundId::train(step);
        let correct = HISTORIES.map(|(_, history)| history[step as usize - 1]);
        // The last group is written after the update, which leaves it out.
        write_update(&run, step, &correct[..6]);
        for (number, (question, _)) in (0..).zip(HISTORIES) {
            write_prompt(&run, round.group(number), question);
            for index in 0..GROUP_SIZE {
                let completion = run.scored(round, number, index, index < correct[number as usize]);
                run.write(JournalWrite::Completion(Arc::new(completion)));
            }
        }
        run.record(step, |record| {
            record.rewards[0].mean = 0.0;
            record.sources = vec![v1::SourceReward {
                source: "proofs".to_owned(),
                completions: 4,
                mean: 0.0,
            }];
        });
    }
    write_evaluation(&run, 4);

    // Neither an unscored completion nor an unfinished step counts as a failure.
    run.unscored(1, 1, 3);
    write_prompt(&run, RoundId::train(5).group(1), "easy");
    run.write(JournalWrite::Completion(Arc::new(run.scored(
        RoundId::train(5),
        1,
        0,
        false,
    ))));
    run.end().await
}

fn column(list: &Value, field: &str) -> Value {
    list.as_array()
        .unwrap()
        .iter()
        .map(|item| item[field].clone())
        .collect()
}

#[tokio::test]
async fn training_prompts_are_listed_by_their_trend() {
    let folder = run_with_histories().await;
    let (runs, name) = runs(folder.path());
    let answer = get_json(&runs, &format!("prompts/{name}/0/q="));
    let trends = answer["trends"].as_array().unwrap().iter();
    let found: Value = trends
        .map(|one| {
            (
                one["trend"].as_str().unwrap(),
                column(&one["prompts"], "question"),
            )
        })
        .collect();
    let expected = json!({
        "never_solved": ["a <b>hard</b> one"],
        "always_solved": ["easy"],
        "learned": ["slowly learned", "quickly learned"],
        "forgotten": ["lost", "learned and lost"],
        "sometimes_solved": ["noisy"],
    });
    assert_eq!(found, expected);

    let answer = get_json(&runs, &format!("prompts/{name}/{}/q=LEARNED", u64::MAX));
    assert_eq!(column(&answer["trends"], "count"), json!([0, 0, 2, 1, 0]));
    assert_eq!(answer["trends"][2]["prompts"], json!([]));
}

#[tokio::test]
async fn only_completions_that_were_trained_on_have_advantages() {
    let folder = run_with_histories().await;
    let (runs, name) = runs(folder.path());
    let groups = get_json(&runs, &format!("batch/{name}/train/2"));
    assert_eq!(
        column(&groups[2]["samples"], "advantage"),
        json!([0.75, -0.25, -0.25, -0.25])
    );
    assert_eq!(
        [&groups[5]["replaced"], &groups[6]["replaced"]],
        [false, true]
    );
    assert!(groups[6]["samples"][0]["advantage"].is_null());
    assert_eq!(
        get_json(&runs, &format!("batch/{name}/train/5"))[0]["replaced"],
        false
    );
}

#[tokio::test]
async fn a_suite_is_kept_apart_from_the_held_out_examples() {
    let folder = run_with_histories().await;
    let (runs, name) = runs(folder.path());
    for (purpose, numbers) in [
        ("eval", json!([0])),
        ("suite:my <i>suite", json!([1, 2])),
        ("suite:other", json!([])),
    ] {
        let groups = get_json(&runs, &format!("batch/{name}/{purpose}/4"));
        assert_eq!(column(&groups, "number"), numbers);
    }
    let examples = get_json(&runs, &format!("problems/{name}"));
    assert_eq!(column(&examples["problems"], "name"), json!(["p0"]));
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_training_prompt_is_found_and_opens_its_advantages() {
    let folder = run_with_histories().await;
    let report = folder.path().join("report.html");
    fs::write(&report, save(folder.path()).unwrap()).unwrap();
    let mut browser = Browser::start();
    browser.look(390, 844, true);

    for url in [
        format!("file://{}", report.display()),
        served(folder.path()).await,
    ] {
        browser.open(&format!("{url}#view=prompts"));
        browser.wait("document.querySelector('.problem')?.textContent === 'a <b>hard</b> one'");
        assert_eq!(
            browser.eval("document.documentElement.scrollWidth <= 390"),
            true
        );
        browser.eval("document.querySelector('[data-trend=learned]').click()");
        browser.wait(&format!("{ROWS} === 2"));
        browser.eval("document.querySelectorAll('.problem')[1].click()");
        browser.wait("document.querySelector('.pair')?.innerText.includes('advantage -0.75')");
    }

    type_into(&mut browser, "search prompts", "</b>");
    browser.wait(&format!("{ROWS} === 1"));
    type_into(&mut browser, "search prompts", "..");
    browser.wait("document.body.innerText.includes('No prompt matches')");
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn results_are_drawn_even_at_0_and_all_accuracies_are_percentages() {
    let folder = run_with_histories().await;
    let mut browser = Browser::start();
    browser.look(1280, 1200, false);
    browser.open(&served(folder.path()).await);
    let chart = |title| format!("document.querySelector('.chart[aria-label=\"{title}\"]')");
    for (title, value) in [
        ("Reward: numeric", 0),
        ("Reward on proofs", 0),
        ("Held-out accuracy", 0),
        ("Held-out pass@2", 25),
        ("my <i>suite pass@1", 50),
        ("my <i>suite pass@2", 65),
    ] {
        browser.wait(&format!(
            "{}?.querySelector('output').value === '{value}'",
            chart(title)
        ));
    }

    browser.eval(&format!("{}.focus()", chart("my <i>suite pass@1")));
    browser.press("ArrowLeft");
    browser.press("Enter");
    browser.wait("document.querySelectorAll('.group').length === 2");
    assert_eq!(browser.thrown, Vec::<String>::new());
}

/// Writes 1,000 steps of the paper's size: 32 completions of 3,584 tokens each, on 7,000 prompts.
async fn run_of_the_papers_size() -> TempDir {
    const TOKENS: usize = 3584;
    let run = FakeRun::begin((8, GROUP_SIZE));
    let reasoning = "Wait, let me check that sum once more. ".repeat(TOKENS / 11);
    let statement = "Find the least positive integer with this property. ".repeat(10);
    for step in 1..=1000 {
        let round = RoundId::train(step);
        let correct = [0, 1, 2, 3, 4, 5, 6, 7].map(|number| (step as u32 / 3 + number) % 5);
        for (number, correct) in (0..).zip(correct) {
            let example = (8 * step + u64::from(number)) % 7000;
            write_prompt(
                &run,
                round.group(number),
                &format!("{example}. {statement}"),
            );
            for index in 0..GROUP_SIZE {
                let short = run.scored(round, number, index, index < correct);
                let wire = v1::Completion {
                    tokens: vec![1; TOKENS],
                    logprobs: vec![-0.5; TOKENS],
                    ..short.wire().clone()
                };
                let mut long = Completion::new(wire).unwrap();
                long.text = format!("<think>{index}. {reasoning}</think>{}", short.text);
                long.rewards = short.rewards;
                long.reward = short.reward;
                long.correct = short.correct;
                long.is_scored = true;
                run.write(JournalWrite::Completion(Arc::new(long)));
            }
        }
        write_update(&run, step, &correct);
        run.record(step, |_| {});
        if step % 50 == 0 {
            write_evaluation(&run, step);
            run.flush().await;
        }
    }
    run.end().await
}

/// Returns the CPU time in seconds of this test's server, whose threads have `name`.
fn server_seconds(name: &str) -> f64 {
    let mut nanoseconds = 0.0;
    for thread in fs::read_dir("/proc/self/task").unwrap().flatten() {
        let read = |file| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
        if read("comm").trim() == name {
            nanoseconds += read("schedstat")
                .split(' ')
                .next()
                .unwrap()
                .parse::<f64>()
                .unwrap();
        }
    }
    nanoseconds / 1e9
}

#[ignore = "needs Chromium, and writes a journal of 1.4 GB"]
#[test]
fn a_thousand_steps_of_the_papers_size_load_within_three_seconds() {
    const THREADS: &str = "timed-server";
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .thread_name(THREADS)
        .thread_keep_alive(Duration::from_secs(3600));
    let runtime = builder.enable_all().build().unwrap();
    let folder = runtime.block_on(run_of_the_papers_size());
    let url = runtime.block_on(served(folder.path()));

    for (view, ready) in [
        ("curves", ".chart canvas"),
        ("completions", ".advantage"),
        ("prompts", ".problem"),
    ] {
        let mut browser = Browser::start();
        browser.look(1280, 900, false);
        // The browser's own start isn't measured.
        browser.open(&format!("{url}/healthz"));
        browser.wait("document.body?.innerText.includes('ok')");

        let server_before = server_seconds(THREADS);
        let begun = Instant::now();
        browser.open(&format!("{url}/#view={view}"));
        browser.wait(&format!("document.querySelector('{ready}')"));

        let wall = begun.elapsed().as_secs_f64();
        let server = server_seconds(THREADS) - server_before;
        let page = browser.busy() / 1000.0;
        println!(
            "{view}: {wall:.2} s, with {server:.2} CPU s in the server and {page:.2} in the page"
        );
        // Other processes on a busy machine delay the page, but don't add to its CPU time.
        assert!(wall.min(server + page) < 3.0);

        if view == "prompts" {
            browser.eval("document.querySelector('[aria-label=\"next page\"]').click()");
            browser.wait("document.body.innerText.includes('51 to 100 of')");
        }
        assert_eq!(browser.thrown, Vec::<String>::new());
    }
}
