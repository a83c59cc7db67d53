//! Tests in a real browser that the dashboard keeps what the user has typed and opened.
//! `.ci/nightly` runs these tests.

use std::sync::Arc;

use serde_json::json;
use tina_base::RoundId;
use tina_dashboard::{ModelApi, Runs};
use tina_run::journal::JournalWrite;

use crate::{
    browser::{browser_at, open_tab, served, text_of},
    chromium::Browser,
    fake_run::FakeRun,
    live_server::LiveServer,
};

const STEP: &str = "document.querySelector('input[aria-label=step]').value";
const QUESTION: &str = "document.querySelector('textarea[name=question]')";
const ANSWERS: &str = "[...document.querySelectorAll('.pair pre')].map((one) => one.textContent)";

async fn run_of_one_step() -> FakeRun {
    let run = FakeRun::begin((2, 2));
    run.evaluation(0, &[true, false]);
    run.step(1);
    run.flush().await;
    run
}

/// Adds a step with an evaluation, and waits until the dashboard knows it.
async fn advance(run: &FakeRun, browser: &mut Browser, step: u64) {
    run.step(step);
    run.evaluation(step, &[true, true]);
    run.flush().await;
    browser.wait(&format!(
        "[...known.values()][0].evals.at(-1).step === {step}"
    ));
}

/// Types into whatever has the focus, as a keyboard does.
fn type_text(browser: &mut Browser, text: &str) {
    browser.call("Input.insertText", json!({"text": text}));
}

fn focus(browser: &mut Browser, selector: &str) {
    browser.eval(&format!("document.querySelector('{selector}').focus()"));
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn typing_goes_on_while_steps_arrive() {
    let run = run_of_one_step().await;
    let mut browser = browser_at(&served(run.folder.path()).await, ".chart canvas");
    let views = [
        ("Completions", "#view [type=search]", ".groups"),
        ("Completions", "#view [aria-label=step]", ".groups"),
        ("Examples", "#view [type=search]", "tbody tr"),
        ("Training prompts", "#view [type=search]", ".trends button"),
        ("Logs", "#view [type=search]", "pre"),
    ];
    for (step, (tab, input, ready)) in (2..).zip(views) {
        open_tab(&mut browser, tab);
        browser.wait(&format!("document.querySelector('{ready}')"));
        focus(&mut browser, input);
        browser.eval("document.activeElement.select()");
        type_text(&mut browser, "7");
        advance(&run, &mut browser, step).await;
        type_text(&mut browser, "8");
        assert_eq!(
            browser.eval("document.activeElement.value"),
            "78",
            "{input} of {tab}"
        );
        browser.eval("document.activeElement.blur()");
    }

    open_tab(&mut browser, "Examples");
    assert_eq!(
        browser.eval("document.querySelector('[type=search]').value"),
        "78"
    );
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn completions_follow_the_run_until_the_user_opens_something() {
    let run = run_of_one_step().await;
    let url = served(run.folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#view=completions"), ".sample");
    advance(&run, &mut browser, 2).await;
    browser.wait(&format!(
        "{STEP} === '2' && !document.querySelector('[inert]')"
    ));

    browser.eval("document.querySelector('.group header button').click()");
    run.record(3, |record| record.phases = Some(Default::default()));
    run.flush().await;
    browser.wait_for_text("#state", "step 3 of");
    assert_eq!(browser.eval(STEP), "2");
    assert_eq!(
        browser.eval("document.querySelector('.prompt').hidden"),
        false
    );

    browser.eval("go({ round: 'eval 2' })");
    browser.wait_for_text(".group header", "1 of 1 correct");
    open_tab(&mut browser, "Timeline");
    open_tab(&mut browser, "Completions");
    assert_eq!(browser.eval("place().round"), "eval 2");

    // The step that is being sampled is the last, until the next one begins.
    let later = "document.querySelector('[aria-label=later]')";
    browser.eval("go({ round: 'train 4' })");
    browser.wait_for_text(".groups", "No completions yet");
    assert_eq!(browser.eval(&format!("{later}.disabled")), true);
    advance(&run, &mut browser, 4).await;
    browser.wait(&format!(
        "document.querySelector('.sample') && !{later}.disabled"
    ));
    assert_eq!(browser.eval(STEP), "4");
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_correction_is_typed_while_its_group_and_its_example_change() {
    let run = run_of_one_step().await;
    let url = served(run.folder.path()).await;
    let mut browser = browser_at(&format!("{url}/#view=completions"), ".sample");
    let begin = |browser: &mut Browser| {
        browser.eval("document.querySelector('.give-feedback summary').click()");
        browser.wait("openedFeedback.values().some((form) => form.isConnected)");
        focus(browser, ".feedback textarea");
        type_text(browser, "fi");
    };
    let finish = |browser: &mut Browser| {
        type_text(browser, "ve");
        assert_eq!(browser.eval("document.activeElement.value"), "five");
    };

    run.prompts(RoundId::train(2), 1);
    let sample = |index| {
        run.write(JournalWrite::Completion(Arc::new(run.scored(
            RoundId::train(2),
            0,
            index,
            false,
        ))))
    };
    sample(1);
    run.flush().await;
    browser.eval("go({ round: 'train 2' })");
    browser.wait("document.querySelectorAll('.sample').length === 1");
    begin(&mut browser);
    sample(0);
    run.flush().await;
    browser.wait("document.querySelectorAll('.sample').length === 2");
    finish(&mut browser);

    open_tab(&mut browser, "Examples");
    browser.wait("document.querySelector('.problem')");
    browser.eval("document.querySelector('.problem').click()");
    browser.wait("document.querySelector('.sample')");
    begin(&mut browser);
    run.evaluation(1, &[true, true]);
    run.flush().await;
    browser.wait_for_text("thead", "after step 0, 1");
    finish(&mut browser);
    browser.assert_nothing_thrown();
}

/// Opens the chat of `tina serve RUN@20`.
async fn chat(run: &FakeRun) -> (LiveServer, Browser) {
    let runs = Runs::open(run.folder.path()).unwrap();
    let runs = runs
        .with_api(ModelApi::Own)
        .with_adapter("20".parse().unwrap());
    let server = LiveServer::start(runs).await;
    let browser = browser_at(&format!("{}/#view=ask", server.url), "select option");
    (server, browser)
}

/// Replaces the text of the input box, sends it, and waits for both answers.
fn send(browser: &mut Browser, prompt: &str) {
    browser.eval(&format!("{QUESTION}.focus(); {QUESTION}.select()"));
    type_text(browser, prompt);
    browser.press("Enter");
    browser.wait("!document.querySelector('[aria-busy]')");
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn the_served_adapter_answers_unless_the_address_has_another() {
    let run = run_of_one_step().await;
    let (_server, mut browser) = chat(&run).await;
    send(&mut browser, "hi");
    assert_eq!(browser.eval(ANSWERS), json!(["base read hi", "20 read hi"]));

    let select = "document.querySelector('select')";
    browser.eval(&format!("{select}.dispatchEvent(new Event('focus'))"));
    browser.wait(&format!(
        "[...{select}.options].map((one) => one.value).join() === '20,best,step-1'"
    ));
    browser.eval(&format!(
        "{select}.value = 'step-1'; {select}.dispatchEvent(new Event('change'))"
    ));
    let link = browser.eval("location.href");
    browser.open(link.as_str().unwrap());
    browser.wait(&format!("{select}?.value"));
    send(&mut browser, "hi");
    assert_eq!(
        browser.eval(ANSWERS),
        json!(["base read hi", "step-1 read hi"])
    );
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn a_conversation_and_a_draft_outlast_another_view() {
    let run = run_of_one_step().await;
    let (_server, mut browser) = chat(&run).await;
    send(&mut browser, "hi");
    type_text(&mut browser, "and then");
    open_tab(&mut browser, "Curves");
    browser.wait("document.querySelector('.chart canvas')");
    advance(&run, &mut browser, 2).await;

    open_tab(&mut browser, "Chat");
    assert_eq!(browser.eval(ANSWERS), json!(["base read hi", "20 read hi"]));
    assert_eq!(browser.eval(&format!("{QUESTION}.value")), "and then");
    open_tab(&mut browser, "Curves");
    browser.wait("document.querySelector('.chart').chart.plot?.data[0].length === 2");
    browser.assert_nothing_thrown();
}

#[ignore = "needs Chromium"]
#[tokio::test(flavor = "multi_thread")]
async fn an_error_is_no_answer_and_gives_the_prompt_back() {
    let run = run_of_one_step().await;
    let (mut server, mut browser) = chat(&run).await;
    let last = ".pair:last-child .sample:last-child";
    send(&mut browser, "think");
    assert_eq!(
        text_of(&mut browser, &format!("{last} .reasoning")),
        "Let me see"
    );
    assert!(text_of(&mut browser, last).contains("Cut off at the token limit"));
    assert_eq!(browser.eval(&format!("{QUESTION}.value")), "");

    for (prompt, answer, error) in [
        ("too long", "", "the prompt exceeds the context"),
        (
            "crash",
            "20 read crash",
            "The connection ended before the answer did.",
        ),
        ("anybody?", "", "The server can't be reached."),
    ] {
        if prompt == "anybody?" {
            server.kill();
            browser.wait_for_text("#trouble", "can't be reached");
        }
        send(&mut browser, prompt);
        assert_eq!(text_of(&mut browser, &format!("{last} pre")), answer);
        assert_eq!(
            text_of(&mut browser, &format!("{last} .error")),
            format!("Error: {error}")
        );
        assert_eq!(browser.eval(&format!("{QUESTION}.value")), prompt);
    }

    server.restart().await;
    browser.press("Enter");
    browser.wait_for_text(last, "20 read anybody?");
    browser.assert_nothing_thrown();
}
