//! Decides which reward says whether a completion is correct. That follows from what the rewards are,
//! so where several programs or patterns could say it, none does until `eval.reward` names one.

use tina_config_schema::ConfigReader;
use tina_reward::{Reward, RewardKind};

use crate::{ENVIRONMENT_REWARD, ExampleSource, ResampleOn, RunConfig};

/// How much a reward can know about correctness, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Authority {
    /// It can't score a single completion.
    Relative,
    /// It scores the format or the length, or is a penalty.
    Shaping,
    Pattern,
    Program,
    Verifier,
}

impl Authority {
    fn new(reward: &Reward) -> Self {
        let rule = reward.kind.rule();
        if rule.measures_accuracy() {
            Self::Verifier
        } else if rule.is_relative() {
            Self::Relative
        } else if reward.weight < 0.0 {
            Self::Shaping
        } else if rule.may_measure_accuracy() {
            Self::Program
        } else if matches!(reward.kind, RewardKind::Regex(_)) {
            Self::Pattern
        } else {
            Self::Shaping
        }
    }
}

/// Returns the rewards with the highest authority.
fn leaders<'a>(rewards: impl Iterator<Item = &'a Reward>) -> Vec<&'a Reward> {
    let mut rewards = Vec::from_iter(rewards);
    let highest = rewards.iter().copied().map(Authority::new).max();
    rewards.retain(|reward| Some(Authority::new(reward)) == highest);
    rewards
}

fn applies_to_all(reward: &Reward) -> bool {
    reward.sources.is_none() && reward.filter.is_empty()
}

/// Whether `other` applies to examples of `reward`, as far as a config shows that.
fn shares_examples(reward: &Reward, other: &Reward) -> bool {
    let shares_sources = match (&reward.sources, &other.sources) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(own), Some(others)) => own.iter().any(|name| others.contains(name)),
    };
    shares_sources
        && other
            .filter
            .iter()
            .all(|condition| reward.filter.contains(condition))
}

impl RunConfig {
    /// Gives `eval.reward` its default, unless several rewards could mean correctness.
    pub(super) fn name_eval_reward(&mut self) {
        if self.has_environment() {
            let name = || ENVIRONMENT_REWARD.to_owned();
            self.eval.reward.get_or_insert_with(name);
        }
        if self.eval.reward.is_none() {
            self.eval.reward = self.eval_reward().map(|reward| reward.name.clone());
        }
    }

    /// Returns the names of the rewards that could equally mean correctness for the same examples.
    /// There are none if `eval.reward` is set. Verifiers are no rivals, because each measures correctness.
    pub fn rival_rewards(&self) -> Vec<&str> {
        if self.eval.reward.is_some() {
            return Vec::new();
        }
        self.tie(|_| true)
    }

    /// Returns the names of the rivals for examples to which `eval.reward` doesn't apply. A completion
    /// is correct there only if all of them say so.
    pub fn rivals_beside_eval_reward(&self) -> Vec<&str> {
        let Some(named) = self.eval_reward() else {
            return Vec::new();
        };
        self.tie(|reward| !shares_examples(reward, named))
    }

    /// Finds the first of the `candidates` that has rivals.
    fn tie(&self, candidates: impl Fn(&Reward) -> bool) -> Vec<&str> {
        let highest = self.reward.iter().map(Authority::new).max();
        let lowest_candidate = highest.min(Some(Authority::Program));
        for reward in self.reward.iter().filter(|reward| candidates(reward)) {
            let authority = Authority::new(reward);
            if Some(authority) < lowest_candidate
                || matches!(authority, Authority::Verifier | Authority::Relative)
            {
                continue;
            }
            let rivals = leaders(
                self.reward
                    .iter()
                    .filter(|other| shares_examples(reward, other)),
            );
            if rivals.len() > 1 && Authority::new(rivals[0]) == authority {
                return rivals.iter().map(|rival| &*rival.name).collect();
            }
        }
        Vec::new()
    }

    /// Returns the reward that evaluations measure. There is none with an environment, or if the
    /// config has [rivals](Self::rival_rewards).
    pub fn eval_reward(&self) -> Option<&Reward> {
        self.reward.get(self.eval_reward_index()?)
    }

    pub fn eval_reward_index(&self) -> Option<usize> {
        let name = match &self.eval.reward {
            Some(name) => name,
            None if self.has_rival_rewards() => return None,
            None => &leaders(self.reward.iter()).first()?.name,
        };
        self.reward.iter().position(|reward| reward.name == *name)
    }

    /// Whether evaluations measure the weighted sum of the rewards, because no single one means correctness.
    pub fn has_rival_rewards(&self) -> bool {
        !self.rival_rewards().is_empty()
    }

    /// Returns the rewards that decide on an example, which is only `eval.reward` if that `applies` to it.
    pub fn deciding_rewards(&self, applies: impl Fn(&Reward) -> bool) -> Vec<&Reward> {
        match self.eval_reward() {
            None => Vec::new(),
            Some(named) if applies(named) => vec![named],
            Some(_) => leaders(self.reward.iter().filter(|reward| applies(reward))),
        }
    }

    /// Returns the name of the evaluation's reward, if Tina can't know that it measures accuracy.
    /// The one program or judge of a config is taken to do so.
    pub fn doubtful_eval_reward(&self) -> Option<&str> {
        let reward = self.eval_reward()?;
        let rule = reward.kind.rule();
        let may_verify = |other: &&Reward| other.kind.rule().may_measure_accuracy();
        let candidates = self.reward.iter().filter(may_verify).count();
        let is_clear = rule.measures_accuracy() || rule.may_measure_accuracy() && candidates == 1;
        (!is_clear).then_some(&reward.name)
    }

    /// Asks the user to choose among the rivals, if there are any.
    pub fn eval_reward_question(&self) -> Option<String> {
        let names = Vec::from_iter(self.rival_rewards().iter().map(|name| format!("{name:?}")));
        let (last, others) = names.split_last()?;
        Some(format!(
            "set eval.reward to the reward that says whether an answer is correct: {} or {last}",
            others.join(", ")
        ))
    }

    /// Whether `key` belongs to the environment, or to a reward that evaluations and pass rates use.
    pub fn scores_evaluations(&self, key: &str) -> bool {
        let prefix = match self.eval_reward_index() {
            Some(index) if applies_to_all(&self.reward[index]) => format!("reward.{index}."),
            // The other rewards decide for some examples, or are part of the sum.
            _ => "reward.".to_owned(),
        };
        key.starts_with(&prefix) || key.starts_with("environment.")
    }
}

/// Refuses the settings that would train on a guess of what is correct.
pub(super) fn check(config: &RunConfig, reader: &mut ConfigReader) {
    let algorithm = &config.algorithm;
    let resamples = algorithm.max_resamples > 0 && algorithm.resample_on == ResampleOn::Accuracy;
    // Once a format is learned, a filter on it would leave no group for the other rewards.
    if resamples
        && reader.place_of("eval.reward").is_none()
        && let Some(reward) = config.eval_reward()
        && Authority::new(reward) < Authority::Program
        && config
            .reward
            .iter()
            .any(|other| other.name != reward.name && other.weight != 0.0)
    {
        let message = format!(
            "needs to know which completions are correct; set eval.reward = {:?} if that reward says so, or else \
             algorithm.resample_on = \"reward\"",
            reward.name
        );
        reader.error_at("algorithm.max_resamples", message);
    }

    let Some(question) = config.eval_reward_question() else {
        return;
    };
    let imitates = config.has_sft() && config.sft.from == ExampleSource::Own;
    for (key, is_set) in [
        ("algorithm.max_resamples", resamples),
        ("algorithm.self_imitation", algorithm.self_imitation > 0.0),
        ("algorithm.entropy_bonus", algorithm.entropy_bonus > 0.0),
        ("data.pass_rate", config.data.pass_rate.is_some()),
        ("sft.from", imitates),
    ] {
        if is_set {
            let message = format!("needs to know which completions are correct; {question}");
            reader.error_at(key, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::ConfigError;

    const DIGIT: &str = "{kind = 'regex', name = 'digit', pattern = '[0-9]'}";
    const LETTER: &str = "{kind = 'regex', name = 'letter', pattern = '[a-z]'}";
    const FORMAT: &str = "{kind = 'format'}";
    const NUMERIC: &str = "{kind = 'numeric'}";
    const A: &str = "{kind = 'python', name = 'a', path = 'a.py'}";
    const B: &str = "{kind = 'python', name = 'b', path = 'b.py'}";

    fn parse(rewards: &[&str], sets: &[&str]) -> Result<RunConfig, ConfigError> {
        let text = format!(
            "run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'hf:a/c'\nreward = [{}]",
            rewards.join(", ")
        );
        let sets = Vec::from_iter(sets.iter().map(ToString::to_string));
        RunConfig::parse(&text, "t", Path::new("/"), &sets, |_, _| ())
    }

    fn with(reward: &str, keys: &str) -> String {
        reward.replace('}', &format!(", {keys}}}"))
    }

    #[test]
    fn the_order_of_the_rewards_does_not_decide_what_is_correct() {
        let penalty = with(B, "weight = -1");
        let [math, code_a, code_b] = [(NUMERIC, "math"), (A, "code"), (B, "code")]
            .map(|(reward, topic)| with(reward, &format!("filter = ['topic == \"{topic}\"']")));
        let cases: [(&[&str], Option<&str>); 11] = [
            (&[DIGIT], Some("digit")),
            (&[DIGIT, A], Some("a")),
            (&[A, B, NUMERIC], Some("numeric")),
            (&[A, &penalty], Some("a")),
            (&[FORMAT, DIGIT], Some("digit")),
            (&[FORMAT, DIGIT, LETTER, &math, &code_a], Some("numeric")),
            (&[DIGIT, A, B], None),
            (&[DIGIT, LETTER], None),
            (&[FORMAT, "{kind = 'cosine'}"], None),
            (&[A, &code_b], None),
            (&[&math, &code_a, &code_b], None),
        ];
        for (rewards, expected) in cases {
            let mut rewards = rewards.to_vec();
            for _ in 0..rewards.len() {
                let config = parse(&rewards, &[]).unwrap();
                assert_eq!(config.eval.reward.as_deref(), expected, "{rewards:?}");
                assert_eq!(config.has_rival_rewards(), expected.is_none());
                rewards.rotate_left(1);
            }
        }
    }

    #[test]
    fn only_a_verifier_or_the_one_program_is_beyond_doubt() {
        let is_doubtful = |rewards: &[&str], sets: &[&str]| {
            let config = parse(rewards, sets).unwrap();
            config.doubtful_eval_reward().is_some()
        };
        assert!(!is_doubtful(&[DIGIT, A], &[]));
        assert!(!is_doubtful(&[A, B, NUMERIC], &[]));
        assert!(is_doubtful(&[DIGIT], &[]));
        assert!(is_doubtful(&[A, B], &["eval.reward=b"]));
    }

    #[test]
    fn a_format_does_not_decide_on_the_examples_that_eval_reward_leaves_out() {
        let math = with(NUMERIC, "filter = ['topic == \"math\"']");
        let config = parse(&[&math, FORMAT, A], &[]).unwrap();
        let deciding = config.deciding_rewards(|reward| reward.name != "numeric");
        assert_eq!(deciding, [&config.reward[2]]);
        assert!(config.rivals_beside_eval_reward().is_empty());

        let config = parse(&[&math, A, B], &["eval.reward=numeric"]).unwrap();
        assert_eq!(config.rivals_beside_eval_reward(), ["a", "b"]);
    }

    #[test]
    fn a_setting_that_needs_correctness_asks_for_its_reward() {
        for set in [
            "algorithm.max_resamples=1",
            "algorithm.self_imitation=1",
            "algorithm.entropy_bonus=1",
            "data.pass_rate=[0.1, 0.9]",
            "sft={from='own', steps=1}",
        ] {
            let error = parse(&[A, B], &[set]).unwrap_err().to_string();
            assert!(error.contains("correct: \"a\" or \"b\""), "{error}");
            parse(&[A, B], &[set, "eval.reward=b"]).unwrap();
        }
        let learned_format = [FORMAT, "{kind = 'length'}"];
        let error = parse(&learned_format, &["algorithm.max_resamples=1"]).unwrap_err();
        assert!(
            error.to_string().contains("eval.reward = \"format\""),
            "{error}"
        );
        parse(
            &learned_format,
            &["algorithm.max_resamples=1", "eval.reward=format"],
        )
        .unwrap();

        let by_sum = ["algorithm.max_resamples=1", "algorithm.resample_on=reward"];
        parse(&[A, B], &by_sum).unwrap();
    }
}
