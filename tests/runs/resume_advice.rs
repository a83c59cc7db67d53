//! Follows the advice that names `--resume` or `--from`, where no test of its subject does.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tina_run::fork::ForkSource;

use crate::fixtures::{Bench, ENDLESS, Ended, Up, judge::Judge};

/// Returns a folder whose config trains the run `r` for two small steps.
fn bench() -> Bench {
    let bench = Bench::new();
    edit(&bench, "run.toml", "steps = 120", "name = 'r'\nsteps = 2");
    edit(
        &bench,
        "run.toml",
        "prompts_per_step = 8",
        "prompts_per_step = 2",
    );
    edit(
        &bench,
        "run.toml",
        "[cluster]",
        "[cluster]\ndashboard_port = 0",
    );
    bench
}

fn edit(bench: &Bench, file: &str, old: &str, new: &str) {
    let text = fs::read_to_string(bench.path(file)).unwrap();
    assert!(text.contains(old), "{text}");
    fs::write(bench.path(file), text.replace(old, new)).unwrap();
}

fn run(bench: &Bench, line: &str) -> Ended {
    bench.run(&Vec::from_iter(line.split_whitespace()))
}

fn up(bench: &Bench, options: &str) -> Ended {
    run(bench, &format!("up run.toml {options}"))
}

#[track_caller]
fn assert_says(ended: &Ended, advice: &str) {
    let said = format!("{}{}", ended.stdout, ended.stderr);
    assert!(said.contains(advice), "{said}");
}

#[track_caller]
fn assert_trains(bench: &Bench, options: &str, steps: u64) {
    assert_eq!(up(bench, options).summary()["steps"], steps);
}

/// Runs the command that the output has in backticks, and that begins with `tina up`.
fn follow(bench: &Bench, ended: &Ended) -> Ended {
    let (_, rest) = ended.stderr.split_once("`tina up ").expect(&ended.stderr);
    let (arguments, _) = rest.split_once('`').unwrap();
    run(bench, &format!("up {arguments}"))
}

fn endless(bench: &Bench, options: &[&str]) -> Up {
    let mut run = bench.up("r", &[&ENDLESS, options].concat());
    run.wait_for_step(1);
    run
}

/// Returns the option with which the stopped run `r` trains one more step, and that step.
fn one_more_step(bench: &Bench) -> (String, u64) {
    let steps = bench.steps_done("runs/r") + 1;
    (format!("--set run.steps={steps}"), steps)
}

#[test]
fn the_advice_on_starting_and_continuing_a_run_works() {
    let bench = bench();
    assert_says(&up(&bench, "--resume"), "omit --resume to start one");
    assert_says(
        &up(&bench, "--stop-after 1"),
        "--resume without it trains all 2 steps",
    );
    assert_says(&up(&bench, ""), "--resume continues it");
    assert_says(&run(&bench, "resume"), "`tina up CONFIG --resume`");
    let refused = run(&bench, "control stop runs/r");
    assert_eq!(follow(&bench, &refused).summary()["steps"], 2);

    fs::rename(bench.path("problems.jsonl"), bench.path("moved.jsonl")).unwrap();
    let fork = "up runs/r/config.toml --from r --set run.steps=3";
    assert_says(
        &run(&bench, fork),
        "`tina up CONFIG --resume` with the new path",
    );
    edit(&bench, "run.toml", "problems.jsonl", "moved.jsonl");
    assert_trains(&bench, "--resume", 2);
    assert_eq!(run(&bench, fork).summary()["steps"], 3);
}

#[test]
fn the_advice_on_forking_works() {
    let bench = bench();
    assert_trains(&bench, "", 2);
    assert_says(
        &up(&bench, "--resume --set run.steps=1"),
        "continue from it with --from",
    );
    assert_says(&run(&bench, "fork"), "`tina up CONFIG --from RUN@15`");
    assert_says(
        &up(&bench, "--from gone@1"),
        "name one such as runs/NAME@STEP",
    );
    std::os::unix::fs::symlink("r", bench.path("runs/alias")).unwrap();
    let onto_parent = up(&bench, "--from alias@1 --overwrite");
    assert_says(&onto_parent, "give it another run.name");
    assert_trains(&bench, "--from runs/r@1 --set run.name=early", 2);

    let full = "--from r@2 --set run.name=full";
    assert_says(&up(&bench, full), "Raise them, and add --resume.");
    assert_trains(&bench, &format!("{full} --set run.steps=3 --resume"), 3);
    let other = up(&bench, "--from r@1 --set run.name=full --resume");
    assert_says(&other, "Omit --from to resume it");
    assert_trains(&bench, "--set run.name=full --resume --set run.steps=4", 4);
}

#[test]
fn the_advice_on_changing_a_running_job_works() {
    let bench = bench();
    let mut running = endless(&bench, &[]);
    running.wait_for_step(2);
    let control = |order: &str| run(&bench, &format!("control {order}"));
    let update = |set: &str| control(&format!("update runs/r --set {set}"));
    assert_says(
        &update("run.steps=1"),
        "fork the run with `tina up CONFIG --from RUN@STEP`",
    );
    assert_says(
        &update("sampling.top_k=9"),
        "`tina up CONFIG --from RUN` with this --set",
    );
    assert_says(
        &update("eval.max_tokens=2"),
        "`tina up CONFIG --resume` with this --set",
    );
    assert_says(
        &control("reload runs/r"),
        "fork the run with `tina up CONFIG --from RUN`",
    );
    assert_says(&control("stop runs/r"), "--resume continues from");
    assert_says(&running.finish(), "--resume");

    let (longer, steps) = one_more_step(&bench);
    assert_trains(&bench, "--from r@1", 2);
    let changes = "--set sampling.top_k=9 --set reward.0.pattern=e";
    assert_trains(&bench, &format!("--from r {changes} {longer}"), steps);
    assert_trains(
        &bench,
        &format!("--resume --set eval.max_tokens=2 {longer}"),
        steps,
    );
}

#[test]
fn a_resume_starts_the_workers_of_the_config_again_after_scaling() {
    let bench = bench();
    let running = endless(&bench, &[]);
    let scaled = run(&bench, "control scale runs/r --device cpu,cpu");
    assert_says(
        &scaled,
        "--resume would start the workers of rollout.workers again",
    );
    run(&bench, "control stop runs/r");
    running.finish().summary_of_stopped();

    let (longer, _) = one_more_step(&bench);
    let resumed = up(&bench, &format!("--resume {longer}"));
    assert_says(&resumed, "worker-0");
    assert!(!resumed.stdout.contains("worker-1"), "{}", resumed.stdout);
}

#[test]
fn a_reload_s_advice_to_fork_for_other_settings_works() {
    let bench = bench();
    let code = "def compute_score(solution_str):\n    return float('a' in solution_str)\n";
    fs::write(bench.path("reward.py"), code).unwrap();
    let python = "kind = 'python'\npath = 'reward.py'\nweight = 1";
    edit(
        &bench,
        "run.toml",
        "kind = \"regex\"\npattern = \"[a-d]\"",
        python,
    );
    let running = endless(&bench, &[]);
    edit(&bench, "run.toml", "weight = 1", "weight = 2");
    let refused = run(&bench, "control reload runs/r");
    run(&bench, "control stop runs/r");
    running.finish().summary_of_stopped();

    let (_, steps) = one_more_step(&bench);
    edit(
        &bench,
        "run.toml",
        "\nsteps = 2",
        &format!("\nsteps = {steps}"),
    );
    assert_eq!(follow(&bench, &refused).summary()["steps"], steps);
}

#[test]
fn a_resume_rebuilds_the_last_adapter_even_at_the_run_s_limit() {
    let bench = bench();
    assert_trains(&bench, "--set run.steps=9 --stop-after 2", 2);
    let trained = bench.final_adapter("r");
    let spent = "--set run.steps=9 --set run.max_hours=1e-9";

    // A lost upload leaves the journal one step ahead of the adapters and the checkpoints.
    for (limit, reason) in [("--set run.steps=2", "finished"), (spent, "time_limit")] {
        for folder in ["adapters/000002", "checkpoints"] {
            fs::remove_dir_all(bench.path("runs/r").join(folder)).unwrap();
        }
        let latest = bench.path("runs/r/adapters/latest");
        fs::remove_file(&latest).unwrap();
        std::os::unix::fs::symlink("000001", &latest).unwrap();
        let sample = run(&bench, "sample r@latest --max-tokens 1 hi");
        assert_says(&sample, "`tina up --resume` rebuilds the newest one");

        let summary = up(&bench, &format!("--resume {limit}")).summary();
        assert_eq!(summary["end"]["reason"], reason, "{summary}");
        assert!(bench.final_adapter("r") == trained);
        assert_eq!(bench.steps_done("runs/r"), 2);
    }
    assert_says(
        &up(&bench, &format!("--resume {spent}")),
        "set it higher to continue",
    );
    assert_trains(
        &bench,
        "--resume --set run.steps=3 --set run.max_hours=1",
        3,
    );
}

#[test]
fn a_run_continues_once_its_judge_works_again() {
    let cases = [
        (
            "each",
            400,
            "Your credit balance is too low",
            "add credit, then continue with --resume",
        ),
        (
            "group",
            400,
            "Bad request",
            "once the judge works, continue with --resume",
        ),
    ];
    for (compare, status, reply, advice) in cases {
        let is_repaired = Arc::new(AtomicBool::new(false));
        let works = is_repaired.clone();
        let judge = Judge::start(move |_| {
            if works.load(Relaxed) {
                return (200, "Verdict: yes\nRanking: 2 > 1".to_owned());
            }
            (status, reply.to_owned())
        });
        let bench = bench();
        let url = &judge.url;
        let reward = format!(
            "kind = 'judge'\nurl = '{url}'\ncriteria = ['Short.']\ncompare = '{compare}'\n[[reward]]\nkind = 'accuracy'\nweight = 0"
        );
        edit(
            &bench,
            "run.toml",
            "kind = \"regex\"\npattern = \"[a-d]\"",
            &reward,
        );
        let options = "--set algorithm.completions_per_prompt=2 --set eval.examples=0";

        assert_says(&up(&bench, options), advice);
        is_repaired.store(true, Relaxed);
        assert_trains(&bench, &format!("{options} --resume"), 2);
    }
}

#[test]
fn a_run_whose_teacher_was_replaced_continues_in_a_fork() {
    let bench = bench();
    bench.write_weights(8);
    bench.copy("model", "teacher");
    bench.write_weights(9);
    bench.copy("model", "other");
    bench.write_weights(7);
    let options = [
        "--set=teacher.source=teacher",
        "--set=learner.checkpoint_every=1",
    ];
    let mut running = endless(&bench, &options);
    running.wait_for_step(3);
    let weights = ["other", "teacher"].map(|model| bench.path(model).join("model.safetensors"));
    fs::rename(&weights[0], &weights[1]).unwrap();
    running.kill("learner");
    assert_says(
        &running.finish(),
        "continue with the new teacher in a fork from a step that has a checkpoint",
    );

    // The learner may have died before it wrote the checkpoint of the last step.
    let parent = ForkSource {
        folder: bench.path("runs/r"),
        step: 0,
    };
    let run_id = parent.open_journal().unwrap().run_id().unwrap();
    let step = *parent.checkpoints(&run_id).last().unwrap();
    let options = format!("--from r@{step} --set run.steps={}", step + 1);
    assert_trains(&bench, &options, step + 1);
}
