//! Tests what may change between two starts of a run, and that an interruption changes nothing.

use std::{fs, path::Path};

use serde_json::Value;
use tina_run::journal::JournalReader;

use crate::fixtures::{Bench, Ended, tina};

const SMALL: &str = "--set run.name=r --set run.steps=4 --set algorithm.prompts_per_step=3 \
    --set algorithm.completions_per_prompt=4 --set sampling.max_tokens=16 --set cluster.dashboard_port=0";
const PYTHON_REWARD: &str = "--set reward=[{kind='python',path='score.py'}]";

fn up(bench: &Bench, options: &str) -> Ended {
    let line = format!("up run.toml {SMALL} {options}");
    bench.run(&Vec::from_iter(line.split_whitespace()))
}

fn write_reward(bench: &Bench, letters: &str) {
    let source = format!(
        "def compute_score(solution_str): return any(c in solution_str for c in '{letters}')"
    );
    fs::write(bench.path("score.py"), source).unwrap();
}

/// Returns the step of each evaluation, and whether it is superseded.
fn evaluations(bench: &Bench) -> Vec<(u64, bool)> {
    let journal = JournalReader::open(&bench.path("runs/r/run.db")).unwrap();
    let evals = journal.unwrap().evals().unwrap().into_iter();
    evals.map(|eval| (eval.step, eval.superseded)).collect()
}

#[test]
fn the_keys_of_evaluations_may_change_and_leave_training_as_it_is() {
    let bench = Bench::new();
    up(&bench, "--set run.name=whole --set run.steps=8").summary();
    up(&bench, "--set run.steps=8 --stop-after 2").summary();
    up(
        &bench,
        "--set run.steps=8 --resume --set eval.every=1 --stop-after 4",
    )
    .summary();
    assert_eq!(evaluations(&bench), [0, 2, 3, 4].map(|step| (step, false)));

    // The interval is remembered, and results with another limit aren't compared with the old ones.
    up(&bench, "--set run.steps=8 --resume --set eval.max_tokens=3").summary();
    let expected = [0, 2, 3, 4, 5, 6, 7, 8].map(|step| (step, step < 4));
    assert_eq!(evaluations(&bench), expected);
    assert!(bench.final_adapter("r") == bench.final_adapter("whole"));
}

#[test]
fn a_run_without_any_checkpoint_replays_its_journal() {
    let bench = Bench::new();
    up(&bench, "--set run.name=whole --set sft.steps=1").summary();
    up(&bench, "--set sft.steps=1 --stop-after 3").summary();
    let sampled = bench.decode_times("runs/r");
    fs::remove_dir_all(bench.path("runs/r/checkpoints")).unwrap();

    up(&bench, "--resume").summary();
    assert!(bench.final_adapter("r") == bench.final_adapter("whole"));
    assert!(bench.decode_times("runs/r").starts_with(&sampled));
}

#[test]
fn a_finished_run_keeps_its_result_without_checkpoints_or_further_evaluations() {
    let bench = Bench::new();
    up(&bench, "").summary();
    fs::remove_dir_all(bench.path("runs/r/checkpoints")).unwrap();
    up(&bench, "--resume --set eval.examples=0").summary();
    assert_eq!(evaluations(&bench), [(0, true), (4, true)]);
    let rebuilt = fs::read_dir(bench.path("runs/r/checkpoints")).unwrap();
    assert_eq!(rebuilt.count(), 0, "the steps were replayed");
}

#[test]
fn a_replay_from_the_wrong_initial_adapter_is_refused_until_that_is_restored() {
    let bench = Bench::new();
    up(&bench, "--set run.name=first --set run.steps=2").summary();
    bench.copy("runs/first/adapters/000001", "start");
    up(&bench, "--set lora.init_from=start --set run.name=whole").summary();
    up(&bench, "--set lora.init_from=start --stop-after 2").summary();
    fs::remove_dir_all(bench.path("runs/r/checkpoints")).unwrap();

    bench.copy("runs/first/adapters/000002/.", "start");
    let refused = up(&bench, "--resume");
    assert!(
        refused.stderr.contains("initial adapter"),
        "{}",
        refused.stderr
    );
    bench.copy("runs/first/adapters/000001/.", "start");
    up(&bench, "--resume").summary();
    assert!(bench.final_adapter("r") == bench.final_adapter("whole"));
}

#[test]
fn a_checkpoint_reaches_the_store_before_the_next_step_does() {
    let bench = Bench::new();
    fs::create_dir(bench.path("store")).unwrap();
    let never_answers = "import json, sys\nfor line in sys.stdin:\n    request = json.loads(line)\n    \
        if request['step'] < 2: print(json.dumps({'id': request['id'], 'reward': 1}), flush=True)";
    fs::write(bench.path("stall.py"), never_answers).unwrap();
    let options = format!(
        "{SMALL} --set lora.rank=512 --set learner.checkpoint_every=1 --set run.store={} \
         --set reward=[{{kind='external',command=['python3','stall.py']}}]",
        bench.path("store").display()
    );

    let mut up = bench.up("r", &Vec::from_iter(options.split_whitespace()));
    up.wait("a checkpoint in the store", |_| {
        let manifest = fs::read_to_string(bench.path("store/r/run.json")).unwrap_or_default();
        manifest.contains("checkpoints/000001")
    });
    assert_eq!(bench.steps("r").len(), 1);
}

#[test]
fn a_solved_run_ends_at_the_same_step_if_it_was_interrupted() {
    let bench = Bench::new();
    let solved =
        "--set run.steps=20 --set run.max_steps_without_signal=4 --set reward.0.pattern=.*";
    assert_eq!(
        up(&bench, &format!("{solved} --stop-after 3")).summary()["steps"],
        3
    );
    for _ in 0..2 {
        assert_eq!(
            up(&bench, &format!("{solved} --resume")).summary()["steps"],
            4
        );
    }
    let raised = format!("{solved} --resume --set run.max_steps_without_signal=6");
    assert_eq!(up(&bench, &raised).summary()["steps"], 6);
}

#[test]
fn a_failed_overwrite_leaves_the_old_run_its_pass_rates() {
    let bench = Bench::new();
    let options = format!("{PYTHON_REWARD} --set data.pass_rate=[0.1,0.9]");
    write_reward(&bench, "abcdef");
    up(&bench, &format!("{options} --stop-after 2")).summary();
    fs::write(bench.path("score.py"), "import no_such_module").unwrap();
    assert_eq!(
        up(&bench, &format!("{options} --overwrite")).status,
        Some(1)
    );

    write_reward(&bench, "abc");
    assert_eq!(
        up(&bench, &format!("{options} --resume")).summary()["steps"],
        4
    );
}

#[test]
fn a_project_with_a_python_reward_and_a_teacher_resumes_after_a_move_from_any_folder() {
    let bench = Bench::new();
    write_reward(&bench, "abcdef");
    up(&bench, "--set run.name=teacher --set run.steps=1").summary();
    let options = format!("{PYTHON_REWARD} --set teacher.adapter=runs/teacher/adapters/latest");
    up(&bench, &format!("{options} --stop-after 2")).summary();

    let elsewhere = tempfile::tempdir().unwrap();
    let moved = elsewhere.path().join("moved");
    bench.copy(".", moved.to_str().unwrap());
    let line =
        format!("up moved/run.toml {SMALL} {options} --set run.dir=moved/runs --resume --json");
    let mut command = tina();
    command
        .current_dir(elsewhere.path())
        .args(line.split_whitespace());
    let summary: Value = Bench::launch(command, Path::new("").into())
        .finish()
        .summary();
    assert_eq!(summary["steps"], 4);
}
