//! Opens the dashboard of real runs in a browser. `numbers` compares it with the commands' JSON.
//! `.ci/nightly` runs these tests.

mod numbers;

use std::{
    fs,
    net::TcpListener,
    thread,
    time::{Duration, Instant},
};

use crate::fixtures::{Bench, ENDLESS, PATIENCE, Server, chromium::Browser, tina};

fn browser_at(url: &str) -> Browser {
    let mut browser = Browser::start();
    browser.look(1280, 900, false);
    browser.open(url);
    browser
}

fn free_port() -> u16 {
    let free = TcpListener::bind("127.0.0.1:0").unwrap();
    free.local_addr().unwrap().port()
}

#[test]
#[ignore = "needs Chromium"]
fn the_printed_url_opens_a_resumed_run_whose_worker_has_not_changed() {
    let bench = Bench::new();
    let name = "sft+grpo";
    bench.up(name, &["--set", "run.steps=2"]).finish().summary();
    let port = format!("cluster.dashboard_port={}", free_port());
    let mut command = tina();
    let out = bench.path("up.out");
    command
        .current_dir(bench.path("."))
        .args(["up", "run.toml", "--resume", "--set", &port])
        .args(["--set", &format!("run.name={name}")])
        .args(ENDLESS)
        .stdout(fs::File::create(&out).unwrap());
    let _up = bench.spawn_role(command);

    let began = Instant::now();
    let url = loop {
        let printed = fs::read_to_string(&out).unwrap();
        let rest = printed.split_once("dashboard: ").map(|(_, rest)| rest);
        if let Some((url, _)) = rest.and_then(|rest| rest.split_once('\n')) {
            break url.to_owned();
        }
        assert!(began.elapsed() < PATIENCE, "{printed}");
        thread::sleep(Duration::from_millis(50));
    };

    let mut browser = browser_at(&url);
    browser.wait_for_text("#state b", name);
    browser.wait("[...known.values()][0].done > 3");
    let remarks = browser.eval("document.getElementById('remarks').textContent");
    assert!(
        !remarks.to_string().contains("Workers changed"),
        "{remarks}"
    );
    browser.assert_nothing_thrown();
}

/// This reward stops the coordinator in its first call of step 3, and answers when that runs again.
const FREEZING_REWARD: &str = r#"
import json, os, signal, sys, time
for line in sys.stdin:
    request = json.loads(line)
    if request["step"] == 3 and not os.path.exists("frozen"):
        open("frozen", "w").close()
        coordinator = int(open("pid").read())
        os.kill(coordinator, signal.SIGSTOP)
        time.sleep(12)
        os.kill(coordinator, signal.SIGCONT)
        time.sleep(1)
    print(json.dumps({"id": request["id"], "reward": len(request["completion"]) % 2}), flush=True)
"#;

#[test]
#[ignore = "needs Chromium"]
fn a_frozen_coordinator_blames_neither_its_reward_nor_its_workers() {
    let bench = Bench::new();
    fs::write(bench.path("reward.py"), FREEZING_REWARD).unwrap();
    let sets = [
        "reward=[{kind='external',command=['python3','reward.py'],slots=1,timeout_s=8}]",
        "cluster.worker_timeout_s=11",
        "run.steps=5",
    ];
    let up = bench.up("r", &sets.map(|set| ["--set", set]).concat());
    fs::write(bench.path("pid"), up.pid().to_string()).unwrap();
    up.finish().summary();

    let server = Server::start(&bench, &["show", "runs"]);
    let mut browser = browser_at(&format!("http://{}", server.address));
    browser.wait_for_text("#notes", "the coordinator didn't run for 1");
    let notes = browser.eval("document.getElementById('notes').innerText");
    for blame in ["failed on", "silent for"] {
        assert!(!notes.to_string().contains(blame), "{notes}");
    }
    let phases = browser.eval("[...known.values()][0].steps[2].phases");
    assert!(phases["wait"].as_f64() > Some(11.0), "{phases}");
    assert!(phases["score"].as_f64() < Some(11.0), "{phases}");
    browser.assert_nothing_thrown();
}
