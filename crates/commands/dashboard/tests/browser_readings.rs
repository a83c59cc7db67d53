//! Tests in a real browser that a chart's numbers say what they are, and that a zoom or a click gives what
//! the user meant. `.ci/nightly` runs these tests.

use std::{fs, path::Path};

use tina_metrics::Metric;

use crate::{
    browser::{browser_at, open_tab, served, text_of},
    browser_charts::{FIRST_PLOT, drag, is_marked},
    chromium::Browser,
    fake_run::{FakeRun, mark_as_fork},
};

fn readings(browser: &mut Browser) -> String {
    text_of(browser, ".chart .values")
}

fn point_at(browser: &mut Browser, step: u64) -> String {
    browser.eval(&format!(
        "{FIRST_PLOT}.setCursor({{ left: {FIRST_PLOT}.valToPos({step}, 'x'), top: 10 }})"
    ));
    readings(browser)
}

async fn add_run(folder: &Path, name: &str, steps: u64, reward: impl Fn(u64) -> f64) {
    let run = FakeRun::begin((1, 1));
    for step in 1..=steps {
        run.record(step, |one| {
            one.metrics.set(Metric::RewardMean, reward(step))
        });
    }
    fs::rename(run.end().await.path(), folder.join(name)).unwrap();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn sft_and_rl_are_marked_and_never_smoothed_together() {
    let run = FakeRun::begin_with_sft(30, (1, 1));
    run.evaluation(0, &[true, false, false, false]);
    for step in 1..=100 {
        let loss = match step {
            ..30 => 0.432,
            30 => 0.332,
            _ => 0.002,
        };
        run.record(step, |record| record.metrics.set(Metric::Loss, loss));
    }
    let folder = run.end().await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#search=learner+loss"), ".chart canvas");

    assert_eq!(browser.eval(&is_marked(30)), true);
    assert_eq!(readings(&mut browser), "0.002 in step 100 (RL)");
    assert_eq!(point_at(&mut browser, 31), "0.002 in step 31 (RL)");
    let last_of_sft = "0.332 in step 30 (SFT), smoothed 0.412";
    assert_eq!(point_at(&mut browser, 30), last_of_sft);
    assert!(text_of(&mut browser, ".chart-controls").contains("mean of the last 5 steps"));

    let state = text_of(&mut browser, "#state");
    assert!(state.contains("step 100 of 100 (RL)"), "{state}");
    let accuracy = "accuracy 25 % (5 % to 45 %) after step 0";
    assert!(state.contains(accuracy), "{state}");
    browser.eval("go({ search: 'held-out accuracy' })");
    browser.wait_for_text(".chart .values", "25 after step 0");
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_fork_has_its_parent_s_line_and_a_zoom_hides_no_run() {
    let folder = tempfile::tempdir().unwrap();
    let noisy = |step: u64| (step * 37 % 11) as f64;
    add_run(folder.path(), "parent", 229, noisy).await;
    add_run(folder.path(), "fork", 45, |step| noisy(step.min(30))).await;
    mark_as_fork(&folder.path().join("fork"), "parent", 30, "a: changed");
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#run=parent&run=fork"), ".chart canvas");

    let [parent, raw, fork] =
        [1, 2, 3].map(|line| browser.eval(&format!("{FIRST_PLOT}.data[{line}].slice(0, 30)")));
    assert_eq!(parent, fork);
    assert_ne!(parent, raw);
    assert!(text_of(&mut browser, ".chart-controls").contains("last 11 steps"));

    browser.eval("go({ runs: ['parent'] })");
    browser.wait(&format!("{FIRST_PLOT}?.data.length === 3"));
    drag(&mut browser, 140.5 / 229.0, 204.5 / 229.0, 1);
    browser.wait_for_text(".chart-controls", "Steps 140 to 205: show all");
    assert!(text_of(&mut browser, ".chart-controls").contains("last 3 steps"));

    browser.eval("go({ runs: ['fork'] })");
    browser.wait(&format!("{FIRST_PLOT}?.scales.x.max === 45"));
    assert!(!text_of(&mut browser, ".chart-controls").contains("show all"));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_click_opens_the_run_whose_line_it_hits() {
    let folder = tempfile::tempdir().unwrap();
    add_run(folder.path(), "low", 20, |_| 1.0).await;
    add_run(folder.path(), "high", 10, |_| 3.0).await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#run=low&run=high"), ".chart canvas");

    // Only one run has step 15, whatever the height of the click.
    for (step, reward, run) in [(5, 2.9, "high"), (7, 1.1, "low"), (15, 3.0, "low")] {
        browser.wait(&format!("{FIRST_PLOT}?.over.isConnected"));
        let place = format!(
            "((plot, {{ left, top }} = plot.over.getBoundingClientRect()) =>
                [left + plot.valToPos({step}, 'x'), top + plot.valToPos({reward}, 'y')])({FIRST_PLOT})"
        );
        browser.click_at(&place, 1);
        browser.wait_for_text("#whose", &format!("Showing {run}"));
        browser.wait(&format!(
            "document.querySelector('[aria-label=step]')?.value === '{step}'"
        ));
        assert_eq!(browser.eval("place().runs.join()"), "low,high");
        open_tab(&mut browser, "Curves");
    }
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_rare_metric_shows_its_nearest_value() {
    let run = FakeRun::begin_with_sft(3000, (1, 1));
    for step in 1..=3000 {
        let loss = (step % 500 == 0).then_some(step as f64);
        run.record(step, |record| record.metrics.set(Metric::HeldOutLoss, loss));
    }
    let folder = run.end().await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#search=held-out+loss"), ".chart canvas");

    assert_eq!(point_at(&mut browser, 20), "500 in step 500 (SFT)");
    assert_eq!(point_at(&mut browser, 1200), "1,000 in step 1000 (SFT)");
    assert_eq!(point_at(&mut browser, 1300), "1,500 in step 1500 (SFT)");
    browser.assert_nothing_thrown();
}
