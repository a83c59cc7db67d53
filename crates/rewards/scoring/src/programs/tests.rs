use std::{fs::File, path::Path, time::Instant};

use serde_json::json;
use tina_reward::RewardScore;
use tina_test_support::python_or_skip;
use tokio::time::sleep;

use super::*;

fn start(command: &[&str], slots: u32, timeout_ms: u64) -> ProgramPool {
    ProgramPool::start(ProgramSpec {
        wrapped: None,
        files: ProgramFiles::default(),
        announces_start: false,
        name: "reward \"mine\"".to_owned(),
        command: command.iter().map(ToString::to_string).collect(),
        slots,
        timeout: Duration::from_millis(timeout_ms),
        start_timeout: Duration::from_secs(20),
        log: None,
        inherited: None,
        variables: Vec::new(),
    })
}

/// Starts a Python program whose `body` computes `reward` from the completion `text`.
fn script(body: &str) -> ProgramPool {
    let program = format!(
        "import json, os, sys, time, subprocess\n\
         for line in sys.stdin:\n    \
             ask = json.loads(line); text = ask['completion']; id = ask['id']; reward = len(text)\n    \
             {body}\n    \
             print(json.dumps({{'id': id, 'reward': reward}}), flush=True)"
    );
    start(&["python3", "-c", &program], 1, 2000)
}

fn ask(text: &str) -> Value {
    json!({ "completion": text, "reference": "1" })
}

async fn ask_for(program: &ProgramPool, request: Value) -> Result<RewardScore, String> {
    let answer = program.request(Box::new(move |_| request.clone())).await;
    Ok(answer.map_err(|error| error.to_string())?.verdict)
}

fn not_judged(verdict: Result<RewardScore, String>, word: &str) {
    match verdict {
        Ok(RewardScore::Unscored(reason)) => assert!(reason.contains(word), "{reason}"),
        other => panic!("{word}: {other:?}"),
    }
}

#[tokio::test]
async fn the_example_scores() {
    if !python_or_skip() {
        return;
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../examples/rewards/length.py");
    let program = start(&["python3", &path.display().to_string()], 2, 20_000);
    let long = "word ".repeat(400);
    let (short, long, none) = tokio::join!(
        ask_for(&program, ask("few words")),
        ask_for(&program, ask(&long)),
        ask_for(&program, ask(" "))
    );
    assert_eq!(short, Ok(RewardScore::Scored(1.0)));
    assert_eq!(long, Ok(RewardScore::Scored(0.5)));
    not_judged(none, "0 words");
}

#[tokio::test]
async fn a_hung_program_is_killed_with_its_children_and_restarted() {
    if !python_or_skip() {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let alive = folder.path().join("alive");
    let lock = File::create(&alive).expect("a file");
    // The child process keeps stdout open, and holds the file's lock for as long as it lives.
    // It starts before the first response, so the timeout can't come before the lock is taken.
    let program = script(&format!(
        "if text == 'abc': import fcntl; held = open('{}'); fcntl.flock(held, fcntl.LOCK_EX); \
         subprocess.Popen(['sleep', '300'], stdin=held)\n    \
         if text == 'hang': time.sleep(60)",
        alive.display()
    ));
    assert_eq!(
        ask_for(&program, ask("abc")).await,
        Ok(RewardScore::Scored(3.0))
    );
    assert!(lock.try_lock().is_err(), "nothing holds the lock");

    let began = Instant::now();
    not_judged(ask_for(&program, ask("hang")).await, "more than 2 s");
    assert!(began.elapsed() < Duration::from_secs(20));
    assert_eq!(
        ask_for(&program, ask("after")).await,
        Ok(RewardScore::Scored(5.0))
    );
    while lock.try_lock().is_err() {
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "what it started lived on"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_program_that_crashes_or_replies_invalidly_is_restarted() {
    if !python_or_skip() {
        return;
    }
    let program = script(
        "exec({'die': 'os._exit(3)', 'noise': 'print(\"thinking\", flush=True)', \
         'other': 'id += 1', 'text': 'reward = \"much\"', 'nan': 'reward = float(\"nan\")', \
         'null': 'reward = None', 'long': 'reward = \"x\" * (1 << 21)'}.get(text, ''))",
    );
    for (text, word) in [
        ("die", "exited before responding"),
        ("noise", "not a JSON object"),
        ("other", "without the id"),
        ("text", "without a number"),
        ("nan", "gives no reason"),
        ("null", "gives no reason"),
        ("long", "more than 1048576 bytes"),
    ] {
        assert_eq!(
            ask_for(&program, ask("four")).await,
            Ok(RewardScore::Scored(4.0))
        );
        not_judged(ask_for(&program, ask(text)).await, word);
    }
}

#[tokio::test]
async fn true_is_1_and_false_0() {
    if !python_or_skip() {
        return;
    }
    let program = script("reward = text == 'right'");
    assert_eq!(
        ask_for(&program, ask("right")).await,
        Ok(RewardScore::Scored(1.0))
    );
    assert_eq!(
        ask_for(&program, ask("wrong")).await,
        Ok(RewardScore::Scored(0.0))
    );
}

#[tokio::test]
async fn a_program_that_cannot_start_fails_with_the_reason() {
    let program = start(&["/nowhere/to/be/found"], 2, 1000);
    let error = ask_for(&program, ask("abc")).await.expect_err("given up");
    assert!(
        error.contains("`/nowhere/to/be/found` can't be started"),
        "{error}"
    );
    assert!(error.contains("reward \"mine\""), "{error}");

    let folder = tempfile::tempdir().expect("a folder");
    let log = folder.path().join("reward-0.log");
    let program = ProgramPool::start(ProgramSpec {
        wrapped: None,
        files: ProgramFiles::default(),
        announces_start: false,
        name: "broken".to_owned(),
        command: ["sh", "-c", "echo no such module >&2; exit 1"]
            .map(String::from)
            .into(),
        slots: 1,
        timeout: Duration::from_secs(1),
        start_timeout: Duration::from_secs(20),
        log: Some(log),
        inherited: None,
        variables: Vec::new(),
    });
    let error = ask_for(&program, ask("abc")).await.expect_err("given up");
    assert!(error.contains("no such module"), "{error}");
}

#[tokio::test]
async fn a_program_that_always_crashes_fails_every_completion() {
    for _ in 0..5 {
        let program = start(&["sh", "-c", "read line; exit 1"], 2, 1000);
        let asked = ["a", "b", "c"].map(|text| ask_for(&program, ask(text)));
        for verdict in futures::future::join_all(asked).await {
            let error = verdict.expect_err("given up");
            assert!(error.contains("failed to respond"), "{error}");
        }
    }
}

#[tokio::test]
async fn a_program_may_start_slowly_up_to_the_start_timeout() {
    let command = |before: &str| {
        let answer = r#"id=${line##*'"id":'}; echo '{"reward":1,"id":'${id%\}}'}'"#;
        let text = format!("{before}; while read -r line; do {answer}; done");
        ["sh", "-c", &text].map(str::to_owned).to_vec()
    };
    let spec = |before: &str, start_ms: u64| ProgramSpec {
        wrapped: None,
        files: ProgramFiles::default(),
        announces_start: false,
        name: "reward \"mine\"".to_owned(),
        command: command(before),
        slots: 1,
        timeout: Duration::from_millis(300),
        start_timeout: Duration::from_millis(start_ms),
        log: None,
        inherited: None,
        variables: Vec::new(),
    };
    let slow = ProgramPool::start(spec("sleep 1", 20_000));
    assert_eq!(
        ask_for(&slow, ask("abc")).await,
        Ok(RewardScore::Scored(1.0))
    );
    let silent = ProgramPool::start(spec("sleep 60", 100));
    let error = ask_for(&silent, ask("abc")).await.expect_err("given up");
    for words in ["reward \"mine\"", "failed to respond", "start_timeout_s"] {
        assert!(error.contains(words), "{error}");
    }
}

#[tokio::test]
async fn a_program_may_exit_after_each_reply_and_report_a_reason_and_metrics() {
    let answer = r#"read -r line; id=${line##*'"id":'}; id=${id%%[,\}]*}
        echo '{"reason":"'$WHICH'","metrics":{"guesses":2,"won":true,"x":"y"},"reward":1,"id":'$id'}'"#;
    let program = ProgramPool::start(ProgramSpec {
        wrapped: None,
        files: ProgramFiles::default(),
        announces_start: false,
        name: "environment".to_owned(),
        command: ["sh", "-c", answer].map(str::to_owned).to_vec(),
        slots: 1,
        timeout: Duration::from_secs(20),
        start_timeout: Duration::from_secs(20),
        log: None,
        inherited: None,
        variables: vec![("WHICH", "process {process}".to_owned())],
    });
    for process in 0..5 {
        let asked = program
            .request(Box::new(|_| json!({"task": 1})))
            .await
            .unwrap();
        assert_eq!(asked.verdict, RewardScore::Scored(1.0));
        assert_eq!(asked.reason.unwrap(), format!("process {process}"));
        let metrics = asked
            .metrics
            .iter()
            .map(|(name, value)| (name.as_str(), *value));
        assert_eq!(
            metrics.collect::<Vec<_>>(),
            [("guesses", 2.0), ("won", 1.0)]
        );
    }
}

#[tokio::test]
async fn a_cancelled_request_that_ends_soon_keeps_its_process_and_a_queued_one_is_never_sent() {
    if !python_or_skip() {
        return;
    }
    // The reward is the number of requests that the process has received. If a completion names a
    // file, the process waits for it.
    let program = script(
        "reward = count = globals().get('count', 0) + 1\n    \
         while text and not os.path.exists(text): time.sleep(0.001)",
    );
    let folder = tempfile::tempdir().unwrap();
    let release = folder.path().join("release");
    let held = ask(release.to_str().unwrap());
    let (begun, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
    assert_eq!(
        ask_for(&program, ask("")).await,
        Ok(RewardScore::Scored(1.0))
    );

    let running = program.request(Box::new(move |_| {
        begun.send(()).unwrap();
        held.clone()
    }));
    tokio::select! {
        biased;
        _ = has_begun.recv() => {}
        _ = running => panic!("the request wasn't cancelled"),
        _ = ask_for(&program, ask("")) => panic!("the requests were reordered"),
    }

    File::create(release).unwrap();
    assert_eq!(
        ask_for(&program, ask("")).await,
        Ok(RewardScore::Scored(3.0))
    );
}
