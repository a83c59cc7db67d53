//! Tests in a real browser that long notes, logs and answers stay complete, and leave room for the rest.
//! `.ci/nightly` runs these tests.

use std::{fs, io::Write as _};

use tina_dashboard::{ModelApi, Runs};
use tina_run::{folder::CORRECTIONS_FILE, messages::record_warning};

use crate::{
    browser::{browser_at, open_tab, served, text_of},
    fake_run::FakeRun,
    live_server::LiveServer,
};

const QUESTION: &str = "document.querySelector('textarea[name=question]')";

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn all_warnings_are_shown_with_their_lines_and_fill_no_window() {
    let run = FakeRun::begin((1, 1));
    run.step(1);
    let folder = run.end().await;
    let warning = |number| format!("{number} failed:\n  File \"r.py\"\nKeyError");
    (0..12).for_each(|number| record_warning(folder.path(), &warning(number)));
    let mut browser = browser_at(&served(folder.path()).await, ".chart canvas");
    browser.look(1280, 800, false);

    let notes = text_of(&mut browser, "#notes");
    for number in 0..12 {
        assert!(
            notes.contains(&format!("Warning {}", warning(number))),
            "{notes}"
        );
    }
    let height = "document.getElementById('remarks').offsetHeight";
    browser.wait(&format!("{height} < 200"));
    open_tab(&mut browser, "Completions");
    browser.wait(&format!("{height} < 40"));
    browser.eval("document.querySelector('#remarks summary').click()");
    open_tab(&mut browser, "Config");
    browser.wait(&format!("{height} > 100"));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_log_of_equal_lines_is_followed_until_the_user_scrolls_back() {
    let run = FakeRun::begin((1, 1));
    run.flush().await;
    let mut log = fs::File::create(run.folder.path().join("logs/coordinator.log")).unwrap();
    let mut add = |lines| {
        log.write_all("the same line\n".repeat(lines).as_bytes())
            .unwrap()
    };
    let pane = "document.querySelector('.log')";
    let has_lines = |lines| format!("{pane}.textContent.split('the same').length === {lines} + 1");
    let is_at_end = format!(
        "{pane}.scrollTop > 0 && {pane}.scrollHeight - {pane}.scrollTop - {pane}.clientHeight < 2 \
         && {pane}.getBoundingClientRect().bottom <= innerHeight"
    );

    add(464);
    let url = served(run.folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#view=logs"), ".log");
    browser.wait(&format!("{} && {is_at_end}", has_lines(464)));
    add(576);
    browser.wait(&format!("{} && {is_at_end}", has_lines(1040)));

    browser.eval(&format!(
        "new Promise((done) => {{ {pane}.addEventListener('scroll', () => done()); {pane}.scrollTop = 0; }})"
    ));
    add(1);
    browser.wait(&has_lines(1041));
    assert_eq!(browser.eval(&format!("{pane}.scrollTop")), 0);
    add(50_000);
    browser.wait(&format!(
        "{pane}.textContent.includes('bytes are left out here')"
    ));
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn long_answers_leave_the_input_in_sight_and_an_environment_offers_no_improvement() {
    let run = FakeRun::begin_environment((1, 1));
    run.record(1, |_| {});
    let folder = run.end().await;
    let correction = r#"{"question": "q", "answer": "a"}"#;
    fs::write(folder.path().join(CORRECTIONS_FILE), correction).unwrap();
    let runs = Runs::open(folder.path()).unwrap();
    let server = LiveServer::start(runs.with_api(ModelApi::Own)).await;
    let mut browser = browser_at(&format!("{}/#view=ask", server.url), "select option");
    browser.look(1280, 500, false);

    for _ in 0..2 {
        browser.fill(QUESTION, &"line\n".repeat(99));
        browser.press("Enter");
        browser.wait("!document.querySelector('[aria-busy]')");
        let is_in_sight = format!("{QUESTION}.getBoundingClientRect().bottom <= innerHeight");
        assert_eq!(browser.eval(&is_in_sight), true);
    }

    assert_eq!(
        browser.eval("document.querySelectorAll('.feedback').length"),
        0
    );
    assert_eq!(
        browser.eval("document.querySelector('#improve button').disabled"),
        true
    );
    assert!(text_of(&mut browser, "#improve").contains("environment can't be improved"));
    browser.assert_nothing_thrown();
}
