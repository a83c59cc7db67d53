//! Tests in a real browser that the dashboard shows what it says it shows. `.ci/nightly` runs these
//! tests.

use std::{fs, path::Path, sync::Arc, time::SystemTime};

use serde_json::json;
use tina_base::RoundId;
use tina_config::RunConfig;
use tina_dashboard::{Runs, save};
use tina_metrics::Metric;
use tina_proto::v1;
use tina_run::{
    EndReason,
    attempt::Attempt,
    folder::{CONFIG_FILE, JOURNAL_FILE, LockHolder, lock},
    journal::JournalWrite,
    messages::record_warning,
};

use crate::{
    browser::{browser_at, choose, open_tab, served, text_of},
    browser_charts::{FIRST_PLOT, assert_step_5_is_marked, is_marked},
    chromium::Browser,
    fake_run::FakeRun,
    live_server::{LiveServer, sampling_status},
};

const BADGE: &str = "document.querySelector('.badge')?.textContent";
const STEP: &str = "document.querySelector('input[aria-label=step]')";

/// Adds an ended run with this many steps to a folder of runs.
pub(crate) async fn add_run(folder: &Path, name: &str, steps: u64) {
    let run = FakeRun::begin((2, 2));
    (1..=steps).for_each(|step| run.step(step));
    fs::rename(run.end().await.path(), folder.join(name)).unwrap();
}

pub(crate) fn edit_config(run_dir: &Path, edit: impl FnOnce(&mut RunConfig)) {
    let file = run_dir.join(CONFIG_FILE);
    let mut config = RunConfig::from_toml(&fs::read_to_string(&file).unwrap()).unwrap();
    edit(&mut config);
    fs::write(file, config.to_toml()).unwrap();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_new_run_never_takes_the_place_of_the_shown_one() {
    let folder = tempfile::tempdir().unwrap();
    add_run(folder.path(), "old", 3).await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#view=completions"), ".sample");
    assert_eq!(browser.eval("location.hash"), "#view=completions&run=old");

    add_run(folder.path(), "new", 5).await;
    browser.wait_for_text("nav", "Compare");
    assert_eq!(text_of(&mut browser, "#state b"), "old");
    assert_eq!(browser.eval(&format!("{STEP}.value")), "3");

    browser.eval("document.querySelector('#runs input:not(:checked)').click()");
    browser.wait_for_text("#whose", "Showing old");
    open_tab(&mut browser, "Curves");
    browser.wait_for_text("#workers", "old: Worker in step 3");
    browser.wait_for_text("#workers", "new: Worker in step 5");
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_run_is_named_and_not_replaced() {
    let folder = tempfile::tempdir().unwrap();
    add_run(folder.path(), "kept", 1).await;
    add_run(folder.path(), "doomed", 2).await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#run=doomed"), ".chart canvas");
    fs::remove_dir_all(folder.path().join("doomed")).unwrap();
    browser.wait_for_text("#trouble", "no run named doomed");

    browser.open(&format!("{url}/#view=completions&run=typo"));
    browser.wait_for_text("#trouble", "no run named typo");
    assert_eq!(text_of(&mut browser, "#state"), "");
    assert_eq!(text_of(&mut browser, "#view"), "");
    browser.eval("document.querySelector('#runs input').click()");
    browser.wait("document.querySelector('.sample')");
    assert_eq!(browser.eval("location.hash"), "#view=completions&run=kept");
    assert_eq!(text_of(&mut browser, "#trouble"), "");
    browser.assert_nothing_thrown();
}

/// Serves a run as its own coordinator does, and waits until a browser shows it as sampling.
async fn watch(run: &FakeRun) -> (LiveServer, Browser) {
    run.step(1);
    run.flush().await;
    let status = sampling_status(run.folder.path());
    let runs = Runs::open(run.folder.path()).unwrap();
    let server = LiveServer::start(runs.with_status(status.subscribe())).await;
    let mut browser = browser_at(&server.url, ".chart canvas");
    assert_eq!(browser.eval(BADGE), "sampling 5/64");
    assert!(text_of(&mut browser, "#workers").contains("ready"));
    assert!(text_of(&mut browser, "#state").contains("17 min left"));
    (server, browser)
}

fn assert_is_not_running(browser: &mut Browser, state: &str) {
    browser.wait(&format!("{BADGE} === '{state}'"));
    let text = text_of(browser, "body");
    for words in ["sampling 5", "min left", "ready"] {
        assert!(!text.contains(words), "{words}: {text}");
    }
    assert_eq!(
        browser.eval(&format!("document.title.includes('{state}')")),
        true
    );
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_server_is_noticed_and_so_is_its_return() {
    let run = FakeRun::begin((2, 2));
    let _coordinator = lock(run.folder.path(), LockHolder::Coordinator).unwrap();
    let (server, mut browser) = watch(&run).await;

    let frozen = server.freeze();
    assert_is_not_running(&mut browser, "not responding");
    assert!(text_of(&mut browser, "#trouble").contains("isn't responding"));
    open_tab(&mut browser, "Config");
    browser.wait_for_text("#view", "model.source");

    run.step(2);
    run.flush().await;
    drop(frozen);
    browser.wait(&format!("{BADGE} === 'sampling 5/64'"));
    assert_eq!(text_of(&mut browser, "#trouble"), "");
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_coordinator_is_noticed_by_another_server() {
    let folder = tempfile::tempdir().unwrap();
    add_run(folder.path(), "frozen", 1).await;
    let run_dir = folder.path().join("frozen");
    let _coordinator = lock(&run_dir, LockHolder::Coordinator).unwrap();
    let mut browser = browser_at(&served(folder.path()).await, ".chart canvas");
    assert_eq!(browser.eval(BADGE), "running");

    let journal = fs::File::open(run_dir.join(JOURNAL_FILE)).unwrap();
    journal.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    assert_is_not_running(&mut browser, "not responding");
    assert!(text_of(&mut browser, "#trouble").contains("frozen has recorded nothing for"));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_coordinator_gets_a_banner_that_stays_in_sight() {
    let run = FakeRun::begin((2, 2));
    let (mut server, mut browser) = watch(&run).await;
    server.kill();
    assert_is_not_running(&mut browser, "disconnected");

    let run_dir = run.folder.path().canonicalize().unwrap();
    let command = format!("tina show {}", run_dir.display());
    assert_eq!(text_of(&mut browser, "#trouble code"), command);
    browser.eval("scrollTo(0, 500)");
    let top = "[scrollY, document.getElementById('trouble').getBoundingClientRect().top]";
    assert_eq!(browser.eval(top), json!([500, 0]));

    Attempt::begin(&run_dir, "run-1").end(&run_dir, &EndReason::Killed);
    server.restart().await;
    assert_is_not_running(&mut browser, "killed");
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn an_error_in_place_of_the_run_doesnt_leave_it_running() {
    let run = FakeRun::begin((2, 2));
    let _coordinator = lock(run.folder.path(), LockHolder::Coordinator).unwrap();
    let (_server, mut browser) = watch(&run).await;
    for (status, state, words) in [(500, "unknown", "<h1>"), (502, "disconnected", "is as of")] {
        browser.eval(&format!(
            "fetch = async () => new Response('<h1>', {{ status: {status} }})"
        ));
        assert_is_not_running(&mut browser, state);
        assert!(text_of(&mut browser, "#trouble").contains(words));
    }
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_finished_run_is_no_failure_when_its_server_exits() {
    let run = FakeRun::begin((2, 2));
    let (mut server, mut browser) = watch(&run).await;
    let folder = run.end().await;
    Attempt::begin(folder.path(), "run-1").end(folder.path(), &EndReason::Finished);
    assert_is_not_running(&mut browser, "finished");

    server.kill();
    browser.wait_for_text("#trouble", "The run has ended");
    assert_is_not_running(&mut browser, "finished");
    assert!(!text_of(&mut browser, "#trouble").contains("killed"));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn the_config_and_the_logs_follow_a_running_job() {
    let run = FakeRun::begin((2, 2));
    let (_server, mut browser) = watch(&run).await;
    open_tab(&mut browser, "Config");
    browser.wait_for_text("#view", "model.source");
    edit_config(run.folder.path(), |config| config.learner.lr = Some(0.005));
    browser.wait_for_text("#view", "learner.lr\t0.005");

    open_tab(&mut browser, "Logs");
    browser.wait_for_text("pre", "INFO begun");
    fs::write(run.folder.path().join("logs/worker-1.log"), "INFO joined\n").unwrap();
    browser.wait("document.querySelector('select').options.length === 2");
    browser.eval(&choose("Log", "worker-1.log"));
    browser.wait("document.querySelector('pre').innerText === 'INFO joined\\n'");
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn workers_that_join_leave_or_are_lost_are_marked() {
    let run = FakeRun::begin((2, 2));
    for step in 1..=18 {
        let workers = if (6..=9).contains(&step) { 2 } else { 1 };
        let activity = (0..workers).map(|number| v1::WorkerActivity {
            worker_id: format!("worker-{number}"),
            ..Default::default()
        });
        run.record(step, |record| record.activity = activity.collect());
    }
    run.flush().await;
    let status = sampling_status(run.folder.path());
    let runs = Runs::open(run.folder.path()).unwrap();
    let server = LiveServer::start(runs.with_status(status.subscribe())).await;
    let mut browser = browser_at(&server.url, ".chart canvas");
    let words = "worker-1 joined after step 5; worker-1 left after step 8";
    assert_step_5_is_marked(&mut browser, words);

    // The coordinator announces these before any step has them.
    let events = [
        (
            0,
            "worker worker-0 joined (cpu, node pid 1); 1 worker connected",
        ),
        (
            4,
            "worker worker-1 joined (cpu, node pid 2); 2 workers connected",
        ),
        (8, "worker worker-1 was drained; 1 worker connected"),
        (
            18,
            "worker worker-0 was lost: it crashed; 0 workers connected",
        ),
    ];
    let events = events.map(|(step, text)| v1::StatusEvent {
        step,
        text: text.to_owned(),
        ..Default::default()
    });
    status.send_modify(|status| Arc::make_mut(status).events = events.to_vec());
    let words = "(worker-1 joined after step 4; worker-1 was drained after step 8; worker-0 was lost after step 18)";
    browser.wait_for_text("#forks", words);
    browser.wait(&is_marked(18));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn sorting_begins_with_the_extreme_completion() {
    let run = FakeRun::begin((3, 0));
    run.step(1);
    let round = RoundId::train(1);
    for (group, rewards) in (0..).zip([[1.0, 1.5], [-1.0, 5.0], [3.0, 4.0]]) {
        for (index, reward) in (0..).zip(rewards) {
            let mut completion = run.scored(round, group, index, false);
            completion.reward = reward;
            run.write(JournalWrite::Completion(Arc::new(completion)));
        }
    }
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#view=completions"), ".sample");

    let rewards =
        "[...document.querySelectorAll('.sample b')].map((one) => one.textContent).join(' ')";
    for (order, expected) in [("worst", "-1 5 1 1.5 3 4"), ("best", "5 -1 4 3 1.5 1")] {
        browser.eval(&choose("Sort", order));
        assert_eq!(browser.eval(rewards), expected);
    }
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn accuracy_is_drawn_from_before_the_first_correct_completion() {
    let run = FakeRun::begin((2, 2));
    // The reward gives 0.1 for the format and 1 for the answer.
    let record = |step, accuracy: Option<f64>| {
        run.record(step, |record| {
            record.metrics.set(Metric::Accuracy, accuracy);
            record.precedes_change = step == 1;
            record.reward_range = Some(v1::RewardRange {
                graded: true,
                lowest: Some(0.0),
                highest: Some(accuracy.map_or(0.1, |_| 1.0)),
                lowest_correct: accuracy.map(|_| 1.0),
                ..Default::default()
            });
        });
    };
    (1..=3).for_each(|step| record(step, None));
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#search=training+accuracy"), ".charts p");

    record(4, Some(0.25));
    run.flush().await;
    browser.wait(FIRST_PLOT);
    // The first step had another reward, which may have no accuracy.
    let curve = browser.eval(&format!("{FIRST_PLOT}.data[2]"));
    assert_eq!(curve, json!([null, 0, 0, 25]));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_report_opens_the_nearest_step_that_it_includes() {
    let folder = tempfile::tempdir().unwrap();
    add_run(folder.path(), "shared", 40).await;
    let report = folder.path().join("report.html");
    fs::write(&report, save(&folder.path().join("shared")).unwrap()).unwrap();
    let mut browser = browser_at(&format!("file://{}", report.display()), ".chart canvas");

    browser.eval("document.querySelector('.chart').focus()");
    (0..5).for_each(|_| browser.press("ArrowLeft"));
    browser.press("Enter");
    browser.wait("document.querySelector('.sample')");
    assert_eq!(browser.eval(&format!("{STEP}.value")), "35");
    assert!(text_of(&mut browser, "#view").contains("Step 36 isn't in this report"));

    browser.eval(&choose("Colour", "logprob"));
    browser.wait_for_text(".group", "doesn't include the tokens");
    browser.eval("document.querySelector('[aria-label=later]').click()");
    browser.wait("document.querySelector('.token')");
    assert!(!text_of(&mut browser, "body").contains("this report"));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_step_leaves_the_old_one() {
    let run = FakeRun::begin((2, 2));
    (1..=9).for_each(|step| run.step(step));
    run.evaluation(0, &[true]);
    run.evaluation(8, &[true]);
    let folder = run.end().await;
    let url = format!("{}/#view=completions", served(folder.path()).await);
    let mut browser = browser_at(&format!("{url}&round=train+4"), ".sample");
    let enter = |browser: &mut Browser, typed: &str, shown: &str| {
        browser.eval(&format!(
            "{STEP}.value = '{typed}'; {STEP}.dispatchEvent(new Event('change'))"
        ));
        browser.wait(&format!(
            "location.hash.endsWith('+{shown}') && {STEP}.value === '{shown}'"
        ));
        browser.wait("document.querySelector('.groups:not([inert]) .sample')");
    };
    for typed in ["", "1.5", "-1", "1e99"] {
        enter(&mut browser, typed, "4");
    }
    enter(&mut browser, "500", "9");
    enter(&mut browser, "0", "1");

    for (round, shown) in [("train+x", "9"), ("suite:gone+2", "2"), ("eval+3", "0")] {
        browser.open(&format!("{url}&round={round}"));
        browser.wait(&format!(
            "document.querySelector('.sample') && {STEP}.value === '{shown}'"
        ));
    }
    // Both change the number by 1, but only the arrow means the next evaluation.
    browser.eval(&format!("{STEP}.focus(); {STEP}.select()"));
    browser.call("Input.insertText", json!({"text": "1"}));
    browser.press("Enter");
    browser.wait_for_text("#view", "Step 1 isn't available");
    assert_eq!(browser.eval(&format!("{STEP}.value")), "0");
    browser.press("ArrowUp");
    browser.wait(&format!("{STEP}.value === '8'"));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_phone_shows_the_content_first() {
    let folder = tempfile::tempdir().unwrap();
    add_run(folder.path(), "a-run-with-a-rather-long-name", 1).await;
    add_run(folder.path(), "warned", 19).await;
    let run_dir = folder.path().join("warned");
    edit_config(&run_dir, |config| {
        config.data.system_prompt = Some("x".repeat(99))
    });
    (0..5).for_each(|_| record_warning(&run_dir, &"something went wrong ".repeat(9)));
    let mut browser = Browser::start();
    browser.look(390, 844, false);
    browser.open(&format!("{}/#run=warned", served(folder.path()).await));
    browser.wait(FIRST_PLOT);

    let chart = "document.querySelector('.chart').getBoundingClientRect().bottom < 844";
    assert_eq!(browser.eval(chart), true);
    assert!(text_of(&mut browser, "#remarks summary").ends_with(" notes"));
    browser.eval("document.querySelectorAll('header summary').forEach((one) => one.click())");
    browser.wait_for_text("#notes", "something went wrong");
    assert_eq!(browser.eval("document.documentElement.scrollWidth"), 390);

    let narrow = "document.querySelectorAll('.chart')[3]";
    browser.eval(&format!("{narrow}.scrollIntoView()"));
    browser.wait(&format!("{narrow}.chart.plot?.width < 195"));
    assert_eq!(
        browser.eval(&format!("{narrow}.chart.plot.axes[0]._splits")),
        json!([0, 10])
    );
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn token_colours_have_a_legend_and_their_numbers_need_no_mouse() {
    let folder = tempfile::tempdir().unwrap();
    add_run(folder.path(), "coloured", 1).await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#view=completions"), ".sample");
    browser.eval(&choose("Colour", "logprob"));
    browser.wait_for_text(".token-legend", "50 %");
    browser.wait("document.querySelector('.token')");

    browser.eval("document.querySelectorAll('.token')[2].click()");
    browser.wait_for_text(".readout", "\">\": probability 81.9 %, log-prob -0.2");
    browser.eval("document.querySelector('.said').focus()");
    browser.press("ArrowLeft");
    browser.wait_for_text(".readout", "\"b\": probability 90.5 %");
    browser.assert_nothing_thrown();
}
