//! Plants a cause in each of several short runs. Tina must name it, name nothing else, say it once, and
//! print only commands that train. The model answers with a random letter from a to j and a digit.

use std::{collections::BTreeSet, fs};

use serde_json::Value;

use crate::fixtures::{Bench, Ended};

const REWARDS: &str = r#"
def mostly_solved(solution_str, ground_truth):
    correct = int(ground_truth) % 4 > 0 or solution_str < "d"
    return {"score": float(correct), "acc": correct}

def always_or_never(solution_str, ground_truth):
    return int(ground_truth) % 2

def digit(solution_str, ground_truth):
    return float(solution_str[-1:] == str(int(ground_truth) % 3))

def label(solution_str, ground_truth):
    return float(solution_str == ["a1", "b2", "c3"][int(ground_truth) % 3])

def top_grade(solution_str):
    return 3 if solution_str == "a0" else 10

def lowest_grade(solution_str):
    return 5 + 9 * (solution_str == "perfect")

def grade(solution_str):
    return 100 - ord(solution_str[:1] or "z")

def gaps(solution_str):
    return None if solution_str > "h" else float(solution_str < "d")

def correct(completions, trainer_state, **kwargs):
    return [float(trainer_state.global_step < 3 and i % 4 == 0) for i in range(len(completions))]

def layout(completions, trainer_state, **kwargs):
    step = trainer_state.global_step
    return [(step + i % 2) / 6 if step < 12 else 0.0 for i in range(len(completions))]
"#;

const SHORT: &str = "run.name=a run.steps=8 learner.lr=1e-3 sampling.max_tokens=4 rollout.slots=64 \
                     cluster.dashboard_port=0";

struct Run {
    bench: Bench,
    ended: Ended,
}

/// Returns the setting for rewards from the functions of [`REWARDS`].
fn python(functions: &[&str]) -> String {
    let table = |name| format!("{{kind='python',path='r.py',name='{name}',function='{name}'}}");
    format!(
        "reward=[{}]",
        Vec::from_iter(functions.iter().map(table)).join(",")
    )
}

/// `settings` has config keys and flags, separated by spaces.
fn up(bench: &Bench, settings: &str) -> Ended {
    let mut arguments = vec!["up", "run.toml"];
    for setting in SHORT.split(' ').chain(settings.split_whitespace()) {
        if !setting.starts_with("--") {
            arguments.push("--set");
        }
        arguments.push(setting);
    }
    bench.run(&arguments)
}

impl Run {
    fn new(settings: &str) -> Self {
        let bench = Bench::new();
        bench.write_dice_weights();
        fs::write(bench.path("r.py"), REWARDS).unwrap();
        let ended = up(&bench, settings);
        Self { bench, ended }
    }

    fn status(&self) -> Value {
        self.bench.run(&["status", "runs/a", "--json"]).summary()
    }

    fn printed_notes(&self) -> Vec<&str> {
        let lines = self.ended.stdout.lines();
        lines
            .filter_map(|line| line.strip_prefix("note: "))
            .collect()
    }

    /// Checks that the run printed one note, with these words, and that its status has only that cause.
    #[track_caller]
    fn assert_names(&self, cause: &str, words: &str) {
        self.ended.summary();
        let log = &self.ended.stdout;
        let status = self.status();
        assert_eq!(status["note_causes"], serde_json::json!([cause]), "{log}");
        let [printed] = self.printed_notes()[..] else {
            panic!("there must be one note:\n{log}");
        };
        assert!(printed.contains(words), "{log}");

        let report = self.bench.run(&["run", "report", "runs/a", "--json"]);
        assert_eq!(report.summary()["notes"], status["notes"]);
        let notes = [printed, status["notes"][0].as_str().unwrap()];
        for command in BTreeSet::from_iter(notes.into_iter().filter_map(command_in)) {
            self.assert_trains(command);
        }
    }

    #[track_caller]
    fn assert_healthy(&self) {
        self.ended.summary();
        let log = &self.ended.stdout;
        assert_eq!(self.printed_notes(), [""; 0], "{log}");
        let steps = self.bench.steps("a");
        let rewards = steps.iter().filter(|step| !step.rewards.is_empty());
        let rewards: Vec<f64> = rewards.map(|step| step.reward_mean()).collect();
        assert!(rewards.last() > rewards.first(), "it must learn:\n{log}");
    }

    /// Runs a suggested fork for one step.
    #[track_caller]
    fn assert_trains(&self, command: &str) {
        let (_, rest) = command.split_once('@').unwrap();
        let next = rest.split(' ').next().unwrap().parse::<u64>().unwrap() + 1;
        let command = format!("up {command} --overwrite --stop-after={next}");
        let fork = self.bench.run(&Vec::from_iter(command.split(' ')));
        assert_eq!(fork.summary()["steps"], next, "{command}");
    }
}

/// Returns the arguments of the first `tina up` in a text.
fn command_in(text: &str) -> Option<&str> {
    text.split_once("tina up ")?.1.lines().next()
}

#[test]
fn planted_easy_examples() {
    Run::new(&python(&["mostly_solved"])).assert_names("too_easy", "Use harder examples");
}

#[test]
fn planted_hard_examples() {
    Run::new("reward.0.pattern=a0 algorithm.completions_per_prompt=4")
        .assert_names("too_hard", "easier examples");
}

#[test]
fn planted_examples_that_are_always_or_never_solved() {
    Run::new(&python(&["always_or_never"])).assert_names("easy_and_hard", "dynamic sampling");
}

#[test]
fn planted_truncation() {
    Run::new("reward.0.pattern='[0-4]' sampling.max_tokens=1")
        .assert_names("truncated", "--set sampling.max_tokens=2");
}

#[test]
fn planted_mode_collapse() {
    let settings = "learner.lr=1e-2 run.steps=12";
    Run::new(&format!("{} {settings}", python(&["label"])))
        .assert_names("mode_collapse", "regardless of the prompt");
}

#[test]
fn planted_divergence() {
    Run::new("reward.0.pattern=^[a-g][0-9]$ learner.lr=1.0")
        .assert_names("reward_fell", "@0 --set learner.lr=");
}

#[test]
fn planted_dead_reward() {
    let rewards = "reward=[{kind='regex',pattern='[a-d]'},{kind='numeric',weight=2}]";
    Run::new(&format!("{rewards} data.answer_template='98765{{answer}}'")).assert_names(
        "dead_reward",
        "\"numeric\" has been 0 for every completion since step 1",
    );
}

#[test]
fn planted_hacked_format() {
    let rewards = "reward=[{kind='regex',name='task',pattern='[a-e]'},{kind='regex',name='format',pattern='[f-j]',weight=3}]";
    Run::new(&format!(
        "{rewards} eval.reward=task learner.lr=3e-3 run.steps=12"
    ))
    .assert_names("reward_fell", "Meanwhile \"format\" rose");
}

#[test]
fn planted_low_temperature() {
    Run::new(&format!(
        "{} sampling.temperature=0.0001",
        python(&["digit"])
    ))
    .assert_names("low_temperature", "--set sampling.temperature=1.0");
}

#[test]
fn planted_low_learning_rate() {
    Run::new("learner.lr=1e-7 run.steps=18")
        .assert_names("low_learning_rate", "@0 --set learner.lr=1e-4");
}

#[test]
fn planted_gaps_in_the_reward() {
    Run::new(&python(&["gaps"])).assert_names("unscored", "logs/reward-0.log");
}

#[test]
fn planted_constant_grade() {
    Run::new(&python(&["lowest_grade"])).assert_names("equal_rewards", "mean reward was 5.000");
}

#[test]
fn healthy_with_a_kl_penalty_and_harmless_truncation() {
    Run::new("run.steps=12 algorithm.kl_beta=0.04 sampling.max_tokens=2 eval.max_tokens=2")
        .assert_healthy();
}

#[test]
fn healthy_with_a_graded_reward() {
    Run::new(&format!("{} run.steps=12 eval.every=3", python(&["grade"]))).assert_healthy();
}

#[test]
fn healthy_with_dynamic_sampling_a_format_and_an_idle_penalty() {
    let rewards = "reward=[{kind='regex',name='task',pattern='[ab]'},{kind='regex',pattern='[0-9]'},{kind='repetition_penalty'}]";
    Run::new(&format!(
        "{rewards} eval.reward=task run.steps=12 algorithm.max_resamples=2"
    ))
    .assert_healthy();
}

#[test]
fn the_fork_precedes_the_fall_of_the_task_and_not_that_of_the_sum() {
    let settings =
        "run.steps=16 eval.reward=correct algorithm.completions_per_prompt=4 learner.lr=1e-6";
    let run = Run::new(&format!("{} {settings}", python(&["correct", "layout"])));
    run.assert_names("reward_fell", "\"correct\" fell from 0.250 up to step 3");
    assert!(run.printed_notes()[0].contains("runs/a@2 --set reward.1.weight"));
    // Once the rival has fallen too, the run's tiny updates are no reason for another fork.
    let last = run.status()["notes"].to_string();
    assert!(
        last.contains("up to step 3") && last.contains("were small"),
        "{last}"
    );
}

#[test]
fn a_penalty_can_displace_the_task_too() {
    let rewards = "reward=[{kind='regex',name='task',pattern='[a-e]'},{kind='regex',pattern='[a-f]',weight=-3}]";
    Run::new(&format!("{rewards} learner.lr=3e-3"))
        .assert_names("reward_fell", "--set reward.1.weight=-3e-1");
}

#[test]
fn the_top_grade_is_too_easy() {
    Run::new(&format!("{} run.steps=3", python(&["top_grade"])))
        .assert_names("too_easy", "about 10.000");
}

#[test]
fn a_perfect_format_does_not_solve_a_task_whose_reward_is_dead() {
    let rewards = "reward=[{kind='regex',pattern='.'},{kind='regex',name='task',pattern='zz'}]";
    let ended = Run::new(&format!("{rewards} run.max_steps_without_signal=3")).ended;
    assert_eq!(ended.status, Some(1));
    assert!(
        ended.stderr.contains("\"task\" has been 0"),
        "{}",
        ended.stderr
    );
}

#[test]
fn a_figure_that_wavers_around_its_threshold_gives_one_note() {
    // 62 % of the groups are all correct or all wrong.
    let run = Run::new(
        "reward.0.pattern=[a-g]|h[0-4] algorithm.completions_per_prompt=2 learner.lr=1e-6 run.steps=100000 --stop-after=25",
    );
    let log = &run.ended.stdout;
    assert_eq!(log.matches("Use harder examples").count(), 1, "{log}");
    assert!(!log.contains("easier"), "{log}");
}

#[test]
fn a_run_that_ends_for_lack_of_a_signal_suggests_a_fork_and_no_resume() {
    let run =
        Run::new("reward.0.pattern='[0-4]' sampling.max_tokens=1 run.max_steps_without_signal=2");
    let error = &run.ended.stderr;
    assert_eq!(run.ended.status, Some(1));
    assert!(!error.contains("resume with"), "{error}");
    run.assert_trains(command_in(error).expect(error));
}

#[test]
fn the_lowest_grade_is_not_solved() {
    let settings = "eval.examples=0 run.max_steps_without_signal=3";
    let status = Run::new(&format!("{} {settings}", python(&["lowest_grade"]))).status();
    assert_eq!(status["end"]["reason"], "no_signal");
    assert_eq!(status["tail"][0]["accuracy"], Value::Null);
}

#[test]
fn the_fork_of_a_finished_run_trains_and_is_listed_with_its_change() {
    let run = Run::new("run.steps=3");
    let status = run.bench.run(&["status", "runs/a"]).stdout;
    assert!(!status.contains("bottleneck"), "{status}");
    let error = up(&run.bench, "run.steps=3 learner.lr=0.5 --resume").stderr;
    run.assert_trains(command_in(error.lines().last().unwrap()).expect(&error));

    let unrelated = "run.name=b run.steps=3 --from=a@3 algorithm.kl_beta=0.1 algorithm.iterations=2 \
                     algorithm.prompts_per_step=2 algorithm.completions_per_prompt=2 algorithm.max_resamples=1";
    let idle = up(&run.bench, unrelated).stdout;
    assert!(idle.contains("The fork has trained nothing"), "{idle}");
    let list = run.bench.run(&["status", "runs"]).stdout;
    assert!(list.contains("learner.lr=0.5"), "{list}");
}
