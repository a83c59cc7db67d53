//! Tests `tina sweep` with real processes, on a tiny model.

mod changes;
mod pass_rates;

use std::fs;

use serde_json::Value;
use tina_base::RoundId;
use tina_run::{journal::JournalReader, sweep_table::SweepTable};

use crate::fixtures::{Bench, Ended, FOR_GPUS, Up, tina};

const COMMON: &str = "--set run.name=t --set run.steps=8 --set data.held_out=8 --set eval.examples=8 \
                      --set learner.checkpoint_every=3 --set algorithm.prompts_per_step=4";

/// Selects the reward that [`write_gated`] writes.
const GATED: &str = "--set reward=[{kind='external',command=['python3','gated.py']}]";

const GATED_PROGRAM: &str = r#"
import json, os, sys, time, zlib
for line in sys.stdin:
    request = json.loads(line)
    while os.path.exists("hold"):
        open("held", "w").close()
        time.sleep(0.01)
    reward = zlib.crc32(request["completion"].encode()) % 2
    if sys.argv[1:] == ["collapses"] and request["step"] > 1:
        reward = 0
    print(json.dumps({"id": request["id"], "reward": reward}), flush=True)
"#;

fn write_gated(bench: &Bench) {
    fs::write(bench.path("gated.py"), GATED_PROGRAM).unwrap();
}

/// Makes the reward wait until [`release`] is called.
fn hold(bench: &Bench) {
    write_gated(bench);
    fs::write(bench.path("hold"), "").unwrap();
}

fn wait_until_held(bench: &Bench, sweep: &mut Up) {
    sweep.wait("a call of the reward", |_| bench.path("held").exists());
}

fn release(bench: &Bench) {
    fs::remove_file(bench.path("hold")).unwrap();
}

fn start(bench: &Bench, options: &str) -> Up {
    let mut command = tina();
    command
        .current_dir(bench.path("."))
        .args(["sweep", "run.toml"]);
    command.args(COMMON.split(' ').chain(options.split(' ')));
    Bench::launch(command, bench.path("runs/t-sweep"))
}

fn sweep(bench: &Bench, options: &str) -> Ended {
    start(bench, options).finish()
}

fn report(bench: &Bench, options: &str) -> Value {
    sweep(bench, &format!("{options} --json")).summary()
}

fn journal(bench: &Bench, member: &str) -> Option<JournalReader> {
    let path = bench.path(&format!("runs/t-sweep/{member}/run.db"));
    JournalReader::open(&path).ok()?
}

fn steps_done(bench: &Bench, member: &str) -> u64 {
    journal(bench, member)
        .and_then(|journal| journal.steps_done().ok())
        .unwrap_or(0)
}

/// Asserts that a member's adapter is that of `tina up` with the member's values.
fn assert_same_as_alone(bench: &Bench, member: &str, more: &str) {
    let values = member.split('+').map(|value| format!("--set {value}"));
    let options = format!("{COMMON} --overwrite --set data.held_out_seed=5 {more}");
    let options = values.fold(options, |options, value| format!("{options} {value}"));
    bench
        .up("t", &options.split_whitespace().collect::<Vec<_>>())
        .finish()
        .summary();
    let same = bench.final_adapter("t") == bench.final_adapter(&format!("t-sweep/{member}"));
    assert!(same, "{member} differs from the same run alone");
}

#[test]
fn members_share_their_held_out_examples_and_added_values_train_only_what_is_new() {
    let bench = Bench::new();
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let section = "[sweep]\nvary = ['learner.lr=1e-9,0.02', 'run.seed=1,2']\n";
    fs::write(bench.path("run.toml"), config + section).unwrap();
    let found = report(&bench, "--set cost.usd_per_hour=36");
    let [best, other] = [&found["settings"][0], &found["settings"][1]];
    assert_eq!(best["label"], "learner.lr=0.02", "{found}");
    let number = |value: &Value| value.as_f64().unwrap();
    let difference = number(&other["mean"]) - number(&best["mean"]);
    assert!(
        (number(&other["difference"]["value"]) - difference).abs() < 1e-9,
        "{found}"
    );
    assert!((number(&best["cost_usd"]) - 0.6 * number(&best["minutes"])).abs() < 1e-9);
    assert!(found["caveats"][0].as_str().unwrap().contains("optimistic"));
    let held_out = |member| {
        let prompts = journal(&bench, member)
            .unwrap()
            .prompts(RoundId::eval(8))
            .unwrap();
        prompts
            .into_iter()
            .map(|prompt| prompt.text)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        held_out("learner.lr=1e-9+run.seed=1"),
        held_out("learner.lr=0.02+run.seed=2")
    );
    assert_same_as_alone(&bench, "learner.lr=0.02+run.seed=2", "");

    bench
        .run(&["up", found["winner_config"].as_str().unwrap()])
        .summary();
    let winner = bench.final_adapter("t-sweep/learner.lr=0.02+run.seed=1");
    assert!(bench.final_adapter("t-sweep-winner") == winner);

    let extended = sweep(&bench, "--vary learner.lr=1e-8,1e-9,2e-2");
    assert_eq!(
        extended.stderr.matches("training to step").count(),
        2,
        "{}",
        extended.stderr
    );
    assert!(
        extended
            .stdout
            .trim_end()
            .ends_with("up runs/t-sweep/winner.toml")
    );
    let stored = SweepTable::read(&bench.path("runs/t-sweep")).unwrap();
    let printed = extended.stdout.split_whitespace().collect::<String>();
    assert_eq!(stored.rows.len(), 3);
    for row in stored.rows {
        let row = row.cells.concat().replace(' ', "");
        assert!(printed.contains(&row), "{row}: {printed}");
    }
    let status = bench.run(&["status", "runs/t-sweep"]).stdout;
    assert_eq!(status.matches("finished  8/8").count(), 6, "{status}");
    assert!(status.contains("learner.lr=0.02 run.seed=2"), "{status}");

    let changed = sweep(&bench, "--set lora.alpha=16");
    assert!(
        changed.stderr.contains("lora.alpha: was 8"),
        "{}",
        changed.stderr
    );
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_halving_stops_weak_settings_and_they_continue_to_the_same_adapter() {
    let bench = Bench::new();
    let vary = "--vary learner.lr=1e-9,2e-9,0.01,0.02";
    let halved = report(&bench, &format!("{vary} --halving"));
    let settings = halved["settings"].as_array().unwrap();
    let steps: Vec<&Value> = settings.iter().map(|one| &one["runs"][0]["step"]).collect();
    assert_eq!(steps, [8, 3, 1, 1], "{halved}");
    assert!(
        settings[1..]
            .iter()
            .all(|one| one["difference"].is_object())
    );

    report(&bench, vary);
    for setting in settings {
        assert_same_as_alone(&bench, setting["runs"][0]["name"].as_str().unwrap(), "");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_sweep_that_was_stopped_or_killed_resumes_to_the_same_adapters() {
    let bench = Bench::new();
    let (options, second) = ("--set run.steps=60 --vary run.seed=1,2", "run.seed=2");
    let mut stopped = start(&bench, options);
    stopped.wait("the first member's steps", |_| {
        steps_done(&bench, "run.seed=1") >= 2
    });
    stopped.signal("INT");
    let stopped = stopped.finish();
    assert_eq!(stopped.status, Some(3), "{}", stopped.stderr);
    assert!(journal(&bench, second).is_none());

    let mut killed = start(&bench, options);
    killed.wait("the second member's steps", |_| {
        steps_done(&bench, second) >= 2
    });
    killed.signal("KILL");
    assert_eq!(killed.finish().status, None);
    report(&bench, options);
    for member in ["run.seed=1", second] {
        assert_same_as_alone(&bench, member, "--set run.steps=60");
    }
}

#[test]
fn nothing_starts_unless_every_combination_is_valid() {
    let bench = Bench::new();
    let rows = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    fs::write(bench.path("reworded.jsonl"), rows.replace("say", "tell")).unwrap();
    for (options, words) in [
        ("--vary learner.lr=1e-4,fast", "learner.lr=fast"),
        ("--vary learner.rl=1,2", "learner.rl"),
        (
            "--vary data.source=problems.jsonl,missing.jsonl",
            "missing.jsonl",
        ),
        (
            "--vary data.max_prompt_tokens=200,13",
            "held-out examples differ",
        ),
        (
            "--vary data.source=problems.jsonl,reworded.jsonl",
            "held-out examples differ",
        ),
        ("--vary reward.0.pattern=a,b", "another reward"),
        ("--vary run.steps=1,2", "both set and varied"),
        ("--vary run.seed=1,2 --set eval.after=false", "eval.after"),
        (
            "--vary lora.rank=2,4 --halving --set eval.every=2 --set eval.patience=2",
            "eval.patience=0",
        ),
        ("--halving", "nothing is varied"),
        ("--vary learner.lr=1e-3 1e-2", "values by commas"),
    ] {
        let ended = sweep(&bench, options);
        assert!(
            ended.status == Some(1) && ended.stderr.contains(words),
            "{options}: {}",
            ended.stderr
        );
        assert!(!bench.path("runs/t-sweep").exists(), "{options}");
    }
}

#[test]
fn a_failed_member_doesnt_end_the_sweep_and_is_tried_again() {
    let bench = Bench::new();
    // No completion matches the first pattern, so that run has no learning signal.
    let options = "--vary reward.0.pattern=NEVER,[a-d] --set run.max_steps_without_signal=2 \
                   --set reward.1={kind='regex',name='fixed',pattern='NEVER',weight=0} --set eval.reward=fixed";
    let ended = sweep(&bench, options);
    let table = &ended.stdout;
    assert_eq!(ended.status, Some(1), "{table}");
    assert!(
        table.contains("0 of 1") && table.contains("NEVER failed: "),
        "{table}"
    );
    assert!(
        table.contains("To repeat the best setting, reward.0.pattern=[a-d]:"),
        "{table}"
    );
    let again = sweep(&bench, options).stderr;
    assert_eq!(again.matches("training to step").count(), 1, "{again}");
}

#[test]
fn the_next_setting_wins_if_the_promoted_one_fails() {
    let bench = Bench::new();
    write_gated(&bench);
    // The settings tie in the first rung, so the first one is promoted.
    let options = format!(
        "{GATED} --vary reward.0.command=['python3','gated.py','collapses'],['python3','gated.py'] \
         --set reward.1={{kind='regex',pattern='NEVER',weight=0}} --set eval.reward=regex \
         --set run.steps=3 --set run.max_steps_without_signal=1 --halving"
    );
    let ended = sweep(&bench, &options);
    let rows: Vec<&str> = ended
        .stdout
        .lines()
        .filter(|line| line.contains("gated.py"))
        .collect();
    assert!(
        rows[0].contains(" best ") && rows[1].contains("collapses") && rows[1].contains(" failed "),
        "{}",
        ended.stdout
    );
    assert_eq!(ended.status, Some(1));
    let winner = fs::read_to_string(bench.path("runs/t-sweep/winner.toml")).unwrap();
    assert!(!winner.contains("collapses"), "{winner}");
}

#[test]
fn a_default_that_makes_the_evaluations_differ_is_named() {
    let bench = Bench::new();
    let options = "--vary sampling.top_p=0.5,1.0 --set eval.temperature=1 --set run.steps=1";
    let caveats = report(&bench, options)["caveats"].to_string();
    assert!(
        caveats.contains("differ in eval.top_p (0.5, 1.0)"),
        "{caveats}"
    );
}

#[test]
fn a_member_that_ends_early_is_finished() {
    let bench = Bench::new();
    let options = "--vary eval.patience=1 --set eval.every=1 --set learner.lr=1e-9";
    let setting = &report(&bench, options)["settings"][0];
    assert!(
        setting["finished"] == true && setting["runs"][0]["step"] == 1,
        "{setting}"
    );
    assert!(!sweep(&bench, options).stderr.contains("training to step"));
}

#[test]
fn what_makes_a_comparison_meaningless_is_named() {
    let bench = Bench::new();
    let write_reward = |score: u32| {
        let code = format!("def compute_score(**_):\n    return {score}\n");
        fs::write(bench.path("reward.py"), code).unwrap();
    };
    let options =
        "--vary sft.lr=0.1,0.2 --set reward.1={kind='python',path='reward.py'} --set run.steps=2";
    write_reward(0);
    let caveats = report(&bench, options)["caveats"].to_string();
    assert!(
        caveats.contains("the same adapter") && !caveats.contains("reward.py"),
        "{caveats}"
    );
    write_reward(1);
    let caveats = report(&bench, options)["caveats"].to_string();
    assert!(
        caveats.contains("(reward.1.path) has changed since it scored 2 runs"),
        "{caveats}"
    );
    let shorter = sweep(&bench, &format!("{options} --set run.steps=1")).stderr;
    assert!(
        shorter.contains("already trained 2 steps") && shorter.contains("--name"),
        "{shorter}"
    );
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_each_gpu_trains_a_member_whenever_one_is_waiting() {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    let options = "--set learner.device=cuda:0 --set run.steps=1 --set sampling.max_tokens=2 \
                   --set eval.max_tokens=2 --set eval.before=false --vary run.seed=1,2,3";
    let ended = sweep(&bench, options);
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    let events: Vec<&str> = ended
        .stderr
        .lines()
        .filter(|line| line.starts_with("run.seed="))
        .collect();
    assert!(
        events[0].ends_with("on cuda:0") && events[1].ends_with("on cuda:1"),
        "{events:?}"
    );
    // The third member gets the GPU of the first that ends, before the other one has ended.
    let freed = if events[2].starts_with("run.seed=1") {
        "cuda:0"
    } else {
        "cuda:1"
    };
    let third = events
        .iter()
        .position(|event| event.starts_with("run.seed=3: training"));
    assert!(
        events[third.unwrap()].ends_with(freed) && third == Some(3),
        "{events:?}"
    );
    let config = fs::read_to_string(bench.path("runs/t-sweep/run.seed=2/config.toml")).unwrap();
    assert!(
        config.contains("cuda:1") && !config.contains("cuda:0"),
        "{config}"
    );
}
