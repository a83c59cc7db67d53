//! Tests what happens to the open steps of a pipeline when a run ends, and when it resumes with a change.

use std::fs;

use serde_json::Value;
use tina_base::RoundId;
use tina_run::{journal::JournalReader, settings_history::SettingsHistory};

use crate::fixtures::{Bench, Up};

const PIPELINED: &str = "--set run.steps=6 --set algorithm.max_staleness=4 --set eval.examples=0 \
    --set algorithm.completions_per_prompt=2 --set algorithm.max_resamples=2 \
    --set reward=[{kind='python',path='reward.py'}]";

const REWARD: &str = "import zlib
def compute_score(solution_str):
    return 100 + zlib.crc32(solution_str.encode()) % 2
";

fn bench() -> Bench {
    let bench = Bench::new();
    fs::write(bench.path("reward.py"), REWARD).unwrap();
    bench
}

fn up(bench: &Bench, name: &str, options: &str) -> Up {
    let words = PIPELINED
        .split_whitespace()
        .chain(options.split_whitespace());
    bench.up(name, &Vec::from_iter(words))
}

fn train(bench: &Bench, name: &str, options: &str) -> Value {
    up(bench, name, options).finish().summary()
}

fn journal(bench: &Bench, name: &str) -> JournalReader {
    JournalReader::open(&bench.path(&format!("runs/{name}/run.db")))
        .unwrap()
        .unwrap()
}

/// Leaves the run `r` as a crash would: two steps are recorded, the next ones are sampled, and the
/// learner has a checkpoint of the third.
fn crash_with_open_steps(bench: &Bench) {
    train(bench, "r", "--stop-after 5");
    let db = rusqlite::Connection::open(bench.path("runs/r/run.db")).unwrap();
    db.execute_batch("DELETE FROM steps WHERE step > 2; DELETE FROM updates WHERE step > 2")
        .unwrap();
    fs::remove_dir_all(bench.path("runs/r/adapters")).unwrap();
}

fn assert_replay_gives_the_recorded_adapter(bench: &Bench) {
    fs::remove_dir_all(bench.path("runs/r/checkpoints")).unwrap();
    train(bench, "replayed", "--from r@6");
    assert!(bench.final_adapter("replayed") == bench.final_adapter("r"));
}

#[test]
fn no_open_step_is_trained_on_the_scores_from_before_an_edit_of_the_reward() {
    let bench = bench();
    crash_with_open_steps(&bench);
    fs::write(bench.path("reward.py"), REWARD.replace("100 + ", "")).unwrap();
    train(&bench, "r", "--resume");

    let highest: Vec<f64> = bench
        .steps("r")
        .iter()
        .map(|step| step.reward_max())
        .collect();
    assert_eq!(highest, [101.0, 101.0, 1.0, 1.0, 1.0, 1.0]);
    assert_replay_gives_the_recorded_adapter(&bench);
}

#[test]
fn a_pipeline_that_resumes_synchronously_records_the_groups_that_it_trains_on() {
    let bench = bench();
    crash_with_open_steps(&bench);
    train(&bench, "r", "--resume --set algorithm.max_staleness=0");
    assert_replay_gives_the_recorded_adapter(&bench);

    let journal = journal(&bench, "r");
    let settings = SettingsHistory::read(&journal, &bench.path("runs/r")).unwrap();
    for record in bench.steps("r") {
        let sampled = journal.batch(RoundId::train(record.step)).unwrap();
        assert_eq!(sampled.len() as u32, 2 * (8 + record.groups_resampled()));

        let groups = journal
            .trained_groups(record.step, settings.latest().unwrap())
            .unwrap();
        assert_eq!(groups.len(), 8);
        for group in groups {
            // Two rewards that differ by 1 have a standard deviation of the square root of 1/2.
            let difference = group.completions[0].reward - group.completions[1].reward;
            let expected = difference / 2.0 / (0.5_f64.sqrt() + 1e-4);
            assert_eq!(group.advantages.unwrap(), [expected, -expected]);
        }
    }
}

#[test]
fn an_unrecorded_step_is_trained_again_if_the_schedule_changes() {
    let bench = bench();
    crash_with_open_steps(&bench);
    train(&bench, "r", "--resume --set run.steps=60 --stop-after 6");
    assert_replay_gives_the_recorded_adapter(&bench);
}

#[test]
fn a_limit_leaves_later_open_steps_untrained_until_it_is_raised() {
    let bench = bench();
    let summary = train(&bench, "r", "--set run.max_hours=1e-9");
    assert_eq!(summary["end"]["reason"], "time_limit");
    // The learner may already have the second batch when the first step is recorded.
    assert!(
        (1..=2).contains(&summary["steps"].as_u64().unwrap()),
        "{summary}"
    );
    assert_eq!(
        train(&bench, "r", "--resume --set run.max_hours=1")["steps"],
        6
    );
}

#[test]
fn a_run_that_waits_for_workers_ends_at_its_budget() {
    let bench = bench();
    let options = "--set rollout.workers=[] --set cost.usd_per_hour=3600 --set cost.budget_usd=0.5";
    assert_eq!(train(&bench, "r", options)["end"]["reason"], "cost_limit");
    let warnings = fs::read_to_string(bench.path("runs/r/warnings.txt")).unwrap();
    assert!(warnings.contains("was missing"), "{warnings}");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_step_that_never_ends_is_cut_off_after_the_limit() {
    let bench = bench();
    let hanging = "import time\ndef compute_score(solution_str):\n    time.sleep(600)\n";
    fs::write(bench.path("reward.py"), hanging).unwrap();
    let summary = train(
        &bench,
        "r",
        "--set run.max_hours=1e-9 --set reward.0.timeout_s=600",
    );
    assert_eq!(summary["end"]["reason"], "time_limit");
    assert_eq!(summary["steps"], 0);
}

/// This program serves as a reward for whole steps, and as an environment. The run `first` notes the
/// work of step 1. In any other run, later steps hang while they hold a lock. Step 1 waits for one of
/// them and then for the file `go`, and an evaluation waits until none of them is left.
const HANGING: &str = r#"
import fcntl, json, os, sys, time
for line in sys.stdin:
    request = json.loads(line)
    key = f"key-{request.get('seed') or request['step']}"
    with open("lock", "a") as lock:
        if not os.path.exists("noted"):
            open(key, "w").close()
        elif request["evaluation"]:
            fcntl.flock(lock, fcntl.LOCK_EX)
        elif os.path.exists(key):
            while not (os.path.exists("hanging") and os.path.exists("go")):
                time.sleep(0.01)
        else:
            fcntl.flock(lock, fcntl.LOCK_SH)
            open("hanging", "w").close()
            time.sleep(600)
    scores = [0] * len(request.get("completions", []))
    print(json.dumps({"id": request["id"], **({"rewards": scores} if scores else {"reward": 0})}), flush=True)
"#;
const HANGING_REWARD: &str = "[[reward]]\nkind = 'external'\ncommand = ['python3', 'hanging.py']\n\
    per = 'step'\nslots = 4\ntimeout_s = 600\n";
const HANGING_ENVIRONMENT: &str = "[environment]\ncommand = ['python3', 'hanging.py']\nprocesses = 6\nmax_tokens = 128\ntimeout_s = 600\n";

/// Starts a pipeline in which `scorer` runs [`HANGING`].
fn start_hanging(bench: &Bench, scorer: &str, option: &str) -> Up {
    fs::write(bench.path("hanging.py"), HANGING).unwrap();
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let regex = "[[reward]]\nkind = \"regex\"\npattern = \"[a-d]\"\n";
    fs::write(bench.path("run.toml"), config.replace(regex, scorer)).unwrap();

    let start = |name, more: &[&str]| {
        let small = [
            "--set=algorithm.prompts_per_step=1",
            "--set=algorithm.completions_per_prompt=2",
            "--set=eval.before=false",
        ];
        bench.up(name, &[&small, more].concat())
    };
    start("first", &["--set=run.steps=1"]).finish().summary();
    fs::write(bench.path("noted"), "").unwrap();
    start("r", &["--set=algorithm.max_staleness=1", option])
}

fn assert_last_evaluation_waits_for_no_dropped_step(scorer: &str) {
    let bench = Bench::new();
    fs::write(bench.path("go"), "").unwrap();
    let up = start_hanging(&bench, scorer, "--set=run.max_hours=1e-9");
    let summary = up.finish().summary();

    assert_eq!(summary["end"]["reason"], "time_limit");
    let evaluated = journal(&bench, "r").evals().unwrap();
    assert_eq!(Vec::from_iter(evaluated.iter().map(|eval| eval.step)), [1]);
}

#[test]
fn a_limit_cancels_the_scoring_of_dropped_steps() {
    assert_last_evaluation_waits_for_no_dropped_step(HANGING_REWARD);
}

#[test]
fn a_limit_cancels_the_episodes_of_dropped_steps() {
    assert_last_evaluation_waits_for_no_dropped_step(HANGING_ENVIRONMENT);
}

#[test]
fn a_stop_cancels_later_steps_before_the_current_one_is_done() {
    let bench = Bench::new();
    let mut up = start_hanging(&bench, HANGING_ENVIRONMENT, "--set=run.steps=6");
    up.wait("a later step", |_| bench.path("hanging").exists());
    up.signal("INT");

    let lock = fs::File::open(bench.path("lock")).unwrap();
    up.wait("the end of its episodes", |_| lock.try_lock().is_ok());
    fs::write(bench.path("go"), "").unwrap();
    assert_eq!(up.finish().summary_of_stopped()["steps"], 1);
}
