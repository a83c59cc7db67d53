//! Tests the charts and the comparison of runs in a real browser. `.ci/nightly` runs these tests.

use std::{fs, path::Path};

use serde_json::json;
use tempfile::TempDir;
use tina_dashboard::save;
use tina_metrics::{Metric, Unit};
use tina_proto::v1;

use crate::{
    browser::{served, type_into},
    chromium::Browser,
    fake_run::{FakeRun, mark_as_fork},
    metrics::{run_with_all_metrics, value_of},
};

const TITLES: &str = "[...document.querySelectorAll('.chart')].map((box) => box.ariaLabel).join()";
pub(crate) const FIRST_PLOT: &str = "document.querySelector('.chart')?.chart.plot";

fn browser_at(url: &str) -> Browser {
    let mut browser = crate::browser::browser_at(url, ".chart");
    browser.wait(FIRST_PLOT);
    browser
}

fn search(browser: &mut Browser, text: &str) {
    type_into(browser, "search metrics", text);
}

fn run_with_details() -> FakeRun {
    let run = FakeRun::begin((2, 2));
    run.evaluation(0, &[true, false]);
    for step in 1..=20 {
        run.record(step, |record| {
            record.metrics.set(Metric::PolicyChange, 0.125);
            record.metrics.set(Metric::GroupsOutdated, step as f64);
            record.metrics.set(Metric::ClipFraction, 0.25);
            record.metrics.set(Metric::StalenessMean, 0.0);
            if step == 10 {
                record.rewards.push(v1::RewardRecord {
                    name: "<b>rare.one</b>".into(),
                    mean: 3.0,
                    ..Default::default()
                });
            }
        });
    }
    run
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn every_recorded_number_has_a_chart_that_the_search_finds() {
    let run = run_with_details();
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = browser_at(&url);
    let titles = browser.eval(TITLES);
    let titles: Vec<&str> = titles.as_str().unwrap().split(',').collect();
    for title in ["Policy change", "groups_outdated", "evals.problems"] {
        assert!(titles.contains(&title), "{title}: {titles:?}");
    }
    assert!(!titles.contains(&"Staleness"), "it is 0 throughout");

    for (text, found, last) in [
        (
            "clip_ratio",
            "Truncated,Clip fraction,evals.truncated_share",
            "0",
        ),
        ("staleness mean", "Staleness", "0"),
        (
            "outdated | policy_change",
            "Policy change,groups_outdated",
            "0.125",
        ),
        ("rare mean", "Reward: <b>rare.one</b>", "3"),
    ] {
        search(&mut browser, text);
        assert_eq!(browser.eval(TITLES), found);
        let value = "document.querySelector('.chart output').value";
        browser.wait(&format!("{value} === '{last}'"));
    }
    search(&mut browser, "(nothing");
    browser.wait("document.querySelector('.charts').innerText === 'No metric matches.'");

    // A new field needs no change to the scripts.
    search(&mut browser, "future");
    browser.eval(
        "{ const original = window.fetch;
           window.fetch = async (path, options) => {
             const answer = await (await original(path, options)).json();
             answer.steps?.forEach((step) => (step.future = [{ name: 'x', size: 7 }]));
             return Response.json(answer);
           }; }",
    );
    run.step(21);
    run.flush().await;
    browser.wait(&format!("{TITLES} === 'future[x].size'"));

    // The address has the search.
    search(&mut browser, "grad");
    let link = browser.eval("location.href");
    browser.open(link.as_str().unwrap());
    browser.wait(&format!("{TITLES} === 'Gradient norm'"));
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn every_declared_metric_has_a_chart() {
    let run = run_with_all_metrics().await;
    let mut browser = browser_at(&served(run.folder.path()).await);
    let drawn = browser.eval(
        "{ const [run] = known.values();
           const metrics = [...document.querySelectorAll('.chart')].map((box) => box.chart.metric);
           Object.fromEntries(metrics.map((one) => [one.field, one.read(recordsOf(one, run)[0])])); }",
    );

    for metric in Metric::ALL {
        // These two are the band around the accuracy.
        if matches!(metric, Metric::EvalAccuracyLow | Metric::EvalAccuracyHigh) {
            continue;
        }
        let is_percentage = metric.declaration().unit == Unit::Fraction;
        let expected = value_of(metric) * if is_percentage { 100.0 } else { 1.0 };
        assert_eq!(drawn[metric.name()].as_f64(), Some(expected), "{metric:?}");
    }
    assert_eq!(browser.thrown, Vec::<String>::new());
}

/// Presses the mouse at one fraction of the first plot's width, and releases it at another.
pub(crate) fn drag(browser: &mut Browser, from: f64, to: f64, clicks: u32) {
    let area = browser.eval(&format!(
        "{FIRST_PLOT}.over.getBoundingClientRect().toJSON()"
    ));
    let number = |name: &str| area[name].as_f64().unwrap();
    let moves = [
        ("mouseMoved", from),
        ("mousePressed", from),
        ("mouseMoved", to),
        ("mouseReleased", to),
    ];
    for (kind, fraction) in moves {
        let x = number("left") + fraction * number("width");
        let y = number("top") + 20.0;
        let event = json!({"type": kind, "x": x, "y": y, "button": "left", "clickCount": clicks});
        browser.call("Input.dispatchMouseEvent", event);
    }
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn the_zoom_reaches_charts_that_are_drawn_later_and_a_double_click_resets_it() {
    let folder = run_with_details().end().await;
    let mut browser = browser_at(&served(folder.path()).await);
    let last = "[...document.querySelectorAll('.chart')].at(-1)";
    assert_eq!(browser.eval(&format!("{last}.chart.plot === null")), true);

    drag(&mut browser, 0.27, 0.48, 1);
    let range = |plot: &str| format!("[{plot}?.scales.x.min, {plot}?.scales.x.max].join()");
    browser.wait(&format!("{} === '5,10'", range(FIRST_PLOT)));
    browser.eval(&format!("{last}.scrollIntoView()"));
    let last_range = range(&format!("{last}.chart.plot"));
    browser.wait(&format!("{last_range} === '5,10'"));

    browser.eval("scrollTo(0, 0)");
    browser.wait(FIRST_PLOT);
    drag(&mut browser, 0.5, 0.5, 1);
    drag(&mut browser, 0.5, 0.5, 2);
    browser.wait(&format!("{} === '0,20'", range(FIRST_PLOT)));

    browser.eval("document.querySelector('.chart-controls input[type=checkbox]').click()");
    browser.wait(&format!("{FIRST_PLOT}?.scales.y.distr === 3"));
    browser.eval("document.querySelector('.enlarge').click()");
    browser.wait(&format!("{FIRST_PLOT}.width > 1000"));
    drag(&mut browser, 0.5, 0.5, 1);
    browser.wait("location.hash.includes('round=train+10')");
    assert_eq!(browser.thrown, Vec::<String>::new());
}

/// Writes the runs `parent` and `child`, which have the same config, into one folder.
async fn parent_and_child() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for name in ["parent", "child"] {
        let run = run_with_details();
        run.evaluation(20, &[true, name == "parent"]);
        fs::rename(run.end().await.path(), folder.path().join(name)).unwrap();
    }
    let change = r#"data.source: was "/home/me/<b>.jsonl", is "/home/me/b.jsonl""#;
    mark_as_fork(&folder.path().join("child"), "parent", 5, change);
    folder
}

fn assert_fork_is_marked(browser: &mut Browser) {
    let words = r#"from parent after step 5 (data.source: was "<b>.jsonl", is "b.jsonl")"#;
    assert_step_5_is_marked(browser, words);
}

/// A marker's label is the only thing that is drawn above the plot's area.
pub(crate) fn is_marked(step: u64) -> String {
    format!(
        "((plot) => plot.ctx.getImageData(plot.valToPos({step}, 'x', true) - 10, 0, 20, plot.bbox.top - 2)
            .data.some(Boolean))({FIRST_PLOT})"
    )
}

pub(crate) fn assert_step_5_is_marked(browser: &mut Browser, words: &str) {
    assert_eq!(browser.eval(&is_marked(5)), true);
    let text = browser.eval("document.body.innerText");
    assert!(text.as_str().unwrap().contains(words), "{text}");
}

pub(crate) fn saved_report(run_dir: &Path) -> String {
    let (report, file) = (save(run_dir).unwrap(), run_dir.join("report.html"));
    assert!(!report.contains("/home/me"));
    fs::write(&file, report).unwrap();
    format!("file://{}", file.display())
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_fork_is_marked_in_the_curves_the_comparison_and_a_report() {
    let folder = parent_and_child().await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#run=child"));
    assert_fork_is_marked(&mut browser);
    browser.eval("document.querySelector('#forks button').click()");
    browser.wait("document.querySelectorAll('#state b').length === 2");

    browser.open(&format!("{url}/#view=compare"));
    browser.wait(FIRST_PLOT);
    assert_fork_is_marked(&mut browser);
    let column = |at: usize| {
        format!(
            "[...document.querySelectorAll('#settings tr')].map((row) => row.cells[{at}].innerText.trim().split('\\n')[0]).join()"
        )
    };
    assert_eq!(browser.eval(&column(0)), "Run,child,parent");
    let results = "Held-out,50 % after step 20,100 % after step 20";
    assert_eq!(browser.eval(&column(1)), results);
    browser.eval("document.querySelector('#settings th button').click()");
    assert_eq!(browser.eval(&column(0)), "Run,parent,child");

    browser.open(&saved_report(&folder.path().join("child")));
    browser.wait(FIRST_PLOT);
    assert_fork_is_marked(&mut browser);
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_marked_in_the_curves_and_a_report() {
    let folder = parent_and_child().await;
    let run_dir = folder.path().join("parent");
    crate::fake_run::mark_as_edited(&run_dir, 5);
    let url = format!("{}/#run=parent", served(folder.path()).await);
    let mut browser = browser_at(&url);

    for url in [url, saved_report(&run_dir)] {
        browser.open(&url);
        browser.wait(FIRST_PLOT);
        let words = "Changed after step 5 (<b>.py (reward.0.path): changed)";
        assert_step_5_is_marked(&mut browser, words);
    }
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn the_comparison_has_a_gap_where_nothing_was_measured() {
    let folder = parent_and_child().await;
    let mut browser = browser_at(&format!("{}/#view=compare", served(folder.path()).await));
    search(&mut browser, "rare");
    browser.wait(&format!("{TITLES}.includes('rare') && {FIRST_PLOT}"));

    let line = browser.eval(&format!("{FIRST_PLOT}.data[1].slice(8, 11)"));
    assert_eq!(line, json!([null, 3, null]));
}
