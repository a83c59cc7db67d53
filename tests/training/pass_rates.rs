//! Tests what is sampled before training: the pass rates of `data.pass_rate`, and `tina try`.

use std::fs;

use crate::fixtures::{Bench, ENDLESS, tina};

const FILTERED: [&str; 4] = ["--set", "data.pass_rate=[0.1,0.9]", "--set", "run.steps=1"];

#[test]
fn a_worker_with_a_join_file_measures_the_pass_rates_and_stays_for_the_run() {
    let bench = Bench::new();
    let joinable =
        "--join-file worker.join --set cluster.advertise=127.0.0.1 --set rollout.workers=[]";
    let options: Vec<&str> = joinable.split(' ').chain(FILTERED).collect();
    let mut up = bench.up("open", &options);
    up.wait("the join file", |_| bench.path("worker.join").exists());

    // The config has port 0, so the run would otherwise get another port than the measurement.
    let mut worker = tina();
    worker
        .current_dir(bench.path("."))
        .args(["rollout-worker", "--join", "worker.join"]);
    let _worker = bench.spawn_role(worker);
    assert_eq!(up.finish().summary()["steps"], 1);
}

#[test]
fn a_time_limit_ends_a_measurement_that_waits_for_workers() {
    let bench = Bench::new();
    let limited = "--set rollout.workers=[] --set run.max_hours=0.0002";
    let options: Vec<&str> = limited.split(' ').chain(FILTERED).collect();
    let ended = bench.up("r", &options).finish();
    assert_eq!(ended.status, Some(1));
    assert!(
        ended.stderr.contains("run.max_hours was reached"),
        "{}",
        ended.stderr
    );

    assert_eq!(bench.up("r", &FILTERED).finish().summary()["steps"], 1);
}

#[test]
fn a_run_keeps_its_pass_rates_when_a_key_changes_that_may_change_on_resume() {
    let bench = Bench::new();
    let up = |more: &[&str]| {
        let options = [&FILTERED[..], &["--set", "eval.every=5"], more].concat();
        bench.up("r", &options).finish().summary()
    };
    up(&[]);
    fs::remove_dir_all(bench.path("runs/pass-rates")).unwrap();

    let resumed = up(&[
        "--resume",
        "--set",
        "run.steps=2",
        "--set",
        "eval.patience=9",
    ]);
    assert_eq!(resumed["steps"], 2);
    assert!(!bench.path("runs/pass-rates").exists());
}

#[test]
fn a_trial_shows_the_rewards_and_no_empty_reference_answer() {
    let bench = Bench::new();
    let rows: String = (0..12)
        .map(|at| format!("{{\"question\": \"say {at}\", \"answer\": \"\"}}\n"))
        .collect();
    fs::write(bench.path("problems.jsonl"), rows).unwrap();
    let report = bench.try_out(&[]);
    let mean = report["mean_rewards"]["regex"].as_f64().unwrap();
    assert!((mean - report["right"]["value"].as_f64().unwrap()).abs() < 1e-9);

    let shown = bench
        .run(&["try", "run.toml", "--set", "run.name=r"])
        .stdout;
    for words in [
        &format!("Mean reward: regex {mean:.3}"),
        "reward: regex 1.000",
        "reward: regex 0.000",
    ] {
        assert!(shown.contains(words), "{shown}");
    }
    assert!(!shown.contains("reference answer:"), "{shown}");
}

#[test]
fn problems_that_cannot_teach_are_left_out_and_measured_once() {
    let bench = Bench::new();
    let sets = [
        "learner.schedule_steps=5",
        "data.pass_rate=[0.2, 0.8]",
        "eval.examples=0",
        // The first step is SFT on completions that were sampled to measure pass rates.
        "sft.steps=1",
        "sft.from=own",
    ];
    let sets = sets.map(|set| ["--set", set]).concat();
    let measured = || {
        let folders = std::fs::read_dir(bench.path("runs/pass-rates")).unwrap();
        let names = folders.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let names: Vec<String> = names.collect();
        assert_eq!(names.len(), 1, "{names:?}");
        format!("runs/pass-rates/{}", names[0])
    };
    let mut up = bench.up("one", &[&sets[..], &ENDLESS].concat());
    up.wait_for_step(2);
    up.kill_coordinator();
    let limit = format!("run.steps={}", bench.steps_done("runs/one") + 4);
    let sets = [&sets[..], &["--set", &limit]].concat();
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
        "eval.examples=0",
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

    // The keys of suites have no effect on pass rates, so the cache is still used.
    let sets = [&sets[..], &["--set", "eval.suite_prompt=paper"]].concat();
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
