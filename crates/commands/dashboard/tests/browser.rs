//! Tests the dashboard in a real browser. `.ci/nightly` runs these tests.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use tina_config::RunConfig;
use tina_dashboard::{ModelApi, Runs, save, serve};
use tina_metrics::Metric;
use tina_net::listener::ListenOptions;
use tina_proto::v1::{self, SpanKind};

use crate::{api::LOOKED_UP, chromium::Browser, fake_run::FakeRun};

/// A script that counts the displayed completions. One card on the dashboard can represent several
/// identical completions.
const COMPLETIONS: &str = "[...document.querySelectorAll('.sample')]\
    .reduce((sum, card) => sum + parseInt(card.querySelector('.count')?.textContent ?? 1), 0)";

pub(crate) async fn served(folder: &Path) -> String {
    let runs = Runs::open(folder).unwrap().with_api(ModelApi::Own);
    serve(runs, &ListenOptions::default(), None)
        .await
        .unwrap()
        .0
}

/// Opens a URL in a window of a desktop's size, and waits for an element.
pub(crate) fn browser_at(url: &str, selector: &str) -> Browser {
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(url);
    browser.wait(&format!("document.querySelector('{selector}')"));
    browser
}

pub(crate) fn open_tab(browser: &mut Browser, title: &str) {
    browser.eval(&format!(
        "[...document.querySelectorAll('nav a')].find((tab) => tab.text === '{title}').click()"
    ));
    browser.wait_for_text("nav [aria-current]", title);
}

pub(crate) fn text_of(browser: &mut Browser, selector: &str) -> String {
    let text = browser.eval(&format!("document.querySelector('{selector}').innerText"));
    text.as_str().unwrap().to_owned()
}

/// Returns a script that sets the dropdown whose label starts with `label` to `value`.
pub(crate) fn choose(label: &str, value: &str) -> String {
    format!(
        "{{ const labels = [...document.querySelectorAll('label')];
            const select = labels.find((one) => one.textContent.startsWith('{label}')).querySelector('select');
            select.value = '{value}';
            select.dispatchEvent(new Event('change')); }}"
    )
}

/// Sets the text of the input with this label.
pub(crate) fn type_into(browser: &mut Browser, label: &str, text: &str) {
    browser.eval(&format!(
        "{{ const input = document.querySelector('input[aria-label=\"{label}\"]');
            input.value = '{text}';
            input.dispatchEvent(new Event('input')); }}"
    ));
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_graded_reward_is_explained_and_not_shown_as_accuracy() {
    let run = FakeRun::begin((1, 2));
    run.graded_evaluation(0, &[-9.0, -5.0]);
    run.record(1, |record| {
        record.metrics.set(Metric::UnscoredShare, 1.0);
        record.metrics.remove(Metric::RewardMean);
    });
    run.record(2, |_| {});
    run.graded_evaluation(2, &[-2.0, -4.0]);
    let folder = run.end().await;
    let mut browser = Browser::start();
    let url = served(folder.path()).await;
    let shows = |words: &str| format!("document.body?.innerText.includes('{words}')");

    browser.open(&url);
    browser.wait(&shows("Held-out reward"));
    assert_eq!(browser.eval(&shows("Held-out accuracy")), false);
    let first_reward = "REWARD_METRIC.read([...known.values()][0].steps[0]) === null";
    assert_eq!(browser.eval(first_reward), true);

    browser.eval("go({ view: 'problems' })");
    browser.wait(&shows("+4 in mean reward"));
    browser.eval("document.querySelector('.problem').click()");
    browser.wait(&shows("numeric: too <long>"));
    browser.wait(&shows("numeric/words 7"));
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn an_unscored_completion_says_so_and_feedback_is_folded() {
    let run = FakeRun::begin((1, 2));
    run.step(1);
    run.unscored(1, 0, 2);
    let folder = run.end().await;
    let url = served(folder.path()).await;
    let mut browser = Browser::start();
    browser.open(&format!("{url}/#view=completions"));
    browser.wait("document.querySelector('.not-judged')");
    let card = browser.eval("document.querySelector('.not-judged').textContent");
    let card = card.as_str().unwrap();
    assert!(card.starts_with("unscored"), "{card}");
    assert!(!card.contains("incorrect"), "{card}");
    browser.wait("document.querySelector('.group header').textContent.includes('1 unscored')");

    let is_shown = "document.querySelector('.feedback').checkVisibility()";
    assert_eq!(browser.eval(is_shown), false);
    browser.eval("document.querySelector('.sample summary').click()");
    browser.wait(is_shown);
    browser.eval(&choose("Show", "wrong"));
    browser.wait(&format!("{COMPLETIONS} === 1"));
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_run_is_watched_and_its_completions_are_sifted() {
    let run = FakeRun::begin((3, 4));
    run.evaluation(0, &[true, false, false]);
    (1..=30).for_each(|step| run.step(step));
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&url);
    browser.wait("document.querySelectorAll('.chart canvas').length > 10");
    browser.wait("document.getElementById('state').innerText.includes('step 30 of 100')");
    // New steps appear without user interaction.
    run.step(31);
    run.flush().await;
    browser.wait("document.getElementById('state').innerText.includes('step 31 of 100')");

    // Use the keyboard to focus a chart, select the second-to-last step and open its completions.
    browser.eval("document.querySelector('.chart').focus()");
    browser.press("ArrowLeft");
    browser.press("ArrowLeft");
    browser.wait("document.getElementById('at').innerText === 'step 30'");
    browser.press("Enter");
    browser.wait(&format!("{COMPLETIONS} === 12"));
    assert_eq!(
        browser.eval("document.querySelector('input[aria-label=step]').value"),
        "30"
    );
    // Model output is shown as text, never interpreted as HTML.
    assert_eq!(
        browser.eval("document.querySelectorAll('.sample pre b').length"),
        0
    );
    browser.eval(&choose("Show", "right"));
    browser.wait(&format!("{COMPLETIONS} < 12"));
    assert_eq!(
        browser.eval("document.querySelectorAll('.sample:not(.is-right)').length"),
        0
    );
    browser.eval(&choose("Colour", "logprob"));
    browser.wait("document.querySelector('.sample .token')?.title.includes('probability')");
    browser.eval("document.querySelector('nav a[href*=problems]').click()");
    browser.wait("document.querySelectorAll('tbody tr').length === 3");
    browser.eval("document.querySelector('tbody button').click()");
    browser.wait("document.querySelector('.pair .sample')");

    // The coordinator shuts down before the last step.
    let _folder = run.end().await;
    browser.wait_for_text("#remarks summary", "1 note");
    browser.eval("document.querySelector('#remarks summary').click()");
    browser.wait("document.getElementById('notes').innerText.includes('before its last step')");
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn an_episode_is_read_as_a_conversation_and_its_answers_are_coloured() {
    let run = FakeRun::begin_environment((1, 2));
    let again = [("<|user|>Sure?<|end|><|assistant|>", "yes")];
    run.episode(1, 0, &[&LOOKED_UP, &again]);
    run.episode(1, 1, &[&again]);
    run.record(1, |_| {});
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&format!("{url}/#view=completions"));
    browser.wait("document.querySelectorAll('.sample').length === 2");
    // A group has no `innerText` until the browser has found it to be on the screen.
    browser.wait("document.querySelector('.sample').innerText !== ''");
    let text = browser.eval("document.querySelector('.sample').innerText");
    for words in [
        "guesses 2",
        "the door is <i>blue</i>",
        "1 earlier message",
        "What colour is the door?",
        "calls find",
        "door: <b>blue</b>",
        "Conversation 2 of 2",
    ] {
        assert!(text.as_str().unwrap().contains(words), "{words}: {text}");
    }
    assert_eq!(
        browser.eval("document.querySelectorAll('.sample :is(b, i):not(p > b)').length"),
        0
    );
    browser.eval(&choose("Colour", "logprob"));
    browser.wait("document.querySelector('.said .token')");
    let said = "[...document.querySelectorAll('.said')].map((one) => one.textContent).join(' ')";
    let ends = "blue<|end|> yes yes";
    assert!(browser.eval(said).as_str().unwrap().ends_with(ends));
    // The search also matches tool results.
    let search = "document.querySelector('input[type=search]')";
    browser.eval(&format!(
        "{search}.value = 'DOOR:'; {search}.dispatchEvent(new Event('input'))"
    ));
    browser.wait("document.querySelectorAll('.sample').length === 1");
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn only_what_the_environment_got_as_a_tool_call_is_called_one() {
    let call =
        |name: &str| format!(r#"<tool_call>{{"name": "{name}", "arguments": {{}}}}</tool_call>"#);
    let responses = [
        (call("find"), "model, calls find"),
        (call("find") + &call("open"), "model, calls find, open"),
        (
            format!("Let me look.\n{}", call("find")),
            "model, calls find",
        ),
        (
            format!("<think>Hm.</think>{}", call("find")),
            "model, calls find",
        ),
        (r#"<tool_call>{"name": "find", "argu"#.to_owned(), "model"),
        (
            r#"<tool_call>{"name": "find", "arguments": {"a": }</tool_call>"#.to_owned(),
            "model",
        ),
        (call("find") + r#"<tool_call>{"name": "op"#, "model"),
        (format!("<think>I could write {}", call("find")), "model"),
        (format!("<think>{}</think>No.", call("find")), "model"),
    ];
    let run = FakeRun::begin_environment((1, 1));
    let turns = responses
        .iter()
        .map(|(said, _)| (LOOKED_UP[1].0, said.as_str()));
    run.episode(1, 0, &[&Vec::from_iter(turns)]);
    run.record(1, |_| {});
    let folder = run.end().await;
    let url = served(folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#view=completions"), ".answer");

    let shown = browser.eval(
        "[...document.querySelectorAll('.answer')].map((one) => [one.lastChild.textContent, one.firstChild.textContent])",
    );
    assert_eq!(shown, serde_json::json!(responses));
    // The episode is read without a scroll bar of its own.
    let episode = "document.querySelector('.episode')";
    browser.wait(&format!("{episode}.clientHeight > 480"));
    let scrolls = format!("{episode}.scrollHeight > {episode}.clientHeight");
    assert_eq!(browser.eval(&scrolls), false);
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn questions_of_several_lines_are_asked_and_earlier_ones_stay() {
    let run = FakeRun::begin((3, 4));
    run.evaluation(0, &[true, false, false]);
    run.step(1);
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&url);
    browser.wait("document.querySelector('.chart canvas')");
    // `tina serve` would provide the model's API. This mock echoes the prompt.
    browser.eval(
        "{ const others = window.fetch;
           const say = (content) => new Response(`data: ${JSON.stringify({ choices: [{ delta: { content }, finish_reason: 'stop' }] })}\\n\\n`);
           window.fetch = async (path, options) => {
             if (path === 'v1/models') return Response.json({ data: [{ id: 'best' }, { id: 'base' }, { id: 'latest' }] });
             if (path !== 'v1/chat/completions') return others(path, options);
             const { model, messages } = JSON.parse(options.body);
             return say(`${model} read ${messages[0].content}`);
           }; }",
    );
    browser.eval("document.querySelector('nav a[href*=ask]').click()");
    browser.wait("document.querySelector('textarea')?.placeholder.includes('for example:')");
    browser.eval("document.querySelector('select').dispatchEvent(new Event('focus'))");
    browser.wait("document.querySelector('select').options.length === 2");
    browser.eval("document.querySelector('select').value = 'best'");
    for (at, line) in [(1, "First"), (2, "Second")] {
        browser.eval(&format!(
            "{{ const box = document.querySelector('textarea[name=question]'); box.value = '{line}\\nTotal'; box.focus(); }}"
        ));
        browser.press("Enter");
        browser.wait(&format!(
            "document.querySelectorAll('.pair').length === {at}"
        ));
    }
    browser.wait("document.querySelectorAll('.pair pre')[3].textContent");
    let said =
        "[...document.querySelectorAll('.pair pre')].map((one) => one.textContent).join('|')";
    assert_eq!(
        browser.eval(said),
        "base read First\nTotal|best read First\nTotal|base read Second\nTotal|best read Second\nTotal"
    );
    assert_eq!(
        browser.eval("document.querySelector('textarea[name=question]').value"),
        ""
    );
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn two_thousand_steps_are_quick_and_light() {
    let run = FakeRun::begin((8, 8));
    for step in 1..=2000 {
        if step % 10 == 1 {
            run.evaluation(step - 1, &[true; 20]);
        }
        run.step(step);
    }
    let folder = run.end().await;
    let url = served(folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    let painted = "performance.getEntriesByName('first-contentful-paint')[0]?.startTime";
    browser.open(&url);
    browser.wait("document.querySelectorAll('.chart canvas').length > 10");
    let drawn = browser.busy();
    browser.wait(painted);
    let (paint, memory) = (browser.eval(painted).as_f64().unwrap(), browser.memory());
    // Hundreds of evaluations still leave each cell of an example's strip visible.
    browser.eval("document.querySelector('nav a[href*=problems]').click()");
    browser.wait("document.querySelector('.strip i')?.clientWidth >= 3");

    let begun = Instant::now();
    let page = save(folder.path()).unwrap();
    let (saving, size) = (begun.elapsed(), page.len() as f64 / 1e6);
    let file = folder.path().join("report.html");
    fs::write(&file, page).unwrap();
    browser.open(&format!("file://{}", file.display()));
    browser.wait("document.querySelectorAll('.chart canvas').length > 10");
    browser.eval("document.querySelector('nav a[href*=completions]').click()");
    browser.wait(&format!("{COMPLETIONS} === 64"));
    // Identical completions are displayed as one card.
    browser.wait("document.querySelectorAll('.sample').length < 64");
    println!(
        "first paint {paint:.0} ms, {drawn:.0} ms of work until all curves are drawn, {memory} MB; saved in {saving:.1?}, {size:.1} MB"
    );
    // Use the smaller of the time to first paint and the page's CPU time, because other processes
    // on a busy machine can delay the paint but don't affect the CPU time.
    assert!(paint.min(drawn) < 1000.0 && memory < 100 && size < 10.0);
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn an_evaluation_holds_until_the_next_and_opens_its_own_completions() {
    let run = FakeRun::begin((2, 2));
    run.evaluation(0, &[false, false]);
    (1..=7).for_each(|step| run.step(step));
    run.evaluation(7, &[true, false]);
    (8..=12).for_each(|step| run.step(step));
    run.evaluation(12, &[true, true]);
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&url);
    browser.wait("document.querySelectorAll('.chart canvas').length > 5");
    browser.eval("document.querySelector('.chart').focus()");
    // Move from step 12 to step 10 in the reward chart.
    for _ in 0..3 {
        browser.press("ArrowLeft");
    }
    browser.wait("document.getElementById('at').innerText === 'step 10'");
    let accuracy = "document.querySelector('.chart[aria-label=\"Held-out accuracy\"]')";
    assert_eq!(
        browser.eval(&format!("{accuracy}.querySelector('output').value")),
        "50"
    );
    browser.eval(&format!("{accuracy}.focus()"));
    browser.press("Enter");
    browser.wait("location.hash.includes('round=eval+7')");
    browser.wait("document.querySelectorAll('.sample').length === 2");
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn what_is_selected_in_a_log_stays_so_while_the_log_grows() {
    let run = FakeRun::begin((2, 2));
    run.step(1);
    run.flush().await;
    let log = run.folder.path().join("logs/coordinator.log");
    fs::write(&log, "first line\nsecond line\n").unwrap();
    let url = served(run.folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&format!("{url}/#view=logs"));
    browser.wait("document.querySelector('pre')?.innerText.includes('second')");
    browser.eval(
        "getSelection().selectAllChildren(document.querySelector('pre').firstChild.parentNode)",
    );
    browser.eval("document.querySelector('select').focus()");
    fs::write(&log, "first line\nsecond line\nthird line\n").unwrap();
    browser.wait("document.querySelector('pre').innerText.includes('third')");
    let selected = browser.eval("getSelection().toString()");
    assert!(
        selected
            .as_str()
            .unwrap()
            .starts_with("first line\nsecond line"),
        "{selected}"
    );
    assert_eq!(browser.eval("document.activeElement.tagName"), "SELECT");
    assert_eq!(
        browser.eval("document.querySelector('pre').innerText"),
        "first line\nsecond line\nthird line\n"
    );
    type_into(&mut browser, "search lines", "IR");
    browser.wait("document.querySelector('pre').innerText === 'first line\\nthird line\\n'");
    assert_eq!(browser.thrown, Vec::<String>::new());
}

/// Opens every dashboard view at desktop and phone sizes, for the run whose folder is in the
/// environment variable `TINA_PICTURED`. Screenshots for the README and docs are written to the
/// folder in `TINA_PICTURES`.
#[ignore = "needs Chromium, and a run in TINA_PICTURED"]
#[tokio::test(flavor = "multi_thread")]
async fn a_real_run_is_shown_on_a_desk_and_on_a_phone() {
    let folder = std::env::var("TINA_PICTURED").expect("TINA_PICTURED names a run's folder");
    let out = std::env::var_os("TINA_PICTURES").map(PathBuf::from);
    let url = served(Path::new(&folder)).await;
    let mut browser = Browser::start();
    let views = [
        ("curves", "", ".chart canvas"),
        // An early step is used, because its completions still differ from each other.
        ("completions", "&round=train+2", ".sample"),
        ("timeline", "", ".span"),
        ("prompts", "", ".problem"),
        ("problems", "", "tbody tr"),
        ("config", "", "td"),
        ("logs", "", "pre"),
    ];
    for (view, more, ready) in views {
        for (width, height, dark) in [(390, 844, true), (1200, 800, false)] {
            browser.look(width, height, dark);
            browser.open(&format!("{url}/#view={view}{more}"));
            browser.wait(&format!("document.querySelector('{ready}')"));
            let fits = browser.eval("document.documentElement.scrollWidth <= innerWidth");
            assert_eq!(fits, true, "{view} is wider than {width}");
            if view == "completions" {
                browser.eval(&choose("Colour", "logprob"));
                browser.wait("document.querySelector('.token')");
            }
            if let (Some(out), 1200, "curves" | "completions" | "timeline") = (&out, width, view) {
                browser.screenshot(&out.join(format!("{view}.webp")));
            }
        }
    }
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn the_timeline_has_a_lane_for_each_worker() {
    let run = FakeRun::begin((3, 4));
    let span = |kind: SpanKind, worker_id: &str, start, end| v1::TimelineSpan {
        kind: kind.into(),
        worker_id: worker_id.to_owned(),
        start,
        end,
    };
    for step in 1..=2 {
        run.record(step, |record| {
            record.phases = Some(v1::PhaseTimes::default());
            record.timeline = Some(v1::Timeline {
                start_seconds: 0.0,
                duration_seconds: 4.0 * step as f64,
                spans: vec![
                    span(SpanKind::Sample, "<b>fast</b>", 0.0, 2.0),
                    span(SpanKind::Duplicate, "worker-1", 1.0, 2.0),
                    span(SpanKind::Load, "worker-1", 0.0, 1.0),
                    span(SpanKind::Sync, "", 0.0, 0.5),
                    span(SpanKind::Publish, "", 3.5, 4.0),
                    span(SpanKind::Train, "", 2.0, 4.0),
                ],
            });
        });
    }
    run.flush().await;
    let url = served(run.folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&format!("{url}/#view=timeline"));
    let training = "document.querySelector('.span[data-kind=train]')?.style.width";
    browser.wait(&format!("{training} === '25%'"));
    let names = "[...document.querySelectorAll('.lane')].map((lane) => lane.previousSibling.textContent).join()";
    assert_eq!(
        browser.eval(names),
        "adapter transfer,worker <b>fast</b>,worker-1,scoring,learner"
    );
    let colours = "new Set([...document.querySelectorAll('.swatch')].map((one) => getComputedStyle(one).background)).size";
    assert_eq!(browser.eval(colours), 6);
    browser.eval("document.querySelector('button[aria-label=earlier]').click()");
    browser.wait(&format!("{training} === '50%'"));
    assert_eq!(browser.thrown, Vec::<String>::new());
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn settings_are_compared_by_their_mean_and_range_over_seeds() {
    let folder = tempfile::tempdir().unwrap();
    for (rank, seed) in [4_u32, 8, 16]
        .into_iter()
        .flat_map(|rank| [(rank, 1_u32), (rank, 2)])
    {
        let run = FakeRun::begin((3, 4));
        for step in 1..=10 {
            run.record(step, |record| {
                record.rewards = vec![v1::RewardRecord::default()];
                record
                    .metrics
                    .set(Metric::RewardMean, f64::from(rank + seed));
            });
        }
        run.evaluation(10, &[true, seed == 2]);
        let run = run.end().await;
        let file = run.path().join("config.toml");
        let mut config = RunConfig::from_toml(&fs::read_to_string(&file).unwrap()).unwrap();
        (config.lora.rank, config.run.seed) = (rank, seed.into());
        config.data.system_prompt = Some(format!("<b>{rank}</b>"));
        fs::write(file, config.to_toml()).unwrap();
        fs::rename(run.path(), folder.path().join(format!("{rank}-{seed}"))).unwrap();
    }
    let url = served(folder.path()).await;
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&format!("{url}/#view=compare"));
    browser.wait("document.querySelectorAll('#settings tr').length === 4");
    let table = browser.eval("document.getElementById('settings').innerText");
    for words in [
        "lora.rank",
        "<b>16</b>",
        "16-1 and 1 more",
        "75 % (50 % to 100 %)",
    ] {
        assert!(table.as_str().unwrap().contains(words), "{words}: {table}");
    }
    let list = browser.eval("document.querySelector('#runs table').textContent");
    assert!(
        list.as_str().unwrap().contains("lora.rank=8 run.seed=2"),
        "{list}"
    );

    // Each setting has its mean, its lowest and its highest reward.
    let rewards = "document.querySelector('.chart').chart.plot?.data.slice(1).map((values) => values[0]).join()";
    browser.wait(&format!("{rewards} === '17.5,17,18,5.5,5,6,9.5,9,10'"));
    browser.eval("document.querySelector('#settings input').click()");
    browser.wait(&format!("{rewards} === '5.5,5,6,9.5,9,10'"));
    browser.eval("document.querySelector('#settings td button').click()");
    browser.wait(
        "document.querySelectorAll('#state b').length === 2 && document.getElementById('workers')",
    );
    assert_eq!(browser.thrown, Vec::<String>::new());
}
