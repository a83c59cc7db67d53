//! Tests `algorithm.advantage_path`, a Python function that computes the advantages.

use std::fs;

use tina_run::journal::JournalReader;

use crate::fixtures::{Bench, Ended};

const OWN: &str = "--set algorithm.advantage_path=advantage.py";

fn up(bench: &Bench, name: &str, options: &str) -> Ended {
    let line = format!(
        "--set run.steps=3 --set algorithm.prompts_per_step=3 --set eval.examples=0 {options}"
    );
    bench
        .up(name, &Vec::from_iter(line.split_whitespace()))
        .finish()
}

/// Writes a function that evaluates `advantage` for each completion.
fn write_function(bench: &Bench, advantage: &str) {
    let text = format!(
        "import random
def for_group(group, step):
    print('this goes to the log')
    mean = sum(group['rewards']) / len(group['rewards'])
    return [{advantage} for reward, logprobs in zip(group['rewards'], group['logprobs'])]

def compute_advantages(groups, step):
    return [for_group(group, step) for group in groups]
"
    );
    fs::write(bench.path("advantage.py"), text).unwrap();
}

#[test]
fn a_function_with_the_formula_of_a_built_in_advantage_gives_the_same_adapter() {
    let bench = Bench::new();
    let options = "--set sft.steps=1 --set sampling.max_tokens=16 --set teacher.source=model";
    for options in ["", options] {
        up(
            &bench,
            "built-in",
            &format!("{options} --overwrite --set algorithm.advantage=unscaled"),
        )
        .summary();
        for advantage in ["reward - mean", "[reward - mean] * len(logprobs)"] {
            write_function(&bench, advantage);
            up(&bench, "own", &format!("{options} --overwrite {OWN}")).summary();
            assert!(
                bench.final_adapter("own") == bench.final_adapter("built-in"),
                "{advantage} {options}"
            );
        }
    }
}

#[test]
fn advantages_per_token_train_without_any_reward_and_are_replayed_from_the_journal() {
    let bench = Bench::new();
    write_function(
        &bench,
        "[-logprob * random.random() for logprob in logprobs]",
    );
    let options = "--set reward.0.pattern=never --set run.max_steps_without_signal=1 \
                   --set algorithm.max_staleness=1 --set learner.ranks=2";
    assert_eq!(
        up(&bench, "a", &format!("{OWN} {options}")).summary()["steps"],
        3
    );
    assert!(
        bench
            .steps("a")
            .iter()
            .all(|step| step.learner.unwrap().grad_norm() > 0.0)
    );

    let journal = JournalReader::open(&bench.path("runs/a/run.db"))
        .unwrap()
        .unwrap();
    let update = journal.update(2).unwrap().unwrap();
    assert_eq!(update.advantages.len(), 24);
    let completions = update.groups.iter().flat_map(|group| &group.completions);
    for (completion, reported) in completions.zip(&update.advantages) {
        let given = &completion.advantages;
        let mean = given.iter().sum::<f64>() / given.len() as f64;
        assert!(mean > 0.0 && (mean - reported).abs() < 1e-5);
    }

    fs::remove_dir_all(bench.path("runs/a/checkpoints")).unwrap();
    up(&bench, "b", "--from a@3").summary();
    assert!(bench.final_adapter("b") == bench.final_adapter("a"));
}

#[test]
fn a_mistake_in_the_function_is_named_and_spends_no_step() {
    let bench = Bench::new();
    let options = format!("{OWN} --resume-or-start");
    for (advantage, words) in [
        ("reward / 0", "ZeroDivisionError"),
        ("reward +", "SyntaxError"),
        ("float('nan')", "result[0][0] has nan"),
        ("[0.0] * 99", "result[0][0] has 99 entries"),
    ] {
        write_function(&bench, advantage);
        let ended = up(&bench, "a", &options);
        assert_eq!(ended.status, Some(1), "{advantage}");
        assert!(
            ended.stderr.contains("algorithm.advantage_path") && ended.stderr.contains(words),
            "{}",
            ended.stderr
        );
        assert!(bench.steps("a").is_empty());
    }

    write_function(&bench, "reward - mean");
    assert_eq!(up(&bench, "a", &options).summary()["steps"], 3);
}
