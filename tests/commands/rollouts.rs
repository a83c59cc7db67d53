//! Tests `tina run rollouts`.

use serde_json::Value;

use crate::fixtures::{Bench, judge::Judge};

fn rollouts(bench: &Bench, arguments: &[&str]) -> Vec<Value> {
    let ended = bench.run(&[&["run", "rollouts"], arguments].concat());
    assert_eq!(ended.status, Some(0), "{}", ended.stderr);
    ended
        .stdout
        .lines()
        .map(|line| line.parse().unwrap())
        .collect()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}

#[test]
fn advantages_follow_from_the_exported_rewards() {
    let bench = Bench::new();
    let common = [
        "--set=run.steps=3",
        "--set=algorithm.completions_per_prompt=2",
        "--set=algorithm.advantage=unscaled",
    ];
    for (name, setting) in [
        ("resampled", "--set=algorithm.max_resamples=2"),
        ("pipelined", "--set=algorithm.max_staleness=2"),
        // This reward is only known once its whole group is.
        (
            "grouped",
            "--set=reward=[{kind='regex', pattern='[a-d]'}, {kind='length'}]",
        ),
    ] {
        bench
            .up(name, &[&common[..], &[setting]].concat())
            .finish()
            .summary();
        let all = rollouts(&bench, &[name]);
        let (trained, replaced): (Vec<_>, Vec<_>) =
            all.iter().partition(|one| one["in_batch"] == true);
        assert_eq!(trained.len(), 3 * 8 * 2);
        assert_eq!(replaced.is_empty(), name != "resampled");
        assert!(replaced.iter().all(|one| one["advantage"].is_null()));
        assert!(trained.iter().any(|one| one["advantage"] != 0.0));

        for group in trained.chunks(2) {
            let mean = group.iter().map(|one| number(&one["reward"])).sum::<f64>() / 2.0;
            for one in group {
                let reward: f64 = one["rewards"]
                    .as_object()
                    .unwrap()
                    .values()
                    .map(number)
                    .sum();
                assert!(
                    (reward - mean - number(&one["advantage"])).abs() < 1e-6,
                    "{one}"
                );
                let logprobs = one["logprobs"].as_array().unwrap();
                assert_eq!(
                    logprobs.len(),
                    one["completion_ids"].as_array().unwrap().len()
                );
                let question = format!("say {}", one["reference"].as_str().unwrap());
                assert!(one["prompt"].as_str().unwrap().contains(&question), "{one}");
            }
        }
    }
}

/// Ranks the answers in the order in which they are shown.
pub(super) fn rank_in_order(question: &str) -> (u16, String) {
    let numbers = (1..).take_while(|number| question.contains(&format!("\nAnswer {number}:")));
    let numbers = Vec::from_iter(numbers.map(|number| number.to_string()));
    (200, format!("Ranking: {}", numbers.join(" > ")))
}

#[test]
fn replaced_groups_have_the_same_whole_rewards_in_the_metrics_and_the_export() {
    let (bench, judge) = (Bench::new(), Judge::start(rank_in_order));
    let rewards = format!(
        "--set=reward=[{{kind='regex', pattern='a'}}, {{kind='length'}}, \
         {{kind='judge', url='{}', criteria=['It is polite.'], compare='group'}}]",
        judge.url
    );
    let options = [
        &rewards,
        "--set=run.steps=2",
        "--set=algorithm.completions_per_prompt=2",
        "--set=algorithm.max_resamples=2",
        "--set=eval.reward=regex",
    ];
    bench.up("r", &options).finish().summary();
    assert!(judge.asked().len() <= 2 * 8, "a replaced group was ranked");

    let all = rollouts(&bench, &["r"]);
    for step in bench.steps("r") {
        assert!(step.groups_resampled() > 0);
        let own = Vec::from_iter(all.iter().filter(|one| one["step"] == step.step));
        let mean = |pointer: &str| {
            let values = own.iter().map(|one| number(one.pointer(pointer).unwrap()));
            values.sum::<f64>() / own.len() as f64
        };

        let mut sum = 0.0;
        for reward in &step.rewards {
            assert!((mean(&format!("/rewards/{}", reward.name)) - reward.mean).abs() < 1e-9);
            sum += reward.mean;
        }
        assert_eq!(step.rewards[2].mean, 0.5);
        assert!((sum - step.reward_mean()).abs() < 1e-9, "{step:?}");
        assert!((mean("/reward") - step.reward_mean()).abs() < 1e-9);
    }
}

#[test]
fn a_fork_has_its_inherited_steps_and_a_missing_step_is_refused() {
    let bench = Bench::new();
    bench.up("r", &["--set=run.steps=2"]).finish().summary();
    let smaller = [
        "--from=runs/r@1",
        "--set=run.steps=2",
        "--set=algorithm.prompts_per_step=1",
    ];
    bench.up("fork", &smaller).finish().summary();

    assert_eq!(
        rollouts(&bench, &["fork", "--last-step=1"]),
        rollouts(&bench, &["r"])[..64]
    );
    assert_eq!(rollouts(&bench, &["fork", "--first-step=2"]).len(), 8);
    let refused = bench.run(&["run", "rollouts", "r", "--last-step=3"]);
    assert!(refused.status == Some(1) && refused.stderr.contains("steps 1 to 2"));
}
