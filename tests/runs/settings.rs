//! Tests what a resumed run or a fork inherits, derives again and invalidates.

use std::fs;

use tina_config::RunConfig;

use crate::fixtures::{Bench, Ended};

const CONFIG: &str = "
    run = { name = 'r', max_steps_without_signal = 0 }
    model.source = 'model'
    lora = { rank = 4, alpha = 8 }
    data = { source = 'problems.jsonl', held_out = 4 }
    sampling.max_tokens = 16
    algorithm = { prompts_per_step = 2, completions_per_prompt = 4 }
    learner.lr = 2e-2
    cluster = { listen = '127.0.0.1:0', dashboard_port = 0 }
";
const REGEX: &str = "reward = [{ kind = 'regex', pattern = '[a-d]' }]";
const ACCURACY: &str = "reward = [{ kind = 'accuracy' }]";

fn write_config(bench: &Bench, more: &str) {
    fs::write(bench.path("run.toml"), format!("{CONFIG}{more}")).unwrap();
}

fn up(bench: &Bench, options: &str) -> Ended {
    let line = format!("up {options}");
    bench.run(&Vec::from_iter(line.split_whitespace()))
}

/// Returns a run's config without its location.
fn stored(bench: &Bench, name: &str) -> RunConfig {
    let text = fs::read_to_string(bench.path(&format!("runs/{name}/config.toml"))).unwrap();
    let mut config = RunConfig::from_toml(&text).unwrap();
    config.run.name.clear();
    config.run.dir.clear();
    config
}

fn assert_refused(ended: &Ended, words: &str) {
    assert_eq!(ended.status, Some(1), "{}", ended.stdout);
    assert!(ended.stderr.contains(words), "{}", ended.stderr);
}

/// Trains a run whose reward is derived, and then gives it one.
fn check_added_reward(training: &str) {
    let bench = Bench::new();
    write_config(&bench, training);
    up(&bench, "run.toml --set run.steps=1").summary();
    write_config(&bench, &format!("{training}\n{ACCURACY}"));
    up(&bench, "run.toml --set run.steps=2 --set run.name=new").summary();

    assert_refused(
        &up(&bench, "run.toml --set run.steps=2 --resume"),
        "--from runs/r@1",
    );
    for config in [
        "run.toml",
        "runs/r/config.toml --set reward=[{kind='accuracy'}]",
    ] {
        up(
            &bench,
            &format!("{config} --set run.steps=2 --from r@1 --overwrite"),
        )
        .summary();
        assert_eq!(stored(&bench, "r-from-1"), stored(&bench, "new"));
    }
}

#[test]
fn a_fork_from_sft_to_rl_gets_the_answer_verifier() {
    check_added_reward("sft.steps = 1");
}

#[test]
fn a_reward_that_a_fork_adds_to_distillation_counts() {
    check_added_reward("teacher.system_prompt = 'Be brief.'");
}

#[test]
fn rl_steps_that_are_added_with_the_stored_config_get_a_schedule_of_their_length() {
    let bench = Bench::new();
    write_config(&bench, REGEX);
    up(&bench, "run.toml --set sft.steps=1 --set run.steps=1").summary();
    up(
        &bench,
        "run.toml --set sft.steps=1 --set run.steps=4 --set run.name=new",
    )
    .summary();

    for (name, option) in [("r-from-1", "--from r@1"), ("r", "--resume")] {
        up(
            &bench,
            &format!("runs/r/config.toml --set run.steps=4 {option}"),
        )
        .summary();
        assert_eq!(stored(&bench, name), stored(&bench, "new"));
        assert!(bench.final_adapter(name) == bench.final_adapter("new"));
    }
}

#[test]
fn a_resumed_run_is_refused_a_key_that_was_unset() {
    let bench = Bench::new();
    // A constraint needs a tokenizer whose tokens can be mapped to bytes.
    let path = bench.path("model/tokenizer.json");
    let tokenizer = fs::read_to_string(&path).unwrap();
    fs::write(path, tokenizer.replace("Fuse", "ByteFallback")).unwrap();
    write_config(&bench, REGEX);
    up(&bench, "run.toml --set run.steps=2 --stop-after 1").summary();

    for set in [
        "sampling.regex=[a-f]+",
        "algorithm.clip_high=0.5",
        "sft.lr=0.1",
        "teacher.system_prompt=Hi",
        "data.chat_template_kwargs.unused=1",
    ] {
        let (key, _) = set.split_once('=').unwrap();
        let refused = up(&bench, &format!("run.toml --resume --set {set}"));
        assert_refused(&refused, &format!("{key}: was unset"));
        assert_refused(&refused, "--from runs/r@1");
    }

    let refused = up(&bench, "run.toml --resume --set sft.steps=1");
    assert_refused(
        &refused,
        "A fork would be refused too: step 1 was an RL step",
    );
    assert!(!refused.stderr.contains("--from"), "{}", refused.stderr);
}

#[test]
fn an_override_is_checked_against_the_inherited_choices() {
    let bench = Bench::new();
    write_config(&bench, "");
    let first = "--set run.steps=1 --set reward=[{kind='cosine'}] --set learner.warmup_steps=1";
    up(&bench, &format!("run.toml {first}")).summary();

    let fork = up(&bench, "run.toml --from r@1 --set reward.0.weight=2");
    fork.summary();
    assert_eq!(stored(&bench, "r-from-1").learner.warmup_steps, Some(1));
    assert_eq!(stored(&bench, "r-from-1").reward[0].weight, 2.0);

    // That file has the defaults of a cosine reward, which the other kind doesn't take.
    let other_kind = ["runs/r/config.toml", "--set=reward.0.kind=accuracy"];
    up(
        &bench,
        &format!("{} --from r@1 --overwrite", other_kind.join(" ")),
    )
    .summary();
    let checked = bench.run(&[&["check"], &other_kind[..]].concat());
    assert!(
        checked.stdout.contains("reward = \"accuracy\""),
        "{}",
        checked.stderr
    );
}

#[test]
fn the_best_adapter_before_each_change_of_the_evaluation_is_kept() {
    // Step 3 is evaluated again after the second edit, which replaces the record that made it the best.
    const PROGRAM: &str = "import json, sys\nfor line in sys.stdin:\n    request = json.loads(line)\n    \
        reward = 10 / BEST if request['step'] == BEST else 0.5\n    \
        print(json.dumps({'id': request['id'], 'reward': reward}), flush=True)";
    let bench = Bench::new();
    write_config(
        &bench,
        "eval.every = 1\nreward = [{ kind = 'external', command = ['python3', 'score.py'] }]",
    );

    for (best, last) in [(1, 2), (3, 3), (4, 6)] {
        fs::write(bench.path("score.py"), format!("BEST = {best}\n{PROGRAM}")).unwrap();
        up(
            &bench,
            &format!("run.toml --resume-or-start --set run.keep_last=1 --set run.steps={last}"),
        )
        .summary();
    }
    let kept = (1..=6).filter(|step| bench.path(&format!("runs/r/adapters/{step:06}")).exists());
    assert_eq!(Vec::from_iter(kept), [1, 3, 4, 6]);
}

#[test]
fn a_fork_measures_pass_rates_with_its_own_adapter_and_keeps_them() {
    let bench = Bench::new();
    write_config(&bench, REGEX);
    let take_rates = || {
        let cache = bench.path("runs/pass-rates");
        let folder = fs::read_dir(&cache).unwrap().next().unwrap().unwrap();
        let rates = bench.rates(folder.path().to_str().unwrap());
        fs::remove_dir_all(cache).unwrap();
        rates
    };
    up(
        &bench,
        "run.toml --set run.steps=2 --set data.pass_rate=[0,1]",
    )
    .summary();
    let of_base = take_rates();
    let filtered = "run.toml --set run.steps=3 --set data.pass_rate=[0.2,1]";
    up(
        &bench,
        &format!("{filtered} --set run.name=new --set lora.init_from=runs/r/adapters/latest"),
    )
    .summary();
    let of_adapter = take_rates();
    assert_ne!(of_adapter, of_base);

    let fork = format!("{filtered} --from r@2 --overwrite");
    for used in ["adapters", "checkpoints"] {
        up(&bench, &fork).summary();
        assert_eq!(take_rates(), of_adapter);
        fs::remove_dir_all(bench.path("runs/r").join(used)).unwrap();
    }
    assert_refused(
        &up(&bench, &fork),
        "first fork without changes and with --set run.steps=2",
    );

    up(
        &bench,
        "runs/r-from-2/config.toml --resume --set run.steps=4",
    )
    .summary();
    assert!(!bench.path("runs/pass-rates").exists());

    up(
        &bench,
        "run.toml --from r@2 --set run.steps=2 --set run.name=rebuilt",
    )
    .summary();
    up(
        &bench,
        &format!("{filtered} --from rebuilt@2 --set run.name=late"),
    )
    .summary();
    assert_eq!(take_rates(), of_adapter);
}

#[test]
fn an_sft_run_adds_evaluations_when_it_is_resumed() {
    let bench = Bench::new();
    write_config(&bench, "sft.steps = 4");
    let start = "run.toml --set run.steps=4";
    up(&bench, &format!("{start} --set run.name=twin")).summary();
    up(
        &bench,
        &format!("{start} --set eval.examples=0 --stop-after 1"),
    )
    .summary();

    // The refusal names what the user wrote, and none of the keys that follow from it.
    let refused = up(&bench, "run.toml --resume --set reward=[{kind='accuracy'}]");
    assert_refused(&refused, "reward.0.kind: was unset");
    assert!(
        !refused.stderr.contains("eval.reward"),
        "{}",
        refused.stderr
    );

    up(
        &bench,
        "run.toml --resume --set eval.examples=4 --stop-after 2",
    )
    .summary();
    up(&bench, "runs/r/config.toml --resume --stop-after 3").summary();
    up(&bench, "run.toml --resume").summary();
    assert_eq!(stored(&bench, "r"), stored(&bench, "twin"));
    assert!(bench.final_adapter("r") == bench.final_adapter("twin"));
    let status = bench.run(&["status", "runs/r", "--json"]).stdout;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(
        status["evals"].as_array().unwrap().last().unwrap()["step"],
        4
    );
}

#[test]
fn an_sft_run_with_a_derived_reward_gets_more_steps_until_it_has_rl_steps() {
    check_longer_sft("");
}

#[test]
fn an_sft_run_with_a_chosen_reward_gets_more_steps_until_it_has_rl_steps() {
    check_longer_sft(REGEX);
}

#[test]
fn a_fork_lists_a_changed_schedule_only_if_the_user_has_set_it() {
    let bench = Bench::new();
    write_config(&bench, REGEX);
    up(&bench, "run.toml --set run.steps=1").summary();
    for (more, is_listed) in [("", false), ("--set learner.schedule_steps=9", true)] {
        let ended = up(
            &bench,
            &format!("run.toml --from r@1 --overwrite --set run.steps=2 {more}"),
        );
        let printed = ended.stdout + &ended.stderr;
        assert!(printed.contains("run.steps: was 1, is 2"), "{printed}");
        assert_eq!(
            printed.contains("learner.schedule_steps"),
            is_listed,
            "{printed}"
        );
        assert!(!printed.contains("downloaded"), "{printed}");
    }
}

fn check_longer_sft(reward: &str) {
    let bench = Bench::new();
    write_config(&bench, reward);
    up(&bench, "run.toml --set run.steps=1 --set sft.steps=1").summary();
    up(
        &bench,
        "run.toml --resume --set run.steps=2 --set sft.steps=2",
    )
    .summary();
    up(&bench, "run.toml --resume --set run.steps=3").summary();

    let refused = up(
        &bench,
        "run.toml --resume --set run.steps=4 --set sft.steps=4",
    );
    assert_refused(&refused, "sft.steps: was");
}

#[test]
fn a_run_that_began_without_a_reward_keeps_the_stages_of_its_trained_steps() {
    let bench = Bench::new();
    write_config(&bench, "sft.steps = 2");
    up(&bench, "run.toml --set run.steps=2 --set eval.examples=0").summary();
    up(&bench, "run.toml --resume --set eval.examples=4").summary();
    up(&bench, "run.toml --resume --set run.steps=3").summary();

    for (sft_steps, step) in [(4, 3), (1, 2)] {
        let resume = format!("run.toml --resume --set run.steps=4 --set sft.steps={sft_steps}");
        assert_refused(
            &up(&bench, &resume),
            &format!("step {step} has already been trained"),
        );
    }
}
