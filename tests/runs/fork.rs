//! Tests `tina up --from RUN@STEP`, which starts a run from a step of another.

use std::{fs, path::Path, process::Command};

use serde_json::Value;
use tina_proto::v1::EvalRecord;
use tina_run::journal::JournalReader;

use crate::fixtures::{Bench, Ended};

const SMALL: &str = "--set run.steps=6 --set algorithm.prompts_per_step=3 \
    --set algorithm.completions_per_prompt=4 --set sampling.max_tokens=16 --set cluster.dashboard_port=0";
/// Only the last step has a checkpoint, so a fork from any other step must replay.
const FEW_CHECKPOINTS: &str = "--set learner.checkpoint_every=100";

fn up(bench: &Bench, name: &str, options: &str) -> Ended {
    let line = format!("up run.toml --set run.name={name} {SMALL} {options}");
    bench.run(&Vec::from_iter(line.split_whitespace()))
}

fn train(bench: &Bench, name: &str, options: &str) -> Value {
    up(bench, name, options).summary()
}

fn assert_refused(ended: &Ended, words: &str) {
    assert_eq!(ended.status, Some(1), "{}", ended.stdout);
    assert!(ended.stderr.contains(words), "{}", ended.stderr);
}

fn journal(bench: &Bench, name: &str) -> JournalReader {
    let path = bench.path(&format!("runs/{name}/run.db"));
    JournalReader::open(&path).unwrap().unwrap()
}

fn evals(bench: &Bench, name: &str) -> Vec<EvalRecord> {
    journal(bench, name).evals().unwrap()
}

fn digests(bench: &Bench, name: &str) -> Vec<Vec<u8>> {
    let steps = bench.steps(name).into_iter();
    steps.map(|step| step.version.unwrap().digest).collect()
}

fn checksums(folder: &Path) -> String {
    let mut find = Command::new("find");
    find.arg(folder)
        .args(["-type", "f", "-exec", "cksum", "{}", "+"]);
    String::from_utf8(find.output().unwrap().stdout).unwrap()
}

#[test]
fn a_fork_without_changes_from_any_step_ends_with_its_parents_adapter() {
    let bench = Bench::new();
    let options = "--set sft.steps=2 --set algorithm.kl_beta=0.1 --set lora.dropout=0.1 \
                   --set algorithm.max_resamples=1 --set eval.every=3";
    let parent = train(
        &bench,
        "a",
        &format!("{options} --set learner.checkpoint_every=4"),
    );
    let untouched = checksums(&bench.path("runs/a"));

    for step in 0..=6 {
        // The fork takes the options from its parent.
        let fork = train(&bench, "a", &format!("--from a@{step}"));
        let name = format!("a-from-{step}");
        assert!(
            bench.final_adapter(&name) == bench.final_adapter("a"),
            "{step}"
        );
        assert_eq!(bench.steps(&name)[..step], bench.steps("a")[..step]);
        assert_eq!(journal(&bench, &name).forks().unwrap()[0].changes, []);
        for field in ["accuracy_before", "accuracy_after", "tokens"] {
            assert_eq!(fork[field], parent[field], "{step}: {field}");
        }
    }
    assert_eq!(checksums(&bench.path("runs/a")), untouched);
}

/// A replay with the fork's settings, and not with the parent's, would give another adapter.
#[test]
fn a_rebuilt_step_is_the_same_as_one_with_a_checkpoint_whatever_the_fork_changes() {
    let bench = Bench::new();
    train(&bench, "kept", "--set sft.steps=2");
    train(
        &bench,
        "lost",
        &format!("--set sft.steps=2 {FEW_CHECKPOINTS}"),
    );
    fs::remove_dir_all(bench.path("runs/lost/checkpoints")).unwrap();
    let changes = [
        "--set learner.lr=1e-3 --set algorithm.loss=dapo --set learner.ranks=2",
        "--set algorithm.kl_beta=0.5",
        "--set run.seed=6",
        "--set reward.0.pattern='[x-z]' --set reward.0.weight=3 --set sampling.temperature=0.5",
        "--set sampling.max_tokens=3 --set eval.max_tokens=3",
        "--set algorithm.prompts_per_step=5 --set algorithm.completions_per_prompt=2",
    ];

    for change in changes {
        for parent in ["kept", "lost"] {
            let options = format!("--from {parent}@4 --overwrite {change}");
            train(&bench, &format!("of-{parent}"), &options);
        }
        let (fork, parent) = (digests(&bench, "of-lost"), digests(&bench, "kept"));
        assert_eq!(fork, digests(&bench, "of-kept"), "{change}");
        assert_eq!(fork[..4], parent[..4], "{change}");
        assert_ne!(fork[5], parent[5], "{change}");
    }
}

#[test]
fn a_kl_penalty_that_a_fork_adds_has_the_reference_model_of_the_start_of_rl() {
    let bench = Bench::new();
    train(&bench, "a", "--set sft.steps=2");
    train(&bench, "added", "--from a@4 --set algorithm.kl_beta=0.5");
    let kl = bench.steps("added")[4].learner.unwrap().kl();
    let base = "--from a@4 --set algorithm.kl_beta=0.5 --set algorithm.kl_reference=base";
    train(&bench, "base", base);
    assert!(kl > 0.0 && kl != bench.steps("base")[4].learner.unwrap().kl());

    // Earlier releases didn't keep the checkpoint of the end of SFT.
    let checkpoints = fs::read_dir(bench.path("runs/a/checkpoints")).unwrap();
    let mut checkpoints: Vec<_> = checkpoints.map(|entry| entry.unwrap().path()).collect();
    checkpoints.sort();
    fs::remove_dir_all(&checkpoints[0]).unwrap();
    train(&bench, "rebuilt", "--from a@4 --set algorithm.kl_beta=0.5");
    assert_eq!(digests(&bench, "rebuilt"), digests(&bench, "added"));
}

#[test]
fn another_batch_size_continues_at_the_same_example_and_epochs_count_the_inherited_ones() {
    let bench = Bench::new();
    let examples = |name| Vec::from_iter(bench.consumed(name).into_iter().map(|group| group.1));
    train(&bench, "a", "--set run.steps=10");
    let options = "--set algorithm.prompts_per_step=7 --set data.epochs=1";
    // An epoch has 20 examples, of which the first two steps have used 6.
    let fork = train(&bench, "b", &format!("--from a@2 {options}"));
    assert_eq!(fork["steps"], 4);
    assert_eq!(examples("b"), examples("a")[..20]);

    train(&bench, "c", "--from b@3 --set algorithm.prompts_per_step=2");
    assert_eq!(examples("c"), examples("a")[..19]);
}

#[test]
fn keys_that_are_removed_from_the_file_are_not_inherited_and_corrections_are() {
    let bench = Bench::new();
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let with_stop = config.replace("[sampling]", "[sampling]\nstop = ['z']");
    fs::write(bench.path("run.toml"), with_stop).unwrap();
    train(
        &bench,
        "a",
        "--set sampling.top_k=50 --set run.max_hours=5 --set run.keep_last=5 --set run.threads=1",
    );
    fs::write(bench.path("runs/a/corrections.jsonl"), "{}\n").unwrap();

    let rows = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    fs::write(bench.path("more.jsonl"), rows.replace("say", "write")).unwrap();
    let sources =
        "sources = [{source = 'problems.jsonl', weight = 1}, {source = 'more.jsonl', weight = 1}]";
    let mixed = config.replace("source = \"problems.jsonl\"", sources);
    fs::write(bench.path("run.toml"), mixed).unwrap();
    let ended = up(&bench, "b", "--from a@3");
    ended.summary();
    let not_inherited = "if you want them: run.threads = 1\n";
    for words in [not_inherited, "the run keeps run.max_hours = 5.0;"] {
        assert!(ended.stdout.contains(words), "{}", ended.stdout);
    }

    let stored = fs::read_to_string(bench.path("runs/b/config.toml")).unwrap();
    for line in ["stop = []", "top_k = 50", "keep_last = 5"] {
        assert!(stored.contains(line), "{stored}");
    }
    assert!(bench.path("runs/b/corrections.jsonl").exists());
}

#[test]
fn other_weights_let_each_source_continue_at_its_example() {
    let bench = Bench::new();
    let rows = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    fs::write(bench.path("more.jsonl"), rows.replace("say", "write")).unwrap();
    let config = fs::read_to_string(bench.path("run.toml")).unwrap();
    let sources =
        "sources = [{source = 'problems.jsonl', weight = 5}, {source = 'more.jsonl', weight = 1}]";
    fs::write(
        bench.path("run.toml"),
        config.replace("source = \"problems.jsonl\"", sources),
    )
    .unwrap();
    train(&bench, "a", "--set run.steps=12");
    train(&bench, "b", "--from a@4 --set data.sources.0.weight=0.5");

    for source in ["problems", "more"] {
        let examples = |name| {
            let all = bench.consumed(name).into_iter().map(|group| group.1);
            Vec::from_iter(all.filter(|id| id.starts_with(source)))
        };
        let own = examples("b");
        assert!(own.len() >= 5 && examples("a").starts_with(&own), "{own:?}");
    }
}

#[test]
fn a_fork_needs_its_parent_no_longer_and_can_be_forked_before_its_own_start() {
    let bench = Bench::new();
    train(&bench, "a", FEW_CHECKPOINTS);
    let parent = digests(&bench, "a");
    let fork = "--from runs/a@3 --set learner.lr=1e-3";
    train(&bench, "whole", fork);
    train(&bench, "a", &format!("{fork} --stop-after 4"));
    fs::remove_dir_all(bench.path("runs/a")).unwrap();
    fs::remove_dir_all(bench.path("runs/a-from-3/checkpoints")).unwrap();

    train(&bench, "a", &format!("{fork} --resume"));
    assert_eq!(digests(&bench, "a-from-3"), digests(&bench, "whole"));
    fs::remove_dir_all(bench.path("runs/a-from-3/checkpoints")).unwrap();
    train(&bench, "again", "--from a-from-3@2");
    assert_eq!(digests(&bench, "again"), parent);

    let export = bench.run(&["export", "a-from-3", "--adapter", "2", "--out", "inherited"]);
    assert_eq!(
        export.status,
        Some(1),
        "the parent had not kept that adapter"
    );
    let export = bench.run(&["export", "a-from-3", "--out", "exported"]);
    assert_eq!(export.status, Some(0), "{}", export.stderr);
    let card = fs::read_to_string(bench.path("exported/README.md")).unwrap();
    for words in [
        "| forked from | `a` after step 3 |",
        "up to step 3: learner.lr = 0.02",
    ] {
        assert!(card.contains(words), "{card}");
    }
    assert!(!card.contains("config.toml"), "{card}");
}

#[test]
fn a_step_is_rebuilt_with_the_schedule_that_it_had_before_the_run_was_extended() {
    let bench = Bench::new();
    train(&bench, "a", "--set run.steps=4");
    train(&bench, "a", "--resume --set run.steps=8");
    fs::remove_dir_all(bench.path("runs/a/checkpoints")).unwrap();
    train(&bench, "b", "--from a@6 --set run.steps=8");
    assert_eq!(digests(&bench, "b"), digests(&bench, "a"));
}

#[test]
fn an_asynchronous_run_is_rebuilt_from_its_stale_batches() {
    let bench = Bench::new();
    train(
        &bench,
        "a",
        &format!("--set algorithm.max_staleness=2 {FEW_CHECKPOINTS}"),
    );
    train(&bench, "b", "--from a@4");
    assert_eq!(digests(&bench, "b")[..4], digests(&bench, "a")[..4]);
}

#[test]
fn a_limited_update_is_replayed_with_its_own_probe_if_the_fork_has_other_prompts() {
    let bench = Bench::new();
    train(
        &bench,
        "a",
        &format!("--set learner.max_policy_change=0.001 {FEW_CHECKPOINTS}"),
    );
    train(
        &bench,
        "b",
        "--from a@4 --set data.prompt_template=Q:{question}",
    );
    assert_eq!(digests(&bench, "b")[..4], digests(&bench, "a")[..4]);
}

#[test]
fn a_subsampled_kl_term_is_the_same_with_two_ranks_and_in_a_replay() {
    let bench = Bench::new();
    let options = format!(
        "--set algorithm.kl_beta=0.1 --set algorithm.kl_subsample=0.25 \
         --set algorithm.prompts_per_step=8 --set algorithm.completions_per_prompt=2 \
         --set learner.micro_batch_tokens=32 {FEW_CHECKPOINTS}"
    );
    train(&bench, "a", &options);
    let steps: Vec<_> = bench
        .steps("a")
        .into_iter()
        .map(|step| step.learner.unwrap())
        .collect();
    assert!(
        steps[..4]
            .iter()
            .any(|step| step.completions_trained() < 16 && step.kl() > 0.0)
    );

    // The options are repeated, because `train` would give the fork its own batch size.
    let fork = format!("{options} --from a@4 --set learner.ranks=2");
    train(&bench, "b", &fork);
    assert_eq!(digests(&bench, "b"), digests(&bench, "a"));
}

#[test]
fn a_replay_keeps_its_recorded_micro_batches_if_they_fit() {
    let bench = Bench::new();
    train(&bench, "a", FEW_CHECKPOINTS);
    train(&bench, "b", "--from a@4 --set learner.micro_batch_tokens=1");
    assert_eq!(digests(&bench, "b")[..4], digests(&bench, "a")[..4]);
}

/// Without memory for the recorded micro-batches, smaller ones change the gradient by rounding, as
/// another processor would.
#[test]
fn a_step_that_is_rebuilt_with_other_rounding_keeps_all_inherited_steps() {
    let bench = Bench::new();
    train(&bench, "a", FEW_CHECKPOINTS);
    let cramped = "--set learner.micro_batch_tokens=1 --set learner.memory_mb=1";
    let ended = up(&bench, "b", &format!("--from a@4 {cramped}"));
    assert_eq!(ended.summary()["steps"], 6);
    assert!(
        ended.stdout.contains("replaying step 4 gave"),
        "{}",
        ended.stdout
    );
    assert_eq!(bench.steps("b")[..3], bench.steps("a")[..3]);
    assert_eq!(bench.steps("b")[3].learner, bench.steps("a")[3].learner);
}

#[test]
fn evaluations_of_another_reward_are_kept_but_not_compared() {
    let bench = Bench::new();
    let lax = "--set reward.0.pattern=. --set eval.every=1 --set run.keep_last=9";
    train(&bench, "a", lax);
    let strict = "--set reward.0.pattern=never --set run.keep_last=9";
    let fork = train(&bench, "b", &format!("--from a@3 {strict}"));

    let results = evals(&bench, "b").into_iter();
    let results: Vec<_> = results
        .map(|eval| (eval.superseded, eval.accuracy))
        .collect();
    assert_eq!(
        results,
        [[(true, 1.0); 3].as_slice(), &[(false, 0.0); 4]].concat()
    );
    assert_eq!(fork["accuracy_before"], Value::Null);
    let best = fs::read_link(bench.path("runs/b/adapters/best")).unwrap();
    assert_eq!(best, Path::new("000006"));
    // An inherited adapter belongs to the fork.
    let export = bench.run(&["export", "b", "--adapter", "2", "--out", "inherited"]);
    assert_eq!(export.status, Some(0), "{}", export.stderr);
}

#[test]
fn a_fork_may_train_on_another_dataset_unless_it_must_replay_unrecorded_sft_targets() {
    let bench = Bench::new();
    train(&bench, "a", &format!("--set sft.steps=2 {FEW_CHECKPOINTS}"));
    let rows = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    fs::write(bench.path("problems.jsonl"), rows.replace("say", "write")).unwrap();

    train(&bench, "b", "--from a@4");
    assert_eq!(digests(&bench, "b")[..4], digests(&bench, "a")[..4]);
    assert!(evals(&bench, "b")[0].superseded);
    train(&bench, "in-sft", "--from a@1");
    assert_eq!(digests(&bench, "in-sft")[0], digests(&bench, "a")[0]);

    // Earlier releases didn't record their batches.
    let db = rusqlite::Connection::open(bench.path("runs/a/run.db")).unwrap();
    db.execute_batch("DELETE FROM updates").unwrap();
    drop(db);
    assert_refused(
        &up(&bench, "c", "--from a@1"),
        "a step with a checkpoint ([2, 6])",
    );
    assert!(!bench.path("runs/c/run.db").exists());

    fs::write(bench.path("problems.jsonl"), rows).unwrap();
    let reshuffled = "--from a@6 --set run.seed=6";
    let has_overlap = |name, options: &str| {
        let caveats = train(&bench, name, options)["caveats"].to_string();
        caveats.contains("inherited steps were trained on")
    };
    assert!(!has_overlap("d", reshuffled));
    assert!(has_overlap(
        "e",
        &format!("{reshuffled} --set data.deduplicate=false")
    ));
}

#[test]
fn rl_after_inherited_sft_may_have_a_dataset_without_usable_targets() {
    let bench = Bench::new();
    train(&bench, "a", "--set sft.steps=2");
    let rows = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    let too_long = rows.replace("\"answer\": \"", "\"answer\": \"12345678901234567890");
    fs::write(bench.path("problems.jsonl"), too_long).unwrap();
    assert_eq!(train(&bench, "b", "--from a@2")["steps"], 6);
}

#[test]
fn a_fork_keeps_the_examples_that_its_parents_pass_rates_selected() {
    let bench = Bench::new();
    let examples = |name| Vec::from_iter(bench.consumed(name).into_iter().map(|group| group.1));
    train(&bench, "a", "--set data.pass_rate=[0.1,0.9]");
    fs::remove_dir_all(bench.path("runs/pass-rates")).unwrap();
    let fork = "--from a@2 --set sampling.max_tokens=5";
    train(&bench, "b", &format!("{fork} --stop-after 3"));
    let expected = examples("a");
    fs::remove_dir_all(bench.path("runs/a")).unwrap();

    train(&bench, "b", &format!("{fork} --resume"));
    assert_eq!(examples("b"), expected);
    assert!(!bench.path("runs/pass-rates").exists());
}

#[test]
fn a_parent_that_is_only_in_the_store_is_downloaded() {
    let bench = Bench::new();
    fs::create_dir(bench.path("store")).unwrap();
    let store = format!("--set run.store={}", bench.path("store").display());
    train(&bench, "a", &store);
    let expected = digests(&bench, "a");
    fs::remove_dir_all(bench.path("runs")).unwrap();
    train(&bench, "a", &format!("--from a@3 {store}"));
    assert_eq!(digests(&bench, "a-from-3"), expected);
}

#[test]
fn a_refused_resume_prints_the_command_that_works() {
    let bench = Bench::new();
    train(&bench, "a", "--stop-after 3");
    let refused = up(&bench, "a", "--resume --set learner.lr=1e-3");
    assert_refused(&refused, "learner.lr: was 0.02, is 0.001");

    let command = refused.stderr.lines().last().unwrap();
    assert!(command.ends_with("--from runs/a@3"), "{command}");
    let arguments: Vec<&str> = command.split_whitespace().skip(1).collect();
    assert_eq!(bench.run(&arguments).summary()["steps"], 6);
    let changes = journal(&bench, "a-from-3")
        .forks()
        .unwrap()
        .remove(0)
        .changes;
    let changes = Vec::from_iter(changes.iter().map(ToString::to_string));
    assert_eq!(changes, ["learner.lr: was 0.02, is 0.001"]);

    let refused = up(&bench, "a", "--resume --set lora.rank=8");
    assert!(!refused.stderr.contains("--from"), "{}", refused.stderr);
}

#[test]
fn an_impossible_fork_is_refused_before_anything_is_written() {
    let bench = Bench::new();
    train(&bench, "a", "--set sft.steps=2");
    train(&bench, "b", "");
    let untouched = checksums(&bench.path("runs/b"));
    for (options, words) in [
        ("--from a@7", "last step is 6"),
        ("--from nothing@1", "no run in that folder"),
        ("--from a@3 --set lora.rank=8", "lora.rank: was 4, is 8"),
        (
            "--from a@3 --set learner.optimizer=muon",
            "learner.optimizer",
        ),
        ("--from a@3 --set sft.steps=1", "step 2 was an SFT step"),
        ("--from a@3 --set run.steps=2", "set it above 3"),
        (
            "--from a@3 --set data.chat=false --set teacher.system_prompt=Hint",
            "needs a chat template",
        ),
        (
            "--from a@3 --set run.max_hours=1e-9",
            "count towards run.max_hours",
        ),
    ] {
        assert_refused(&up(&bench, "b", &format!("--overwrite {options}")), words);
    }
    assert_refused(&up(&bench, "b", "--from a@3"), "contains a run");
    assert_refused(&up(&bench, "b", "--from a@3 --resume"), "not that fork");
    for malformed in ["--from a@soon", "--from gone@soon", "--from @3"] {
        assert_eq!(up(&bench, "b", malformed).status, Some(2), "{malformed}");
    }

    std::os::unix::fs::symlink("b", bench.path("runs/alias")).unwrap();
    let onto_itself = up(&bench, "b", "--from alias@3 --overwrite");
    assert_refused(&onto_itself, "would replace its parent");
    bench.write_weights(8);
    assert_refused(
        &up(&bench, "b", "--from a@3 --overwrite"),
        "not the base model",
    );
    assert_eq!(checksums(&bench.path("runs/b")), untouched);
}
