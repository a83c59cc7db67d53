//! Uses the dashboard in a browser to teach a classifier of support messages a fifth class
//! (department). The messages are synthetic.

use std::{fs, process::Command, time::Duration};

use serde_json::json;

use super::ask;
use crate::fixtures::{Bench, Server, chromium::Browser};

const THINGS: [&str; 8] = [
    "lamp", "router", "kettle", "camera", "monitor", "speaker", "heater", "scanner",
];
const KNOWN: [(&str, [&str; 8]); 4] = [
    (
        "Billing",
        [
            "I was charged twice for the @.",
            "The invoice for my @ has the wrong amount.",
            "Why did my card get debited again for the @?",
            "Please send a receipt for the @.",
            "The tax on the bill for my @ looks too high.",
            "My payment for the @ was declined.",
            "Can I pay the @ in instalments?",
            "There is a fee on the @ that I don't understand.",
        ],
    ),
    (
        "Sales",
        [
            "Is there a discount if we buy fifty of the @?",
            "Could you send a quote for the @?",
            "Which @ would you recommend for an office?",
            "Do you sell the @ in other colours?",
            "When does the new @ go on sale?",
            "We would like to resell your @.",
            "Is the larger @ worth its price?",
            "Do schools get a better price for the @?",
        ],
    ),
    (
        "Shipping",
        [
            "My @ hasn't arrived yet.",
            "Where is the parcel with my @?",
            "The tracking number of the @ shows nothing.",
            "Can the @ be delivered on Saturday?",
            "The courier left my @ in the rain.",
            "Please send the @ to another address.",
            "The @ is stuck at customs.",
            "How long does delivery of the @ take?",
        ],
    ),
    (
        "Technical support",
        [
            "The @ won't turn on.",
            "My @ shows error 12.",
            "How do I reset the @?",
            "The app can't find my @.",
            "The @ keeps losing its connection.",
            "The update of the @ fails halfway.",
            "My @ makes a buzzing noise.",
            "The @ switches itself off after a minute.",
        ],
    ),
];
const FIFTH: &str = "Careers";
const CORRECTED: [&str; 12] = [
    "I would like to apply for a job with you.",
    "Do you have any vacancies in the warehouse?",
    "Where can I send my CV?",
    "Are you hiring engineers?",
    "I had an interview last week and heard nothing since.",
    "Do you offer internships for students?",
    "What is the salary of the open position?",
    "Can I work for you part time?",
    "Has my application been read?",
    "I am looking for an apprenticeship.",
    "Is the advertised role remote?",
    "Who is the recruiter for the design team?",
];
const UNSEEN: [&str; 8] = [
    "Is there a job for an accountant?",
    "Please find my resume attached.",
    "I want to join your team as a driver.",
    "When will you decide about my job application?",
    "Do you take interns in the summer?",
    "Are there open positions in Leeds?",
    "Could we move my interview to Friday?",
    "I'd love to work at your company.",
];

/// Trains the classifier on the four original departments, using all CPU cores.
fn train(bench: &Bench, seed: u32) {
    let mut table = "message,department\n".to_owned();
    for (department, messages) in KNOWN {
        for (message, thing) in messages
            .iter()
            .flat_map(|message| THINGS.map(|thing| (message, thing)))
        {
            table += &format!("{},{department}\n", message.replace('@', thing));
        }
    }
    fs::write(bench.path("support.csv"), table).unwrap();
    let seed = format!("run.seed={seed}");
    for arguments in [
        &["init", "support.csv"][..],
        &[
            "up",
            "support.toml",
            "--set",
            &seed,
            "--set",
            "cluster.listen='127.0.0.1:0'",
        ],
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tina"));
        let ended = command
            .current_dir(bench.path("."))
            .args(arguments)
            .output()
            .unwrap();
        assert!(ended.status.success(), "{ended:?}");
    }
}

/// The environment variable `TINA_SEED` sets the seed of the training run.
#[test]
#[ignore = "needs Chromium and minutes of two cores, in `.ci/nightly`"]
fn twelve_corrections_and_a_click_teach_a_new_department() {
    let bench = Bench::new();
    train(
        &bench,
        std::env::var("TINA_SEED").map_or(1, |seed| seed.parse().unwrap()),
    );
    let server = Server::start(&bench, &["show", "runs"]);
    let known = || {
        UNSEEN
            .iter()
            .filter(|message| ask(&server, "/runs/support/v1", message).1 == FIFTH)
            .count()
    };
    assert_eq!(known(), 0);

    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(&format!("http://{}/#view=ask", server.address));
    for (done, message) in CORRECTED.iter().enumerate() {
        let mut enter = |field: &str, text: &str| {
            browser.wait(field);
            browser.eval(&format!("{field}.focus()"));
            browser.call("Input.insertText", json!({"text": text}));
            browser.press("Enter");
        };
        enter("document.querySelector('textarea[name=question]')", message);
        enter(
            &format!("document.querySelectorAll('.feedback textarea')[{done}]"),
            FIFTH,
        );
        browser.wait(&format!(
            "document.querySelector('#improve b').innerText.startsWith('{} ')",
            done + 1
        ));
    }
    browser.eval("document.querySelector('#improve button').click()");
    browser.wait_for(
        "document.querySelector('#improve .state').innerText.startsWith('round 1 ')",
        Duration::from_secs(900),
    );
    browser.wait_for(
        "document.querySelector('#improve p')",
        Duration::from_secs(900),
    );
    let message = browser.eval("document.querySelector('#improve p').innerText");
    println!("{message}; {} of {} unseen messages", known(), UNSEEN.len());
    assert!(
        message
            .as_str()
            .unwrap()
            .contains("is now `best` and `latest`: 12 of 12"),
        "{message}"
    );
    assert_eq!(
        browser.eval("document.querySelectorAll('#improve td .right').length"),
        12
    );
    assert!(known() >= 7);

    browser.eval("document.querySelector('#improve summary').click()");
    browser.wait("document.querySelectorAll('#improve details button').length == 12");
    browser.eval("document.querySelector('#improve details button').click()");
    browser.wait("document.querySelectorAll('#improve details button').length == 11");
    browser.wait("document.querySelector('#improve b').innerText == '11 corrections'");
    assert_eq!(browser.thrown, Vec::<String>::new());
}
