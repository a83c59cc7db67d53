//! Tests `tina control update` and `reload`. The reward waits at chosen steps until the test lets it go on,
//! so each change arrives at a known step.

use std::{collections::BTreeSet, fs};

use serde_json::{Value, json};
use tina_base::RoundId;
use tina_proto::v1::Phase;
use tina_run::journal::JournalReader;

use crate::fixtures::{Bench, Ended, Up, signal};

const SMALL: &str = "--set run.steps=6 --set learner.lr=0.01 --set algorithm.prompts_per_step=2 \
    --set algorithm.completions_per_prompt=4 --set sampling.max_tokens=4 --set cluster.dashboard_port=0 \
    --set reward=[{kind='python',path='reward.py',per='completion',slots=1}]";

const EXTERNAL: &str = "--set reward=[{kind='external',command=['python3','reward.py'],slots=2}]";

/// A reward's hundreds tell its version.
const REWARD: &str = r#"
import json, os, sys, time, zlib
VERSION = 1

def score(text, step):
    while os.path.exists(f"hold-{step}"):
        open(f"at-{step}", "w").close()
        time.sleep(0.01)
    return 100 * VERSION + zlib.crc32(text.encode()) // VERSION % 7

def compute_score(completions, trainer_state, **columns):
    return [score(text, trainer_state.global_step + 1) for text in completions]

if __name__ == "__main__":
    for line in sys.stdin:
        request = json.loads(line)
        reward = score(request["completion"], request["step"] + request["evaluation"])
        print(json.dumps({"id": request["id"], "reward": reward}), flush=True)
"#;

/// Scoring waits after each of these steps, for the next step or for an evaluation.
fn bench(held_after: &[u64]) -> Bench {
    let bench = Bench::new();
    write_reward(&bench, "VERSION = 1");
    for step in held_after {
        fs::write(bench.path(&format!("hold-{}", step + 1)), "").unwrap();
    }
    bench
}

fn write_reward(bench: &Bench, first_line: &str) {
    let source = REWARD.replace("VERSION = 1", first_line);
    fs::write(bench.path("reward.py"), source).unwrap();
}

/// The new code passes every hold, or it couldn't be tried.
fn write_second_version(bench: &Bench) {
    let source = REWARD.replace("VERSION = 1", "VERSION = 2");
    fs::write(bench.path("reward.py"), source.replace("hold-", "none-")).unwrap();
}

fn up(bench: &Bench, name: &str, options: &str) -> Up {
    let words = SMALL.split_whitespace().chain(options.split_whitespace());
    bench.up(name, &Vec::from_iter(words))
}

fn wait_after(bench: &Bench, run: &mut Up, step: u64) {
    let file = bench.path(&format!("at-{}", step + 1));
    run.wait("the reward's hold", |_| file.exists());
}

fn go_on_after(bench: &Bench, step: u64) {
    fs::remove_file(bench.path(&format!("hold-{}", step + 1))).unwrap();
}

fn control(bench: &Bench, line: &str) -> Ended {
    let words = ["control"].into_iter().chain(line.split_whitespace());
    bench.run(&Vec::from_iter(words.chain(["runs/r"])))
}

fn accepted(bench: &Bench, line: &str, expected: &str) {
    let ended = control(bench, line);
    assert_eq!(ended.status, Some(0), "{line}: {}", ended.stderr);
    assert!(ended.stdout.contains(expected), "{line}: {}", ended.stdout);
}

fn refused(bench: &Bench, line: &str, expected: &str) {
    let ended = control(bench, line);
    assert_eq!(ended.status, Some(1), "{line}: {}", ended.stdout);
    assert!(ended.stderr.contains(expected), "{line}: {}", ended.stderr);
}

fn journal(bench: &Bench, name: &str) -> JournalReader {
    let path = bench.path(&format!("runs/{name}/run.db"));
    JournalReader::open(&path).unwrap().unwrap()
}

fn changes(bench: &Bench, name: &str) -> Value {
    let status = bench.run(&["status", &format!("runs/{name}"), "--json"]);
    status.summary()["changes"].clone()
}

/// Returns the versions of the reward that have scored a round.
fn versions(bench: &Bench, round: RoundId) -> Vec<u64> {
    let completions = journal(bench, "r").batch(round).unwrap();
    let versions = completions.iter().map(|one| one.reward as u64 / 100);
    Vec::from_iter(BTreeSet::from_iter(versions))
}

fn assert_second_version_follows(bench: &Bench, last_of_first: u64) {
    for step in 1..=bench.steps_done("runs/r") {
        let expected = if step <= last_of_first { 1 } else { 2 };
        assert_eq!(versions(bench, RoundId::train(step)), [expected], "{step}");
    }
}

#[test]
fn an_update_gives_the_adapter_of_a_fork_despite_a_replay_and_a_resume() {
    let bench = bench(&[2, 4]);
    let options = "--set eval.examples=0 --set learner.checkpoint_every=100";
    let mut run = up(&bench, "r", &format!("{options} --stop-after 6"));
    wait_after(&bench, &mut run, 2);
    refused(&bench, "update --set run.seed=1", "--from RUN");
    refused(&bench, "update --set run.steps=1", "step 2 is done");
    let sets = "--set learner.lr=0.002 --set run.steps=8";

    let path = bench.path("runs/r/config.toml");
    let stored = fs::read_to_string(&path).unwrap();
    let edit = |text| fs::write(&path, stored.replace("\nlr = 0.01\n", text)).unwrap();
    edit("\nlr = 0.5\n");
    refused(
        &bench,
        &format!("update {sets}"),
        "would overwrite that: learner.lr: was 0.01, is 0.5",
    );
    edit("\nlr = 0.002\n");
    accepted(&bench, &format!("update {sets}"), "updated after step 2");

    let status = run.status().unwrap();
    assert_eq!((status.steps, status.changes[0].step), (8, 2));
    let event = &status.events.last().unwrap().text;
    assert!(event.contains("learner.lr: was 0.01, is 0.002"), "{event}");
    assert!(event.contains("still ends at --stop-after 6"), "{event}");

    go_on_after(&bench, 2);
    wait_after(&bench, &mut run, 4);
    run.kill("learner");
    go_on_after(&bench, 4);
    run.finish().summary();
    let resumed = up(&bench, "r", &format!("{options} --resume")).finish();
    assert_eq!(resumed.summary()["steps"], 8);

    let fork = up(&bench, "f", &format!("{options} --from r@2 {sets}"));
    fork.finish().summary();
    assert!(bench.final_adapter("r") == bench.final_adapter("f"));
    let listed = [
        "learner.lr: was 0.01, is 0.002",
        "learner.schedule_steps: was 6, is 8",
        "run.steps: was 6, is 8",
    ];
    assert_eq!(
        changes(&bench, "r"),
        json!([{"step": 2, "changes": listed}])
    );
    // The fork does what its parent did, so it lists no change of its own, and inherits the mark.
    assert_eq!(changes(&bench, "f"), changes(&bench, "r"));
}

/// The service answers only the reload's trial, and some later completions don't need it.
const FAILS_AFTER_TRIAL: &str = r#"
import zlib
tried = []

def score(text):
    if not tried:
        tried.append(text)
        return 1
    if text in tried or zlib.crc32(text.encode()) % 2:
        raise ConnectionError("the service is down")
    return 0

def compute_score(completions, **columns):
    return [score(text) for text in completions]
"#;

#[test]
fn an_outage_that_follows_a_reload_spends_no_step() {
    let bench = bench(&[2]);
    let options = "--set eval.examples=0 --set run.max_reward_outage_s=0.5";
    let mut run = up(&bench, "r", options);
    wait_after(&bench, &mut run, 2);
    fs::write(bench.path("reward.py"), FAILS_AFTER_TRIAL).unwrap();
    accepted(&bench, "reload", "reloaded after step 2");
    go_on_after(&bench, 2);

    let ended = run.finish();
    assert_eq!(bench.steps_done("runs/r"), 2, "{}", ended.stdout);
    assert!(ended.stderr.contains("is down"), "{}", ended.stderr);
}

#[test]
fn a_reload_gives_the_adapter_of_a_resume_and_a_broken_edit_changes_nothing() {
    let bench = bench(&[3]);
    let options = "--set eval.every=2 --set run.keep_last=1";
    let mut run = up(&bench, "r", options);
    wait_after(&bench, &mut run, 3);
    write_reward(&bench, "VERSION = (");
    refused(
        &bench,
        "reload",
        "keeps its code: reward \"python\": reward.py can't be loaded: SyntaxError",
    );
    write_reward(&bench, "VERSOIN = 2");
    refused(&bench, "reload", "has scored before: NameError");
    write_second_version(&bench);
    accepted(&bench, "reload", "reloaded after step 3: reward.py");
    run.finish().summary();

    assert_second_version_follows(&bench, 3);
    let evals = journal(&bench, "r").evals().unwrap();
    let evals = Vec::from_iter(evals.iter().map(|eval| (eval.step, eval.superseded)));
    let expected = [(0, true), (2, true), (3, false), (4, false), (6, false)];
    assert_eq!(evals, expected);

    go_on_after(&bench, 3);
    write_reward(&bench, "VERSION = 1");
    let stopped = up(
        &bench,
        "resumed",
        &format!("{options} --stop-after 3 --set eval.after=false"),
    );
    stopped.finish().summary();
    write_second_version(&bench);
    let resumed = up(
        &bench,
        "resumed",
        &format!("{options} --resume --set eval.after=true"),
    );
    resumed.finish().summary();
    assert!(bench.final_adapter("r") == bench.final_adapter("resumed"));

    let edit = ["reward.py (reward.0.path): changed"];
    for name in ["r", "resumed"] {
        assert_eq!(changes(&bench, name), json!([{"step": 3, "changes": edit}]));
    }
    let former_best = |name| journal(&bench, name).former_best_steps().unwrap();
    assert_eq!(former_best("r"), former_best("resumed"));

    let fork = up(&bench, "f", &format!("{options} --from r@2 --stop-after 3"));
    fork.finish().summary();
    let forks = journal(&bench, "f").forks().unwrap();
    let changes = forks[0].changes.iter().map(ToString::to_string);
    assert_eq!(Vec::from_iter(changes), edit);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_reload_of_a_pipeline_leaves_no_score_of_the_old_program() {
    let bench = bench(&[4]);
    let options = "--set algorithm.max_staleness=3 --set run.steps=10 --set eval.every=3";
    let mut run = up(&bench, "r", &format!("{EXTERNAL} {options}"));
    wait_after(&bench, &mut run, 4);
    write_reward(&bench, "import no_such_module");
    refused(&bench, "reload", "no_such_module");
    write_second_version(&bench);
    accepted(&bench, "reload", "reloaded after step");
    run.finish().summary();

    let step = changes(&bench, "r")[0]["step"].as_u64().unwrap();
    assert_second_version_follows(&bench, step);
    for eval in journal(&bench, "r").evals().unwrap() {
        let expected = if eval.superseded { 1 } else { 2 };
        assert_eq!(versions(&bench, RoundId::eval(eval.step)), [expected]);
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_old_scores_are_gone_when_a_reload_answers_during_a_step() {
    let bench = bench(&[]);
    let options = "--set algorithm.max_staleness=3 --set run.steps=10000 --set eval.examples=0";
    let mut run = up(&bench, "r", options);
    run.wait_for_step(1);
    let learner = run.pids("learner")[0];
    signal(learner, "STOP");
    let has_scores = |step| !versions(&bench, RoundId::train(step)).is_empty();
    run.wait("a step ahead of the learner's", |_| {
        has_scores(bench.steps_done("runs/r") + 2)
    });

    let reloaded = control(&bench, "reload");
    let has_old_scores = has_scores(bench.steps_done("runs/r") + 2);
    signal(learner, "CONT");
    assert_eq!(reloaded.status, Some(0), "{}", reloaded.stderr);
    assert!(!has_old_scores);
    run.wait_for_step(bench.steps_done("runs/r") + 3);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_reload_tries_the_advantage_function_and_a_reward_without_weight() {
    let bench = bench(&[2]);
    let write_advantages = |rewards: &str| {
        let source = format!(
            "def compute_advantages(groups, step):\n    return [{rewards} for group in groups]\n"
        );
        fs::write(bench.path("advantage.py"), source).unwrap();
    };
    let write_metric = |value: &str| {
        let source = format!(
            "def compute_score(completions, **columns):\n    return [{value} for text in completions]\n"
        );
        fs::write(bench.path("metric.py"), source).unwrap();
    };
    write_advantages("group['rewards']");
    write_metric("len(text)");
    let options = "--set algorithm.advantage_path=advantage.py \
        --set reward=[{kind='python',path='reward.py',per='completion',slots=1},\
        {kind='python',name='metric',path='metric.py',per='completion',weight=0}]";
    let mut run = up(&bench, "r", options);
    wait_after(&bench, &mut run, 2);
    write_second_version(&bench);

    write_advantages("gruop['rewards']");
    refused(&bench, "reload", "name 'gruop' is not defined");
    write_advantages("group['rewards']");
    write_metric("len(txet)");
    refused(&bench, "reload", "\"metric\" fails on a completion");
    write_metric("len(text)");
    accepted(&bench, "reload", "reloaded after step 2");
    assert_eq!(run.finish().summary()["steps"], 6);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_only_the_limits_of_a_sweeps_member_can_change() {
    let bench = bench(&[2]);
    let start_sweep = || {
        let mut command = bench.command("sweep", "r");
        command
            .args(SMALL.split_whitespace())
            .args(["--vary", "learner.warmup_steps=0,1"]);
        Bench::launch(command, bench.path("runs/r-sweep"))
    };
    let mut sweep = start_sweep();
    wait_after(&bench, &mut sweep, 2);
    let mut configs = fs::read_dir(bench.path("runs/r-sweep/configs")).unwrap();
    let config = configs.next().unwrap().unwrap().path();
    let member = bench.path("runs/r-sweep").join(config.file_stem().unwrap());
    std::os::unix::fs::symlink(member, bench.path("runs/r")).unwrap();

    for line in [
        "reload",
        "update --set learner.lr=0.1",
        "update --set run.steps=9",
    ] {
        refused(&bench, line, "belongs to a sweep");
    }
    accepted(
        &bench,
        "update --set run.max_hours=5",
        "updated after step 2",
    );
    go_on_after(&bench, 2);
    sweep.finish().summary();
    start_sweep().finish().summary();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_reload_ends_an_outage() {
    let bench = bench(&[]);
    let source = REWARD.replace(
        "    while os.path",
        "    assert step < 3\n    while os.path",
    );
    fs::write(bench.path("reward.py"), source).unwrap();
    let mut run = up(&bench, "r", "");
    run.wait_for("the outage", |status| {
        let mut warnings = status.warnings.iter();
        warnings.any(|text| text.contains("failed on a completion"))
    });

    write_second_version(&bench);
    accepted(&bench, "reload", "reloaded after step 2");
    assert_eq!(run.finish().summary()["steps"], 6);
    assert_second_version_follows(&bench, 2);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_run_is_extended_during_its_last_evaluation_and_shortened_during_a_pause() {
    let bench = bench(&[6]);
    let mut run = up(&bench, "r", "--set learner.ranks=2");
    wait_after(&bench, &mut run, 6);
    refused(&bench, "update --set learner.lr=0.1", "no step is left");
    refused(&bench, "update --set run.max_hours=1e-9", "already reached");
    accepted(
        &bench,
        "update --set run.steps=1000 --set eval.every=0",
        "after step 6",
    );
    accepted(&bench, "pause", "pauses");
    go_on_after(&bench, 6);
    run.wait_for("the pause", |status| status.phase() == Phase::Paused);

    accepted(
        &bench,
        "update --set run.steps=9 --set eval.every=4",
        "after step 6",
    );
    accepted(&bench, "resume", "continues");
    assert_eq!(run.finish().summary()["steps"], 9);
    let evals = journal(&bench, "r").evals().unwrap();
    assert_eq!(
        Vec::from_iter(evals.iter().map(|eval| eval.step)),
        [0, 6, 8, 9]
    );

    let fork = up(&bench, "f", "--from r@6 --set run.steps=9");
    fork.finish().summary();
    assert!(bench.final_adapter("r") == bench.final_adapter("f"));
}
