//! End-to-end tests of clusters of real processes with a tiny random model. They check that
//! training improves the reward, that status requests work during a run, and that crashes don't
//! change the final adapter. Faults are triggered by progress, never by sleeping.

use crate::support::{Bench, Role, STEPS, tina};
use serde_json::Value;
use tina_proto::v1::{NoSignal, Phase, StepRecord};

/// Returns the mean reward of these steps.
fn reward(steps: &[StepRecord]) -> f64 {
    steps.iter().map(|step| step.reward_mean).sum::<f64>() / steps.len() as f64
}

#[test]
fn a_cluster_trains_and_serves_status_requests_meanwhile() {
    let bench = Bench::new();
    // A worker whose batch is full may raise its number of concurrent sequences, up to
    // `rollout.max_slots`.
    let slots = "rollout.max_slots=16";
    let mut up = bench.up(
        "learns",
        &["--set", "cost.usd_per_hour=3600", "--set", slots],
    );
    let status = up.wait_for_step(3);
    assert_eq!(status.steps, STEPS);
    assert_eq!(status.workers.len(), 1);
    let worker = &status.workers[0];
    assert_eq!(worker.slots, 16);
    // Between steps, the worker may be loading the newest adapter.
    assert!(
        ["ready", "syncing"].contains(&worker.state.as_str()),
        "{}",
        worker.state
    );
    assert_eq!(
        worker.probe_diff_max, 0.0,
        "on a CPU the probe agrees to the bit"
    );
    assert!(
        status
            .learner
            .as_ref()
            .is_some_and(|learner| learner.trainable_parameters > 0)
    );
    let address = up.address();
    let shown = tina()
        .args(["status", "--json", "--coordinator", &address])
        .output()
        .unwrap();
    assert!(
        shown.status.success(),
        "{}",
        String::from_utf8_lossy(&shown.stderr)
    );
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).unwrap();
    assert_eq!(shown["run_id"], status.run_id.as_str());
    // `--watch` must keep reporting until the run ends, even while the run is paused.
    let watch = ["status", "--watch", "--json", "--coordinator", &address];
    let mut watcher = tina();
    watcher.args(watch);
    let watching = std::thread::spawn(move || watcher.output().unwrap().stdout);
    for (order, phase) in [("pause", Phase::Paused), ("resume", Phase::Sampling)] {
        let control = ["control", order, "--coordinator", &address];
        assert!(tina().args(control).status().unwrap().success());
        up.wait_for(order, |status| status.phase() == phase);
    }
    let summary = up.finish().summary();
    let watched = watching.join().unwrap();
    let last = String::from_utf8_lossy(&watched);
    let last: Value = serde_json::from_str(last.lines().last().unwrap()).unwrap();
    assert_eq!(
        (&last["phase"], &last["step"]),
        (&"done".into(), &STEPS.into())
    );
    // Late steps may have no gradient, because all rewards in a group are equal.
    let all = bench.steps("learns");
    assert_eq!(all.len() as u64, STEPS);
    let compared = |step: &&StepRecord| {
        let metrics = step.learner.as_ref();
        metrics.is_some_and(|metrics| metrics.tokens_trained > 0)
    };
    assert!(all.iter().any(|step| compared(&step)));
    for step in all.iter().filter(compared) {
        let metrics = step.learner.as_ref().unwrap();
        assert_eq!(
            metrics.logprob_diff_max, 0.0,
            "step {}: one forward",
            step.step
        );
    }
    let (first, later) = (reward(&all[..3]), reward(&all[57..60]));
    assert!(
        later > first + 0.2,
        "reward {first:.3} at first, {later:.3} later"
    );
    assert_eq!(summary["steps"], STEPS);
    for key in ["accuracy_before", "accuracy_after", "seconds"] {
        assert!(summary[key].is_number(), "{key} in {summary}");
    }
    assert_eq!(summary["tokens"], bench.tokens("learns"));
    let [seconds, usd] = ["seconds", "cost_usd"].map(|key| summary[key].as_f64().unwrap());
    assert!((seconds - usd).abs() < 0.06, "a dollar a second: {summary}");
    let adapter = std::path::Path::new(summary["adapter"].as_str().unwrap());
    assert!(adapter.join("adapter_config.json").is_file());
    assert!(adapter.join("adapter_model.safetensors").is_file());
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_worker_with_a_gpu_samples_for_a_learner_without() {
    let bench = Bench::new();
    let mut up = bench.up_on_gpu("gpu", &["--set", "run.steps=2"]);
    let status = up.wait_for_step(1);
    let difference = status.workers[0].probe_diff_max;
    assert!(difference > 0.0 && difference < 0.05, "{difference}");
    assert_eq!(up.finish().summary()["steps"], 2);
    for step in bench.steps("gpu") {
        let difference = step.learner.unwrap().logprob_diff_max;
        assert!(difference < 0.1, "{difference}");
    }
    bench.assert_no_gpu_faults();
}

/// Trains with the learner and a worker on one GPU, and then on two GPUs as in
/// `deploy/two-gpus.toml`. Neither an extra worker nor killing processes, at up to 40 of the steps,
/// may change the adapter. `TINA_GPU_STEPS` sets the number of steps: the default is 4, and
/// `.ci/nightly` uses more.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_on_gpus_neither_workers_nor_deaths_change_a_byte() {
    let steps: u64 = std::env::var("TINA_GPU_STEPS").map_or(4, |steps| steps.parse().unwrap());
    let stops = (1..steps).step_by(steps.div_ceil(40) as usize);
    let bench = Bench::new();
    let steps = format!("run.steps={steps}");
    let learner = [
        &steps,
        "eval.problems=0",
        "learner.device=cuda:0",
        // A low learning rate keeps the gradient nonzero until the last step.
        "learner.lr=1e-4",
        "sampling.max_tokens=4",
        // Each of the three workers gets one group.
        "algorithm.prompts_per_step=3",
        "algorithm.completions_per_prompt=4",
        "rollout.slots=4",
        "rollout.max_slots=4",
    ];
    let learner = learner.map(|set| ["--set", set]).concat();
    let mut up = bench.up_on_gpu("one", &learner);
    for step in stops.clone() {
        assert_eq!(up.wait_for_step(step).workers[0].probe_diff_max, 0.0);
    }
    up.finish().summary();
    let learned = bench.steps("one").into_iter();
    let learned: Vec<_> = learned.map(|step| step.learner.unwrap()).collect();
    assert!(learned.iter().all(|step| step.logprob_diff_max == 0.0));
    let last = learned.iter().rev().take(4);
    assert!(last.map(|step| step.tokens_trained).sum::<u64>() > 0);

    let workers = "rollout.workers=[{device='cuda:0'}, {device='cuda:1'}]";
    let two = [&learner[..], &["--set", workers]].concat();
    let mut up = bench.up_on_gpu("two", &two);
    let address = up.address();
    let _joined = bench.join_by(tina(), &address, "rollout-worker", "cuda:1");
    up.wait_for("three workers", |status| status.workers.len() == 3);
    for (step, role) in stops.zip(["rollout-worker", "learner", "coordinator"].iter().cycle()) {
        up.wait_for_step(step);
        if *role == "coordinator" {
            up.kill_coordinator();
            up = bench.up_on_gpu("two", &[&two[..], &["--resume"]].concat());
        } else {
            up.kill(role);
        }
    }
    up.finish().summary();
    assert_eq!(bench.samplers("two"), 3);
    assert!(bench.final_adapter("two") == bench.final_adapter("one"));
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_on_gpus_muon_trains_and_resumes_to_the_same_bytes() {
    let bench = Bench::new();
    let sets = [
        "eval.problems=0",
        "learner.device=cuda:0",
        "learner.optimizer=muon",
        "learner.lr=1e-4",
        "learner.schedule_steps=3",
        "sampling.max_tokens=4",
        "algorithm.prompts_per_step=3",
        "algorithm.completions_per_prompt=4",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    for (name, steps) in [("whole", "run.steps=3"), ("resumed", "run.steps=2")] {
        let options = [&sets[..], &["--set", steps]].concat();
        bench.up_on_gpu(name, &options).finish().summary();
    }
    assert!(bench.final_adapter("resumed") != bench.final_adapter("whole"));
    let options = [&sets[..], &["--set", "run.steps=3", "--resume"]].concat();
    bench.up_on_gpu("resumed", &options).finish().summary();
    assert!(bench.final_adapter("resumed") == bench.final_adapter("whole"));
    bench.assert_no_gpu_faults();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn on_gpus_a_model_with_four_bits_a_weight_learns() {
    let bench = Bench::new();
    let sets = [
        "run.steps=2",
        "eval.problems=0",
        "model.dtype=q4_0",
        "learner.device=cuda:0",
        "sampling.max_tokens=4",
        "algorithm.prompts_per_step=3",
        "algorithm.completions_per_prompt=4",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    bench.up_on_gpu("four-bits", &sets).finish().summary();
    let steps = bench.steps("four-bits").into_iter();
    let learned: Vec<_> = steps.map(|step| step.learner.unwrap()).collect();
    assert!(learned.iter().all(|step| step.logprob_diff_max == 0.0));
    assert!(learned.iter().any(|step| step.tokens_trained > 0));
    bench.assert_no_gpu_faults();
}

#[test]
fn killing_any_role_leaves_the_adapter_byte_identical() {
    let bench = Bench::new();
    bench.up("whole", &[]).finish().summary();
    let whole = bench.final_adapter("whole");

    for (role, log) in [("rollout-worker", "worker-0"), ("learner", "learner")] {
        let name = format!("killed-{role}");
        // Killing the learner also kills the worker that shares its process.
        let share = format!("rollout.share_model={}", role == "learner");
        let mut up = bench.up(&name, &["--set", &share]);
        up.wait_for_step(2);
        up.kill(role);
        assert_eq!(up.finish().summary()["steps"], STEPS);
        assert!(
            bench.final_adapter(&name) == whole,
            "SIGKILL of the {role} changed the adapter"
        );
        let log = bench.path(&format!("runs/{name}/logs/{log}.log"));
        let log = std::fs::read_to_string(log).unwrap();
        assert!(log.contains("signal: 9"), "it died in mid-run:\n{log}");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_worker_and_thread_counts_do_not_change_the_adapter() {
    let bench = Bench::new();
    bench.up("one", &[]).finish().summary();
    let mut up = bench.coordinator("two");
    // The run starts when the learner joins, so both workers load the model before that.
    let _workers = [1, 2].map(|_| bench.join(&mut up, "rollout-worker", 3));
    up.wait_for("two workers with the model", |status| {
        let loaded = |state: &str| ["syncing", "ready"].contains(&state);
        status.workers.iter().filter(|w| loaded(&w.state)).count() == 2
    });
    let _learner = bench.join(&mut up, "learner", 3);
    up.finish().summary();
    assert_eq!(bench.samplers("two"), 2);
    assert!(bench.final_adapter("two") == bench.final_adapter("one"));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_run_that_was_cut_and_resumed_ends_in_the_same_bytes() {
    let bench = Bench::new();
    bench.up("whole", &["--resume-or-start"]).finish().summary();
    let whole = bench.final_adapter("whole");

    let mut up = bench.up("interrupted", &[]);
    up.wait_for_step(3);
    up.signal("INT");
    let ended = up.finish();
    let steps = ended.summary_of_stopped()["steps"].as_u64().unwrap();
    assert!((3..STEPS).contains(&steps), "stopped after {steps} steps");
    assert!(
        ended.stderr.contains("--resume"),
        "it says how to go on:\n{}",
        ended.stderr
    );
    let again = bench.up("interrupted", &[]).finish();
    assert_eq!(
        again.status,
        Some(1),
        "a run that has begun is not begun again"
    );
    assert!(again.stderr.contains("--resume"), "{}", again.stderr);
    assert_eq!(
        bench.up("interrupted", &["--resume"]).finish().summary()["steps"],
        STEPS
    );
    assert!(
        bench.final_adapter("interrupted") == whole,
        "Ctrl-C and --resume"
    );

    let mut up = bench.up("killed", &[]);
    up.wait_for_step(3);
    up.kill_coordinator();
    // After the newest checkpoint is deleted, the learner resumes from an earlier step than the
    // coordinator has recorded, so it must repeat a step.
    let checkpoints = std::fs::read_dir(bench.path("runs/killed/checkpoints")).unwrap();
    let newest = checkpoints.map(|entry| entry.unwrap().path()).max();
    std::fs::remove_dir_all(newest.unwrap()).unwrap();
    assert_eq!(
        bench
            .up("killed", &["--resume-or-start"])
            .finish()
            .summary()["steps"],
        STEPS
    );
    assert!(
        bench.final_adapter("killed") == whole,
        "SIGKILL of the coordinator and --resume"
    );

    let more = ["--resume", "--set", "run.steps=122"];
    let longer = bench.up("killed", &more).finish().summary();
    assert_eq!(longer["steps"], 122, "a run that is done goes on");
    assert!(longer["accuracy_after"].is_number());
}

#[test]
fn problems_that_cannot_teach_are_left_out_and_measured_once() {
    let bench = Bench::new();
    let sets = [
        "run.steps=6",
        "data.pass_rate=[0.2, 0.8]",
        "eval.problems=0",
        // The first step is SFT on completions that were sampled to measure pass rates.
        "warmup.steps=1",
        "warmup.from=own",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    let measured = || {
        let folders = std::fs::read_dir(bench.path("runs/pass-rates")).unwrap();
        let names = folders.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let names: Vec<String> = names.collect();
        assert_eq!(names.len(), 1, "{names:?}");
        format!("runs/pass-rates/{}", names[0])
    };
    let mut up = bench.up("one", &sets);
    up.wait_for_step(2);
    up.kill_coordinator();
    let folder = measured();
    let (rates, times) = (bench.rates(&folder), bench.decode_times(&folder));
    assert_eq!((rates.len(), times.len()), (20, 80));
    let teach = |problem: &str| (0.2..=0.8).contains(&rates[problem]);
    let left = rates.keys().filter(|problem| teach(problem)).count();
    assert!((8..20).contains(&left), "{rates:?}");

    bench
        .up("one", &[&sets[..], &["--resume"]].concat())
        .finish()
        .summary();
    assert_eq!(
        bench.decode_times(&measured()),
        times,
        "nothing is measured again"
    );
    let asked = bench.consumed("one");
    assert!(
        asked
            .iter()
            .all(|(step, problem, _)| *step > 1 && teach(problem)),
        "{asked:?}"
    );
    let told = std::fs::read_to_string(bench.path("runs/one/problems.txt")).unwrap();
    assert!(
        told.starts_with(&format!("{left} examples to train on")),
        "{told}"
    );

    // Measure the pass rates again with three workers.
    std::fs::remove_dir_all(bench.path("runs/pass-rates")).unwrap();
    let three = ["--set", "rollout.workers=[{}, {}, {}]"];
    bench
        .up("three", &[&sets[..], &three].concat())
        .finish()
        .summary();
    assert_eq!(bench.rates(&measured()), rates);
    assert!(bench.final_adapter("three") == bench.final_adapter("one"));

    let narrow = [&sets[..], &["--set", "data.pass_rate=[0.99, 0.99]"]].concat();
    let ended = bench.up("none", &narrow).finish();
    assert_eq!(ended.status, Some(1));
    assert!(
        ended.stderr.contains("too few examples are left"),
        "{}",
        ended.stderr
    );
}

#[test]
fn cached_pass_rates_with_unscored_completions_say_how_to_measure_again() {
    let bench = Bench::new();
    let sets = [
        "run.steps=1",
        "data.pass_rate=[0.2, 0.8]",
        "eval.problems=0",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    bench.up("first", &sets).finish().summary();
    // A judge's outage leaves unscored completions like these.
    let mut cached = std::fs::read_dir(bench.path("runs/pass-rates")).unwrap();
    let cached = cached.next().unwrap().unwrap();
    let journal = rusqlite::Connection::open(cached.path().join("run.db")).unwrap();
    let outage = "UPDATE completions SET judged = 0 WHERE sample_index = 0";
    assert_eq!(journal.execute(outage, []).unwrap(), 20);
    drop(journal);

    let ended = bench.up("second", &sets).finish();
    let said = ended.stdout + &ended.stderr;
    let folder = format!("pass-rates/{}", cached.file_name().display());
    assert!(
        said.contains("20 of 80 cached") && said.contains(&folder),
        "{said}"
    );
}

#[test]
fn trial_samples_are_reused_and_do_not_change_the_run() {
    let bench = Bench::new();
    let problem = |i| format!("{{\"question\": \"say {i}\", \"answer\": \"{i}\"}}\n");
    let problems: String = (0..80).map(problem).collect();
    std::fs::write(bench.path("problems.jsonl"), problems).unwrap();
    let train = |name: &str| {
        let sets = ["run.steps=2", "data.pass_rate=[0.2, 0.8]"];
        let sets = sets.map(|set| ["--set", set]).concat();
        bench.up(name, &sets).finish().summary();
        bench.final_adapter(name)
    };
    let stored = || {
        let folders = std::fs::read_dir(bench.path("runs/pass-rates")).unwrap();
        let folders = folders.map(|entry| entry.unwrap().path().display().to_string());
        let samples = folders.map(|folder| bench.decode_times(&folder));
        let mut samples: Vec<_> = samples.collect();
        samples.sort_by_key(Vec::len);
        samples
    };
    let untried = train("untried");
    std::fs::remove_dir_all(bench.path("runs/pass-rates")).unwrap();

    let report = bench.try_out(&[]);
    let shares = ["/right/value", "/groups_with_signal/value"].map(|at| report.pointer(at));
    for share in shares.map(|share| share.unwrap().as_f64().unwrap()) {
        assert!(0.0 < share && share < 1.0, "{report}");
    }
    assert_eq!(report["answers"].as_array().unwrap().len(), 5);
    let samples = stored();
    assert_eq!(samples.iter().map(Vec::len).collect::<Vec<_>>(), [50 * 8]);
    assert_eq!(bench.try_out(&[]), report);
    assert_eq!(stored(), samples, "the answers are there already");

    assert!(train("tried") == untried);
    let with_others = stored();
    let (others, tried) = (&with_others[0], &with_others[1]);
    assert_eq!((others.len(), tried), (26 * 4, &samples[0]));
}

/// Returns settings for a run whose only reward is this regex.
fn regex_reward_settings(pattern: &str) -> [String; 4] {
    let pattern = format!("reward.0.pattern='{pattern}'");
    let set = "--set".to_owned();
    let limit = "run.max_steps_without_signal=3".to_owned();
    [set.clone(), pattern, set, limit]
}

#[test]
fn a_run_that_learns_nothing_ends_and_says_why() {
    let bench = Bench::new();
    let run = |name: &str, pattern: &str| {
        let settings = regex_reward_settings(pattern);
        let ended = bench.up(name, &settings.each_ref().map(|s| &**s)).finish();
        let why = bench.steps(name).into_iter().map(|step| step.no_signal());
        (ended, why.collect::<Vec<_>>())
    };
    let (ended, why) = run("never", "never");
    assert_eq!(ended.status, Some(1));
    for words in [
        "got the same reward",
        "3 steps in a row",
        "run.max_steps_without_signal",
    ] {
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
    }
    assert_eq!(why, [NoSignal::Alike; 3]);

    // A run that stops because every example is solved counts as finished.
    let (ended, why) = run("solved", "");
    let summary = ended.summary();
    assert!((3..=4).contains(&summary["steps"].as_u64().unwrap()));
    assert!(summary["accuracy_after"].is_number());
    assert!(why.iter().all(|why| *why == NoSignal::Solved), "{why:?}");
}

#[test]
fn a_run_ends_when_its_evaluations_get_no_better_and_resumed_it_stays_so() {
    let bench = Bench::new();
    let up = |more: &[&str]| {
        let settings = regex_reward_settings("never");
        let settings = settings.each_ref().map(|s| &**s);
        let every = ["--set", "eval.every=1", "--set", "run.steps=4", "--set"];
        bench
            .up("plateau", &[&settings[..], &every, more].concat())
            .finish()
    };
    let ended = up(&["eval.patience=2"]);
    assert_eq!(ended.summary()["steps"], 2);
    let status = tina()
        .arg("status")
        .arg(bench.path("runs/plateau"))
        .output();
    let status = String::from_utf8(status.unwrap().stdout).unwrap();
    assert!(status.contains("(eval.patience)"), "{status}");
    assert_eq!(up(&["eval.patience=2", "--resume"]).summary()["steps"], 2);
    let more = [
        "eval.patience=0",
        "--resume",
        "--set",
        "run.max_steps_without_signal=0",
    ];
    assert_eq!(up(&more).summary()["steps"], 4);
}

#[test]
fn a_run_stops_at_max_hours_and_resumes_with_a_higher_limit() {
    let bench = Bench::new();
    let steps = ["--set", "run.steps=1000000", "--set"];
    let up = |more: &[&str]| bench.up("short", &[&steps, more].concat()).finish();
    let summary = up(&["run.max_hours=0.001"]).summary();
    assert!(summary["accuracy_after"].is_number());
    let done = summary["steps"].as_u64().unwrap();
    assert!((1..1_000_000).contains(&done));

    let ended = up(&["run.max_hours=0.0001", "--resume"]);
    assert_eq!(ended.status, Some(1));
    assert!(ended.stderr.contains("set it higher"), "{}", ended.stderr);

    let more = format!("run.steps={}", done + 2);
    let ended = up(&["run.max_hours=1", "--resume", "--set", &more]);
    assert_eq!(ended.summary()["steps"], done + 2);
}

#[test]
fn a_program_scores_in_a_run_and_one_that_never_starts_ends_it() {
    let bench = Bench::new();
    // The reward program returns 0.5, or null if the completion contains a 1.
    let script = "while read -r line; do\n\
        id=${line##*'\"id\":'}; id=${id%?}\n\
        text=${line%%'\"gold\"'*}\n\
        case \"$text\" in *1*) value=null;; *) value=0.5;; esac\n\
        echo \"{\\\"id\\\": $id, \\\"reward\\\": $value}\"\n\
        done\n";
    std::fs::write(bench.path("half.sh"), script).unwrap();
    let run = |name: &str, command: &str| {
        let command = format!("reward.1.command={command}");
        let settings = [
            "reward.1.kind=external",
            "reward.1.name=mine",
            &command,
            "run.steps=3",
        ];
        let settings = settings.map(|set| ["--set", set]).concat();
        bench.up(name, &settings).finish()
    };
    let path = bench.path("half.sh");
    let good = run("good", &format!("[\"sh\", \"{}\"]", path.display()));
    assert_eq!(good.summary()["steps"], 3);
    for step in bench.steps("good") {
        let mine = &step.rewards[1];
        assert_eq!((mine.name.as_str(), mine.mean), ("mine", 0.5));
        assert!((1..64).contains(&mine.not_judged), "{mine:?}");
    }
    // The script isn't executable, so it can't start without `sh`.
    let broken = run("broken", &format!("[\"{}\"]", path.display()));
    assert_eq!(broken.status, Some(1));
    for words in ["reward \"mine\"", "can't be started"] {
        assert!(broken.stderr.contains(words), "{}", broken.stderr);
    }
}

#[test]
fn a_role_that_is_asked_to_end_says_by_its_exit_status_that_the_run_goes_on() {
    let bench = Bench::new();
    // The workers start first and wait for the run to appear.
    let [asked, left] = [0; 2].map(|_| bench.join_at("runs/roles", "rollout-worker", 1));
    let advertised = [
        "--resume-or-start",
        "--set",
        "run.steps=2",
        "--set",
        "cluster.advertise=localhost",
    ];
    let mut up = bench.coordinator_with("roles", &advertised);
    up.wait_for("workers", |status| status.workers.len() == 2);
    asked.signal("TERM");
    assert_eq!(asked.exit_status(), Some(3));
    up.signal("INT");
    assert_eq!(up.finish().status, Some(3));
    assert_eq!(left.exit_status(), Some(3), "the run isn't over");

    let mut up = bench.coordinator_with("roles", &advertised);
    let done = ["rollout-worker", "learner"].map(|role| bench.join(&mut up, role, 1));
    up.finish().summary();
    assert_eq!(done.map(Role::exit_status), [Some(0), Some(0)]);
}

/// Returns an evaluation report without the fields that depend on timing.
fn numbers(mut report: Value) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|key, _| !["seconds", "cost_usd"].contains(&key.as_str()));
                fields.values_mut().for_each(strip);
            }
            Value::Array(items) => items.iter_mut().for_each(strip),
            _ => {}
        }
    }
    strip(&mut report);
    report
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_an_evaluation_that_was_killed_goes_on_to_the_same_numbers() {
    const PROBLEMS: usize = 400;
    let bench = Bench::new();
    bench
        .up("trained", &["--set", "run.steps=2"])
        .finish()
        .summary();
    let suite: String = (0..PROBLEMS)
        .map(|i| format!("{{\"problem\": \"say {i}\", \"answer\": \"{}\"}}\n", i % 10))
        .collect();
    std::fs::write(bench.path("digits.jsonl"), suite).unwrap();
    let how = |samples: &'static str| {
        let suites = ["--suite", "digits.jsonl,held-out", "--adapter", "base,2"];
        let sampling = [
            "--samples",
            samples,
            "--temperature",
            "1",
            "--max-tokens",
            "60",
        ];
        // `run.max_hours` limits training only, so the evaluation must ignore it.
        let limit = ["--prompt", "config", "--set", "run.max_hours=1e-9"];
        [&suites[..], &sampling[..], &limit[..]].concat()
    };

    let ended = bench.eval("trained", "whole", &how("4")).finish();
    let whole = numbers(ended.summary());
    assert!(
        !bench.path("whole/logs/learner.log").exists(),
        "nothing is trained"
    );
    assert_eq!(whole["samples"], 4);
    let adapters = whole["adapters"].as_array().unwrap();
    assert_eq!(adapters.len(), 2);
    assert_eq!(adapters[0]["adapter"], "base");
    let digits = &adapters[1]["suites"][0];
    assert_eq!(
        (&digits["suite"], &digits["problems"]),
        (&"digits".into(), &PROBLEMS.into())
    );
    let [value, low, high] =
        ["value", "low", "high"].map(|key| digits["pass_at_1"][key].as_f64().unwrap());
    assert!(0.0 <= low && low <= value && value <= high && low < high);
    assert_eq!(
        digits["pass_at_k"].as_array().unwrap().len(),
        3,
        "k is 1, 2 and 4"
    );
    assert!(
        whole["changes"]
            .as_array()
            .unwrap()
            .iter()
            .any(|change| change["suite"] == "all")
    );
    let page = std::fs::read_to_string(bench.path("whole/report.md")).unwrap();
    assert!(page.contains("| base | digits | 400 |"), "{page}");

    let mut eval = bench.eval("trained", "killed", &how("4"));
    let all = (PROBLEMS + 4) * 4;
    eval.wait_for("a good part of the second adapter", |status| {
        status.step == 1 && status.phase_done as usize > all / 8
    });
    eval.kill_coordinator();
    let before = bench.decode_times("killed");
    assert!(
        all < before.len() && before.len() < 2 * all,
        "{}",
        before.len()
    );
    let again = bench.eval("trained", "killed", &how("4")).finish();
    assert_eq!(numbers(again.summary()), whole, "SIGKILL and going on");
    let after = bench.decode_times("killed");
    assert_eq!(after.len(), 2 * all);
    let kept = before
        .iter()
        .filter(|sample| after.contains(sample))
        .count();
    assert_eq!(kept, before.len(), "what was scored is not sampled again");

    let third = bench.eval("trained", "killed", &how("4")).finish();
    assert_eq!(numbers(third.summary()), whole, "a report may be had again");
    let other = bench.eval("trained", "killed", &how("2")).finish();
    assert!(
        other.status == Some(1) && other.stderr.contains("samples: was 4, is 2"),
        "{}",
        other.stderr
    );
}
