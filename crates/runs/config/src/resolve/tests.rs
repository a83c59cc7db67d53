use std::fs;

use super::*;
use crate::Derived;

const BASE: &str = "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'arithmetic:add1'\n";
const REWARDS: &str = "reward = [{kind = 'accuracy'}, {kind = 'soft_overlong'}]\n";

/// Resolves `text`, and derives the rest as the coordinator does for a dataset of 80 examples.
fn started(text: &str, owner: Option<&Settings>, sets: &str, start: Start<'_>) -> Settings {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
    let mut settings = Settings::resolve(file.path(), owner, &sets, start, |_, _| ()).unwrap();

    let config = &mut settings.config;
    config.fill_unset(Derived {
        lr: 3e-4,
        max_tokens: if config.data.require_reasoning {
            4096
        } else {
            128
        },
    });
    config.settle_steps(80);
    settings
}

fn from_file(more: &str, sets: &str, start: Start<'_>) -> Settings {
    started(&format!("{BASE}{more}"), None, sets, start)
}

fn from_folder(owner: &Settings, sets: &str, start: Start<'_>) -> Settings {
    started(&owner.config.to_toml(), Some(owner), sets, start)
}

fn fork_of(parent: &Settings) -> Start<'_> {
    Start::Fork { parent, step: 0 }
}

#[test]
fn a_stored_run_keeps_its_first_reward_as_accuracy_and_resamples_by_the_sum() {
    let rewards = |names: &str| {
        let tables = names
            .chars()
            .map(|name| format!("{{kind = 'python', name = '{name}', path = 'r.py'}}"));
        format!("reward = [{}]\n", Vec::from_iter(tables).join(", "))
    };
    let resamples = "algorithm.max_resamples=2";
    let mut stored = from_file(
        &rewards("ab"),
        &format!("{resamples} eval.reward=a"),
        Start::New,
    );
    stored.choices.origins.remove("eval.reward");
    stored.config.algorithm.resample_on = crate::ResampleOn::Reward;

    for start in [Start::Resume(&stored), fork_of(&stored)] {
        let config = from_file(&rewards("ab"), resamples, start).config;
        assert_eq!(config.eval.reward.as_deref(), Some("a"));
        assert_eq!(config.algorithm.resample_on, crate::ResampleOn::Reward);
    }
    let with_another = from_file(&rewards("abc"), "", fork_of(&stored));
    assert_eq!(with_another.config.eval.reward, None);
}

#[test]
fn a_fork_has_the_settings_of_a_new_run_with_the_same_choices() {
    let choices = [
        "sft.steps=4 data.epochs=2 data.held_out=7",
        "learner.lr=0.01 data.task=text",
        "data.task={unset=true} data.require_reasoning=true",
        "sampling.max_tokens=200 sampling.top_p=0.5 reward.0.name=mine",
        "eval.max_tokens=128 reward.1.max_len=128",
        "algorithm.importance=none algorithm.prompts_per_step=4",
    ];
    for of_parent in choices {
        let first = from_file(REWARDS, of_parent, Start::New);
        // Resuming pins the derived values, which must not make them choices.
        let second = from_file(REWARDS, "", Start::Resume(&first));
        let parent = from_folder(&second, "", Start::Resume(&second));
        assert_eq!(parent.config, first.config, "{of_parent}");

        for of_fork in choices.into_iter().chain(["", "algorithm.max_staleness=2"]) {
            let both = format!("{of_parent} {of_fork}");
            let expected = from_file(REWARDS, &both, Start::New).config;
            assert_eq!(
                from_file(REWARDS, of_fork, fork_of(&parent)).config,
                expected,
                "{both}"
            );
            assert_eq!(
                from_folder(&parent, of_fork, fork_of(&parent)).config,
                expected,
                "{both}"
            );
        }
    }
}

#[test]
fn each_setting_has_its_origin() {
    use SettingOrigin::{Derived, File, Override, Parent};

    let parent = from_file(REWARDS, "sft.steps=2", Start::New);
    let fork = from_file(REWARDS, "reward.0.weight=2", fork_of(&parent));
    let resumed = from_folder(&fork, "", Start::Resume(&fork));
    for settings in [fork, resumed] {
        let keys = ["reward.0.kind", "reward.0.weight", "sft.steps", "sft.lr"];
        assert_eq!(
            keys.map(|key| settings.choices.origin(key)),
            [File, Override, Parent, Derived]
        );
    }
}

#[test]
fn edits_of_the_config_in_a_runs_folder_are_choices() {
    let parent = from_file(REWARDS, "sampling.regex=a run.max_hours=2", Start::New);
    let edited = parent
        .config
        .to_toml()
        .replace("regex = \"a\"\n", "")
        .replace("\nsteps = 100", "\nsteps = 30");
    let fork = started(
        &edited,
        Some(&parent),
        "rollout.workers.0.slots=3",
        fork_of(&parent),
    );
    let same = "run.max_hours=2 run.steps=30 rollout.workers=[{slots=3}]";
    assert_eq!(fork.config, from_file(REWARDS, same, Start::New).config);
}

#[test]
fn the_derived_reward_in_a_runs_folder_keeps_its_task_until_another_is_chosen() {
    let parent = from_file("", "sft.steps=2 run.steps=2", Start::New);
    let task = |sets| {
        from_folder(&parent, sets, fork_of(&parent))
            .config
            .data
            .task
    };
    assert!(parent.config.data.task.is_some());
    assert_eq!(task("run.steps=5"), parent.config.data.task);
    assert_eq!(task("reward.0.weight=2"), parent.config.data.task);
    assert_eq!(task("reward.1.kind=accuracy"), None);
}

#[test]
fn a_program_is_found_next_to_the_config_in_a_runs_folder() {
    let run = from_file(
        "reward = [{kind = 'python', path = 'copied/r.py'}]",
        "",
        Start::New,
    );
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("config.toml");
    fs::write(&path, run.config.to_toml()).unwrap();
    fs::create_dir(folder.path().join("copied")).unwrap();
    fs::write(folder.path().join("copied/r.py"), "").unwrap();

    let resumed = Settings::resolve(&path, Some(&run), &[], Start::Resume(&run), |_, _| ());
    assert_eq!(resumed.unwrap().config.program_files().len(), 1);
}

#[test]
fn a_new_length_replaces_the_inherited_one_in_either_unit() {
    for (was, is, steps) in [
        ("data.epochs=1", "run.steps=30", 30),
        ("run.steps=5", "data.epochs=2", 20),
    ] {
        let earlier = from_file(REWARDS, was, Start::New);
        for start in [Start::Resume(&earlier), fork_of(&earlier)] {
            assert_eq!(from_file(REWARDS, is, start).config.run.steps, steps);
            assert_eq!(from_folder(&earlier, is, start).config.run.steps, steps);
        }
    }
}

#[test]
fn a_resumed_run_corrects_for_added_staleness_unless_the_user_has_declined() {
    let importance = |settings: &Settings| settings.config.algorithm.importance();
    let stale = "algorithm.max_staleness=4";
    let earlier = from_file(REWARDS, "", Start::New);
    let resumed = from_file(REWARDS, stale, Start::Resume(&earlier));
    assert_eq!(importance(&resumed), Importance::Token);
    let of_folder = from_folder(&earlier, stale, Start::Resume(&earlier));
    assert_eq!(importance(&of_folder), Importance::Token);

    // The open steps may still have stale completions.
    let synchronous = from_file(REWARDS, "", Start::Resume(&resumed));
    assert_eq!(importance(&synchronous), Importance::Token);

    let declined = from_file(REWARDS, "algorithm.importance=none", Start::New);
    let resumed = from_file(REWARDS, stale, Start::Resume(&declined));
    assert_eq!(importance(&resumed), Importance::None);
}

#[test]
fn limits_and_prices_are_inherited_until_they_are_changed_or_unset() {
    let judge =
        "reward = [{kind = 'judge', url = 'http://127.0.0.1:1/v1', criteria = ['Is it kind?']}]";
    let limits = "run.max_hours=2 cost.budget_usd=9 cost.usd_per_hour=3 reward.0.input_price=0.5";
    let in_file =
        format!("run.max_hours = 2\ncost = {{budget_usd = 9, usd_per_hour = 3}}\n{judge}");
    let of_file = from_file(&in_file, "reward.0.input_price=0.5", Start::New);
    let of_overrides = from_file(judge, limits, Start::New);

    for first in [&of_file, &of_overrides] {
        let second = from_file(judge, "", Start::Resume(first));
        let third = from_file(judge, "", Start::Resume(&second));
        assert_eq!(third.config, first.config);

        let raised = from_file(judge, "cost.budget_usd=12", Start::Resume(&third));
        let sets = "run.max_hours={unset=true}";
        let unset = from_file(judge, sets, Start::Resume(&raised));
        let last = from_file(judge, "", Start::Resume(&unset)).config;
        assert_eq!(
            (last.run.max_hours, last.cost.budget_usd),
            (None, Some(12.0))
        );
    }
    let fork = from_file(judge, "", fork_of(&of_overrides));
    assert_eq!(fork.config, of_overrides.config);
}

#[test]
fn sft_starts_gently_on_a_trained_adapter() {
    let schedule =
        |settings: &Settings| (settings.config.sft_lr(), settings.config.sft_warmup_steps());
    let new = |sets: &str| from_file(REWARDS, sets, Start::New);
    assert_eq!(schedule(&new("sft.steps=40")), (6e-4, 0));
    for (sets, expected) in [
        ("sft.steps=40", (2e-4, 15)),
        ("sft.steps=5", (2e-4, 3)),
        ("sft.steps=40 sft.warmup_steps=0 sft.lr=0.5", (0.5, 0)),
    ] {
        let trained = new(&format!("lora.init_from=/ {sets}"));
        assert_eq!(schedule(&trained), expected, "{sets}");
    }
    let shared = new("lora.init_from=/ sft.steps=40 sft.shared_schedule=true");
    assert_eq!(shared.config.sft_warmup_steps(), 0);

    // A run that has derived another schedule keeps it, and so does a fork after its SFT steps.
    let mut earlier = new("lora.init_from=/ sft.steps=40");
    earlier.config.sft.lr = Some(6e-4);
    earlier.config.sft.warmup_steps = Some(0);
    let fork = Start::Fork {
        parent: &earlier,
        step: 40,
    };
    for start in [Start::Resume(&earlier), fork] {
        assert_eq!(schedule(&from_file(REWARDS, "", start)), (6e-4, 0));
    }
}
