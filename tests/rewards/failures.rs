//! Tests what a run does when its reward or environment fails, on single completions or altogether.

use std::fs;

use crate::fixtures::{Bench, Ended, Up, judge::Judge, tina};

/// A reward that can't score a completion with a `z`. It is down while the file `down` exists, and
/// creates that file in the call that the file `outage` names.
const SERVICE: &str = r#"
import os

calls = 0

def compute_score(solution_str):
    global calls
    calls += 1
    if os.path.exists("outage") and calls == int(open("outage").read()):
        os.rename("outage", "down")
    if os.path.exists("down"):
        raise ConnectionError("the grader is down")
    if "z" in solution_str:
        raise ValueError("no z, please")
    return sum(letter in "abcd" for letter in solution_str)

def for_steps(completions):
    return [compute_score(text.replace("z", "")) for text in completions]

if __name__ == "__main__":
    import json, sys
    for line in sys.stdin:
        request = json.loads(line)
        response = {"id": request["id"], "reward": None}
        try:
            response["reward"] = compute_score(request["completion"])
        except Exception:
            if sys.argv[1] == "crash":
                raise
        print(json.dumps(response), flush=True)
"#;

const PYTHON: &str = "reward=[{kind='python', path='service.py'}]";
/// Each step has 16 completions, so this call is in the middle of step 2.
const CALL_IN_STEP_2: &str = "26";

fn bench() -> Bench {
    let bench = Bench::new();
    fs::write(bench.path("service.py"), SERVICE).unwrap();
    bench
}

/// Starts a run of three steps. Arguments with `=` are config keys.
fn up(bench: &Bench, name: &str, more: &[&str]) -> Up {
    let keys = [
        "run.steps=3",
        "algorithm.prompts_per_step=2",
        "eval.examples=0",
    ];
    let as_argument = |word: &&str| {
        if word.contains('=') {
            format!("--set={word}")
        } else {
            (*word).to_owned()
        }
    };
    let arguments: Vec<String> = keys.iter().chain(more).map(as_argument).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    bench.up(name, &arguments)
}

fn wait_for_outage(up: &mut Up) {
    up.wait_for("the outage", |status| {
        let mut warnings = status.warnings.iter();
        warnings.any(|text| text.contains("run.max_reward_outage_s"))
    });
}

fn unscored(bench: &Bench, name: &str) -> Vec<u32> {
    let steps = bench.steps(name);
    let counts = steps.iter().map(|step| step.rewards[0].not_judged);
    counts.collect()
}

fn assert_fails_with(ended: &Ended, words: &[&str]) {
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
    for word in words {
        assert!(ended.stderr.contains(word), "{word}: {}", ended.stderr);
    }
}

#[test]
fn an_outage_in_the_middle_of_a_step_changes_no_byte_of_the_adapter() {
    let bench = bench();
    let cases: [(&str, &[&str]); 4] = [
        ("python", &[PYTHON]),
        ("resampled", &[PYTHON, "algorithm.max_resamples=2"]),
        ("batch", &[PYTHON, "reward.0.function=for_steps"]),
        (
            "null",
            &["reward=[{kind='external', command=['python3', 'service.py', 'null']}]"],
        ),
    ];
    for (name, keys) in cases {
        let calm = format!("{name}-calm");
        up(&bench, &calm, keys).finish().summary();

        fs::write(bench.path("outage"), CALL_IN_STEP_2).unwrap();
        let mut disturbed = up(&bench, name, keys);
        wait_for_outage(&mut disturbed);
        fs::remove_file(bench.path("down")).unwrap();
        disturbed.finish().summary();

        assert_eq!(unscored(&bench, name), unscored(&bench, &calm), "{name}");
        assert!(bench.final_adapter(name) == bench.final_adapter(&calm));
    }
    assert!(unscored(&bench, "python").iter().sum::<u32>() > 0);
}

#[test]
fn a_long_outage_ends_the_run_without_spending_a_step_also_after_a_resume() {
    let bench = bench();
    up(&bench, "calm", &[PYTHON]).finish().summary();

    fs::write(bench.path("outage"), CALL_IN_STEP_2).unwrap();
    let impatient = [PYTHON, "run.max_reward_outage_s=0.5", "--resume-or-start"];
    for _ in 0..2 {
        let words = [
            "ConnectionError at service.py:12: the grader is down",
            "Step 2 has not been trained",
            "--resume",
        ];
        assert_fails_with(&up(&bench, "run", &impatient).finish(), &words);
        assert_eq!(bench.steps("run").len(), 1);
    }

    // One request to stop is enough, although the current step can't be finished.
    let mut waiting = up(
        &bench,
        "run",
        &[PYTHON, "run.max_reward_outage_s=600", "--resume"],
    );
    wait_for_outage(&mut waiting);
    waiting.signal("TERM");
    assert_eq!(waiting.finish().status, Some(3));

    fs::remove_file(bench.path("down")).unwrap();
    up(&bench, "run", &[PYTHON, "--resume"]).finish().summary();
    assert!(bench.final_adapter("run") == bench.final_adapter("calm"));
}

#[test]
fn a_reward_that_fails_on_most_completions_survives_any_resume_and_shows_its_first_exception() {
    let bench = bench();
    let mostly_failing = SERVICE.replace(
        r#""z" in solution_str"#,
        r#"not any(letter in "abcd" for letter in solution_str)"#,
    );
    fs::write(bench.path("service.py"), mostly_failing).unwrap();
    let arguments = [
        "up",
        "run.toml",
        "--set=run.name=whole",
        "--set=run.steps=3",
    ];
    let keys = ["algorithm.prompts_per_step=2", "eval.examples=0", PYTHON];
    let keys = keys.map(|key| format!("--set={key}"));
    let whole = bench.run(&[&arguments[..], &keys.each_ref().map(String::as_str)].concat());

    assert_eq!(whole.status, Some(0), "{}", whole.stderr);
    let terminal = whole.stdout + &whole.stderr;
    let first = "failed on a completion: ValueError at service.py:14: no z, please";
    assert_eq!(terminal.matches(first).count(), 1, "{terminal}");
    assert!(unscored(&bench, "whole").iter().all(|&count| count > 3));

    // The same function as a program that crashes has no process that is known to work after a resume.
    let crashing =
        "reward=[{kind='external', name='python', command=['python3', 'service.py', 'crash']}]";
    fs::write(bench.path("service.py"), SERVICE).unwrap();
    up(&bench, "parts", &[crashing, "--stop-after", "1"])
        .finish()
        .summary();
    fs::write(bench.path("down"), "").unwrap();
    let mut resumed = up(&bench, "parts", &[crashing, "--resume"]);
    wait_for_outage(&mut resumed);
    fs::remove_file(bench.path("down")).unwrap();
    assert_eq!(resumed.finish().summary()["steps"], 3);
}

#[test]
fn a_judge_that_is_down_is_waited_for_although_its_replies_are_cached() {
    let bench = bench();
    let (outage, down) = (bench.path("outage"), bench.path("down"));
    let calls = std::sync::atomic::AtomicU32::new(0);
    let judge = Judge::start(move |question| {
        if outage.exists() && calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 24 {
            fs::rename(&outage, &down).unwrap();
        }
        if down.exists() {
            return (404, "no such model".to_owned());
        }
        let is_even = question.bytes().map(u32::from).sum::<u32>() % 2 == 0;
        (
            200,
            format!("Verdict: {}", if is_even { "yes" } else { "no" }),
        )
    });
    let reward = format!(
        "reward=[{{kind='judge', url='{}', criteria=['It is even.']}}]",
        judge.url
    );
    up(&bench, "calm", &[&reward]).finish().summary();

    fs::write(bench.path("outage"), "").unwrap();
    let mut disturbed = up(&bench, "run", &[&reward]);
    wait_for_outage(&mut disturbed);
    fs::remove_file(bench.path("down")).unwrap();
    disturbed.finish().summary();
    assert!(bench.final_adapter("run") == bench.final_adapter("calm"));
}

/// An environment that crashes after its model call while the file `down` exists.
const ENVIRONMENT: &str = r#"
import json, os, sys, urllib.request
for line in sys.stdin:
    episode = json.loads(line)
    messages = [{"role": "user", "content": episode["task"]["question"]}]
    body = json.dumps({"model": "tina", "messages": messages}).encode()
    headers = {"Authorization": "Bearer " + episode["api_key"], "Content-Type": "application/json"}
    request = urllib.request.Request(episode["base_url"] + "/chat/completions", body, headers)
    said = json.load(urllib.request.urlopen(request))["choices"][0]["message"]["content"]
    assert not os.path.exists("down"), "the game server is down"
    print(json.dumps({"id": episode["id"], "reward": sum(map(ord, said)) % 3}), flush=True)
"#;

#[test]
fn a_step_whose_episodes_all_fail_is_played_again() {
    let bench = bench();
    fs::write(bench.path("game.py"), ENVIRONMENT).unwrap();
    let keys = [
        "reward=[]",
        "environment={command=['python3', 'game.py'], processes=2, max_tokens=64}",
        "algorithm.completions_per_prompt=2",
    ];
    up(&bench, "calm", &keys).finish().summary();
    let first_step = [&keys[..], &["--stop-after", "1"]].concat();
    up(&bench, "run", &first_step).finish().summary();

    fs::write(bench.path("down"), "").unwrap();
    let mut resumed = up(&bench, "run", &[&keys[..], &["--resume"]].concat());
    wait_for_outage(&mut resumed);
    fs::remove_file(bench.path("down")).unwrap();
    resumed.finish().summary();
    assert_eq!(unscored(&bench, "run"), [0, 0, 0]);
    assert!(bench.final_adapter("run") == bench.final_adapter("calm"));
}

/// A reward that doesn't call its service for most completions. With the file `outage`, the service
/// goes down in step 2.
const SELDOM_CALLED: &str = r#"
import os

def ask_service():
    if os.path.exists("down"):
        raise ConnectionError("the grader is down")
    return 1.0

def compute_score(completions, trainer_state, **kwargs):
    if trainer_state.global_step == 1 and os.path.exists("outage"):
        os.rename("outage", "down")
    return [ask_service() if "a" in text or "b" in text else 0.0 for text in completions]
"#;

#[test]
fn an_outage_that_spares_some_groups_spends_no_step_also_after_a_resume() {
    let bench = bench();
    fs::write(bench.path("service.py"), SELDOM_CALLED).unwrap();
    for per in ["step", "completion"] {
        let unit = format!("reward.0.per={per}");
        let keys = [
            PYTHON,
            &unit,
            "algorithm.prompts_per_step=12",
            "algorithm.completions_per_prompt=2",
            "run.max_reward_outage_s=0.3",
            "--resume-or-start",
        ];
        let calm = format!("{per}-calm");
        up(&bench, &calm, &keys).finish().summary();

        fs::write(bench.path("outage"), "").unwrap();
        for _ in 0..2 {
            assert_fails_with(
                &up(&bench, per, &keys).finish(),
                &["Step 2 has not been trained"],
            );
        }
        fs::remove_file(bench.path("down")).unwrap();
        up(&bench, per, &keys).finish().summary();
        assert!(bench.final_adapter(per) == bench.final_adapter(&calm));
    }
}

/// One rule in each signature. It raises on about half of the completions, so on some of every group.
const RAISES_OFTEN: &str = r#"
def compute_score(solution_str):
    if sum(map(ord, solution_str)) % 2:
        raise ValueError("no such column")
    return sum(letter in "abcd" for letter in solution_str)

def trl(completions, **kwargs):
    return [compute_score(text) for text in completions]

def verl_batch(solution_strs):
    return trl(solution_strs)

def of_pairs(completions, **kwargs):
    return [first == second for first, second in zip(trl(completions[::2]), trl(completions[1::2]), strict=True) for _ in "ab"]
"#;

#[test]
fn a_reward_that_raises_on_some_completions_trains_alike_in_every_signature() {
    let bench = bench();
    fs::write(bench.path("service.py"), RAISES_OFTEN).unwrap();
    for name in ["compute_score", "trl", "verl_batch"] {
        let function = format!("reward.0.function={name}");
        let keys = [PYTHON, &function, "run.max_reward_outage_s=5"];
        up(&bench, name, &keys).finish().summary();

        assert_eq!(unscored(&bench, name), unscored(&bench, "compute_score"));
        assert!(bench.final_adapter(name) == bench.final_adapter("compute_score"));
    }
    assert!(
        unscored(&bench, "trl")
            .iter()
            .all(|count| (1..16).contains(count))
    );
}

#[test]
fn a_reward_that_needs_whole_groups_loses_only_those_that_make_it_raise() {
    let bench = bench();
    fs::write(bench.path("service.py"), RAISES_OFTEN).unwrap();
    let lines = [("1", "b"), ("1", "b"), ("2", "b"), ("2", "a")]
        .map(|(group, text)| format!("{{\"group\": \"{group}\", \"completion\": \"{text}\"}}\n"));
    fs::write(bench.path("lines.jsonl"), lines.concat()).unwrap();

    let mut command = tina();
    command
        .current_dir(bench.path(""))
        .args([
            "reward",
            "run.toml",
            "--set=run.name=r",
            "--set",
            PYTHON,
            "--set=reward.0.function=of_pairs",
        ])
        .stdin(fs::File::open(bench.path("lines.jsonl")).unwrap());
    let output = command.output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let are_scored = Vec::from_iter(stdout.lines().map(|line| line.contains("\"judged\":true")));
    assert_eq!(are_scored, [true, true, false, false], "{stdout}");
}

#[test]
fn a_short_run_fails_if_its_reward_never_returns_a_score() {
    let bench = bench();
    let without_return = "def compute_score(solution_str):\n    len(solution_str)\n";
    fs::write(bench.path("service.py"), without_return).unwrap();
    let keys = [PYTHON, "run.max_steps_without_signal=20"];

    let ended = up(&bench, "none", &keys).finish();
    assert_fails_with(&ended, &["returned None", "in every RL step"]);
}
