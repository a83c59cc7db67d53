//! Tests runs in which RL continues from SFT, in one config or from `lora.init_from`.

use std::{collections::BTreeSet, fs};

use tina_base::RoundId;
use tina_config::RunConfig;
use tina_run::journal::JournalReader;

use crate::fixtures::Bench;

/// Runs `tina up` with these `--set` values until it finishes.
fn train(bench: &Bench, name: &str, flags: &[&str], sets: &[&str]) {
    let mut arguments = flags.to_vec();
    arguments.extend(sets.iter().flat_map(|set| ["--set", set]));
    bench.up(name, &arguments).finish().summary();
}

/// Trains an adapter in `runs/sft` that prefers the letters of "assistant", with which the tiny
/// model's chat template begins every target.
fn bench_with_adapter() -> Bench {
    let bench = Bench::new();
    train(
        &bench,
        "sft",
        &[],
        &["run.steps=30", "sft.steps=30", ROOM_FOR_TARGETS],
    );
    bench
}

/// The tiny model's targets take a token for each letter.
const ROOM_FOR_TARGETS: &str = "sampling.max_tokens=16";
const FROM_SFT: &str = "lora.init_from=runs/sft/adapters/latest";

#[test]
fn the_kl_penalty_is_relative_to_the_initial_adapter_on_any_number_of_ranks() {
    let bench = bench_with_adapter();
    let common = [
        FROM_SFT,
        "run.steps=3",
        "algorithm.kl_beta=0.1",
        "reward.0.pattern=1",
    ];
    let first_kl = |name, set| {
        train(&bench, name, &[], &[&common[..], &[set]].concat());
        bench.steps(name)[0].learner.unwrap().kl()
    };
    assert!(first_kl("base", "algorithm.kl_reference=base") > 0.1);
    assert_eq!(first_kl("one", "learner.ranks=1"), 0.0);
    assert_eq!(first_kl("two", "learner.ranks=2"), 0.0);
    assert!(bench.final_adapter("one") == bench.final_adapter("two"));
}

#[test]
fn a_trial_measures_the_initial_adapter() {
    let bench = bench_with_adapter();
    let accuracy = |sets: &[&str]| {
        let all = ["reward.0.pattern=[asitn]{2}"].iter().chain(sets);
        let arguments: Vec<&str> = all.flat_map(|set| ["--set", set]).collect();
        bench.try_out(&arguments)["right"]["value"]
            .as_f64()
            .unwrap()
    };
    let base = accuracy(&[]);
    let initial = accuracy(&[FROM_SFT]);
    assert!(initial > base + 0.2, "{base} {initial}");
    assert_eq!(accuracy(&[FROM_SFT, "data.pass_rate_policy=base"]), base);
}

#[test]
fn a_resumed_run_keeps_its_pass_rates_after_the_initial_adapter_is_deleted() {
    let bench = bench_with_adapter();
    let sets = [FROM_SFT, "data.pass_rate=[0.0, 1.0]", "run.steps=1"];
    train(&bench, "rl", &[], &sets);
    fs::remove_dir_all(bench.path("runs/sft")).unwrap();
    train(
        &bench,
        "rl",
        &["--resume"],
        &[&sets[..], &["run.steps=2"]].concat(),
    );
    assert_eq!(bench.steps("rl").len(), 2);
}

#[test]
fn each_stage_trains_on_its_own_dataset_and_is_evaluated() {
    let bench = Bench::new();
    // The questions include the four that are held out, which SFT must not see.
    let row = |i| format!("{{\"input\": \"say {i}\", \"reply\": \"abc\"}}\n");
    fs::write(
        bench.path("worked.jsonl"),
        (0..30).map(row).collect::<String>(),
    )
    .unwrap();
    let sets = [
        "run.steps=6",
        "sft.steps=4",
        ROOM_FOR_TARGETS,
        "sft.source=worked.jsonl",
        "sft.question_field=input",
        "sft.answer_field=reply",
    ];
    let arguments: Vec<&str> = sets.iter().flat_map(|set| ["--set", set]).collect();
    let summary = bench.up("both", &arguments).finish().summary();
    assert!(summary["accuracy_after_sft"].is_number(), "{summary}");

    let journal = JournalReader::open(&bench.path("runs/both/run.db"));
    let journal = journal.unwrap().unwrap();
    let evaluated: Vec<u64> = journal
        .evals()
        .unwrap()
        .iter()
        .map(|one| one.step)
        .collect();
    assert_eq!(evaluated, [0, 4, 6]);
    let held_out = journal.prompts(RoundId::eval(0)).unwrap();
    let mut of_sft = BTreeSet::new();
    for step in 1..=6 {
        for prompt in journal.prompts(RoundId::train(step)).unwrap() {
            assert_eq!(prompt.reference == "abc", step <= 4, "step {step}");
            assert!(held_out.iter().all(|other| other.text != prompt.text));
            if step <= 4 {
                of_sft.insert(prompt.text);
            }
        }
    }
    assert_eq!(of_sft.len(), 26);
}

/// Replacing the section unsets the fixture's learning rate. The tiny model's derived rate is 1e-3.
const DEFAULT_CONSTANT_RATE: &str = "learner={warmup_steps=0, min_lr_ratio=1.0}";

fn rates(bench: &Bench, name: &str) -> Vec<f64> {
    let steps = bench.steps(name);
    steps
        .iter()
        .map(|step| step.learner.unwrap().lr())
        .collect()
}

#[test]
fn rl_steps_that_are_added_to_an_sft_run_get_the_lower_default_rate() {
    let bench = Bench::new();
    let sets = |steps| {
        [
            DEFAULT_CONSTANT_RATE,
            "sft.steps=2",
            ROOM_FOR_TARGETS,
            steps,
        ]
    };
    train(&bench, "both", &[], &sets("run.steps=2"));
    train(&bench, "both", &["--resume"], &sets("run.steps=3"));
    assert_eq!(rates(&bench, "both"), [2e-3, 2e-3, 3.3e-4]);
}

#[test]
fn a_fork_derives_the_rates_again_that_its_parent_derived() {
    let bench = Bench::new();
    // A `--set` that replaces the section would also remove the rate that a fork inherits.
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let config = config.replace("lr = 2e-2", "warmup_steps = 0\nmin_lr_ratio = 1.0");
    fs::write(bench.path("run.toml"), config).unwrap();
    let fork = |name, from, set| {
        let sets = ["run.steps=2", ROOM_FOR_TARGETS, set];
        train(&bench, name, &["--from", from], &sets);
        rates(&bench, name)
    };

    train(&bench, "rl", &[], &["run.steps=1", ROOM_FOR_TARGETS]);
    let longer = ["run.steps=2", ROOM_FOR_TARGETS];
    train(&bench, "rl", &["--resume"], &longer);
    assert_eq!(rates(&bench, "rl"), [1e-3, 1e-3]);
    assert_eq!(fork("sft", "runs/rl@0", "sft.steps=1"), [2e-3, 3.3e-4]);
    assert_eq!(fork("no-sft", "runs/sft@0", "sft.steps=0"), [1e-3, 1e-3]);
    assert_eq!(fork("own", "runs/sft@0", "learner.lr=4e-3"), [8e-3, 4e-3]);
    assert_eq!(fork("kept", "runs/own@0", "sft.steps=0"), [4e-3, 4e-3]);

    fork("same", "runs/sft@1", "sft.steps=1");
    assert!(bench.final_adapter("same") == bench.final_adapter("sft"));

    // A fork after SFT stores the rate that SFT had, and not twice its own.
    assert_eq!(fork("late", "runs/sft@1", "learner.lr=4e-3"), [2e-3, 4e-3]);
    let stored = fs::read_to_string(bench.path("runs/late/config.toml")).unwrap();
    assert_eq!(RunConfig::from_toml(&stored).unwrap().sft_lr(), 2e-3);

    // The rates also stay derived in a fork that is started with its parent's stored config.
    let from = ["--from=runs/sft@1", "--set=run.name=stored", "--json"];
    bench
        .run(&[&["up", "runs/sft/config.toml"], &from[..]].concat())
        .summary();
    assert_eq!(fork("again", "runs/stored@0", "sft.steps=0"), [1e-3, 1e-3]);
}
