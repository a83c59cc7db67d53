//! Corrects and improves the tiny model in the dashboard. `.ci/nightly` runs these tests.

use std::fs;

use serde_json::{Value, json};
use tina_base::Role;
use tina_net::auth::role_token;

use super::{OTHER, links, train, trained, write_corrections};
use crate::fixtures::{Bench, Server, chromium::Browser, tina};

const QUESTION: &str = "document.querySelector('textarea[name=question]')";
const CORRECTION: &str = "document.querySelector('.feedback textarea')";
const STATUS: &str = ".feedback [role=status]";

fn chat(server: &Server) -> Browser {
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&format!("http://{}/#view=ask&run=run", server.address));
    browser
}

fn send(browser: &mut Browser, question: &str) {
    browser.wait(&format!(
        "{QUESTION} && document.querySelector('select').value"
    ));
    browser.fill(QUESTION, question);
    browser.press("Enter");
    browser.wait("document.querySelector('.feedback')");
}

fn button(title: &str) -> String {
    format!(
        "[...document.querySelectorAll('button')].find((one) => one.innerText === '{title}' && !one.disabled)"
    )
}

fn press(browser: &mut Browser, title: &str) {
    browser.wait(&button(title));
    browser.eval(&format!("{}.click()", button(title)));
}

fn last_correction(bench: &Bench) -> Value {
    let text = fs::read_to_string(bench.path("runs/run/corrections.jsonl")).unwrap();
    serde_json::from_str(text.lines().last().unwrap()).unwrap()
}

#[test]
#[ignore = "needs Chromium"]
fn what_is_typed_is_saved_after_a_chat_with_another_run_and_a_restart() {
    let bench = trained();
    bench.copy("runs/run", "runs/other");
    let server = Server::start(&bench, &["show", "runs"]);
    let mut browser = chat(&server);
    send(&mut browser, "say 1");
    browser.eval("go({ runs: ['other'] })");
    browser.wait("!document.querySelector('.feedback')");
    send(&mut browser, "say 2");
    browser.eval("go({ runs: ['run'] })");
    browser.wait_for_text(".asked", "say 1");

    press(&mut browser, "Incorrect");
    browser.wait_for_text(STATUS, "saved the model's answer as incorrect");
    let rating = json!({"question": "say 1", "rated": "a", "reward": 0.0});
    assert_eq!(last_correction(&bench), rating);

    let address = server.address.clone();
    drop(server);
    let mut again = tina();
    again.current_dir(bench.path("."));
    again.args(["show", "runs", "--listen", &address]);
    let server = Server::spawn(again);
    assert_eq!(server.address, address);
    browser.wait_for_text("#improve b", "1 correction");
    browser.eval("document.querySelector('#improve summary').click()");

    // Each answer replaces the one before, so the open list changes although its length doesn't.
    for title in ["Correct", "Incorrect", "Save"] {
        let answer = format!("typed before {title}");
        browser.fill(CORRECTION, &answer);
        press(&mut browser, title);
        browser.wait_for_text("#improve table", &answer);
        assert_eq!(
            last_correction(&bench),
            json!({"question": "say 1", "answer": answer})
        );
    }
    assert!(!bench.path("runs/other/corrections.jsonl").exists());
    browser.assert_nothing_thrown();
}

#[test]
#[ignore = "needs Chromium"]
fn a_double_click_undoes_one_improvement_and_its_result_outlasts_a_reload() {
    let bench = trained();
    let server = Server::start(&bench, &["serve", "runs/run"]);
    let mut browser = chat(&server);
    for (answer, name) in [("b", "improved-1"), ("c", "improved-2")] {
        write_corrections(&bench, &[json!({"question": OTHER, "answer": answer})]);
        press(&mut browser, "Improve");
        browser.wait_for_text("#improve p", &format!("{name} is now `best`"));
    }

    let mut browser = chat(&server);
    browser.wait_for_text("#improve p", "improved-2 is now `best`");
    browser.wait(&button("Undo improved-2"));
    let place = "((box) => [box.left + 9, box.top + 9])(document.querySelectorAll('#improve button')[1].getBoundingClientRect())";
    browser.click_at(place, 1);
    // The second click comes at the worst time, when the button is ready again.
    browser.wait(&button("Undo improved-1"));
    browser.click_at(place, 2);
    assert_eq!(
        browser.eval(&format!("Boolean({})", button("Undo improved-1"))),
        true
    );
    assert_eq!(links(&bench), ["improved-1", "improved-1"]);
    browser.assert_nothing_thrown();
}

#[test]
#[ignore = "needs Chromium"]
fn a_response_that_only_the_verifier_accepts_is_trained_away() {
    let bench = train(Bench::new(), &["--set", "reward=[{kind='accuracy'}]"]);
    let server = Server::start(&bench, &["serve", "runs/run"]);
    let mut browser = chat(&server);
    send(&mut browser, "say 50");
    browser.fill(CORRECTION, "a.");
    press(&mut browser, "Save");
    press(&mut browser, "Improve");

    browser.wait_for_text("#improve p", "(0 before)");
    browser.wait_for_text("#improve td .wrong", "✗ a");
    browser.assert_nothing_thrown();
}

#[test]
#[ignore = "needs Chromium"]
fn another_token_can_always_be_entered() {
    const SECRET: &str = "the-secret-of-this-server";
    let bench = trained();
    fs::write(bench.path("token"), SECRET).unwrap();
    let server = Server::start(&bench, &["serve", "runs/run", "--token-file", "token"]);
    let is_asked = "document.getElementById('token')?.checkVisibility()";
    let sign_in = |browser: &mut Browser, token: &str| {
        browser.wait(is_asked);
        browser.fill("document.querySelector('#token input')", token);
        browser.press("Enter");
    };

    let mut browser = chat(&server);
    let reader = role_token(SECRET, Role::Reader);
    sign_in(&mut browser, &format!("“{reader}”"));
    browser.wait_for_text("#token", "curly quotes");
    sign_in(&mut browser, &role_token(SECRET, Role::Worker));
    browser.wait("connection.error?.status === 403");
    browser.eval("window.isOld = true; location.reload()");
    browser.wait("!window.isOld && document.querySelector('#trouble p')");
    sign_in(&mut browser, &reader);

    send(&mut browser, "say 1");
    browser.fill(CORRECTION, "b");
    press(&mut browser, "Save");
    browser.wait_for_text(STATUS, "not saved");
    sign_in(&mut browser, &role_token(SECRET, Role::Operator));
    press(&mut browser, "Save");
    browser.wait_for_text(STATUS, "saved your answer");

    press(&mut browser, "Use another token");
    sign_in(&mut browser, &reader);
    browser.wait("document.querySelector('#improve summary')");
    browser.eval("document.querySelector('#improve summary').click()");
    browser.wait(is_asked);
    assert_eq!(
        browser.eval("document.querySelector('#improve table')"),
        Value::Null
    );

    press(&mut browser, "Sign out");
    browser.wait(&format!(
        "{is_asked} && !document.querySelector('.feedback')"
    ));
    assert_eq!(browser.eval("sessionStorage.length"), 0);
    browser.assert_nothing_thrown();
}
