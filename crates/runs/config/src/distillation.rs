//! What a config's distillation is like, and the keys that don't suit it.

use tina_config_schema::ConfigReader;
use tina_reward::{Reward, Verifier};

use crate::{KlIn, RunConfig};

/// The learner holds a step's top tokens of the teacher, each with its log-prob, in 8 bytes.
const MAX_TEACHER_LOGPROBS: u128 = (1 << 30) / 8;

impl RunConfig {
    /// Whether the teacher reads the prompts of `step` with its own system message.
    pub fn gives_teacher_prompts(&self, step: u64) -> bool {
        self.teacher.system_prompt.is_some() && self.stage(step).is_rl()
    }

    /// Whether the RL steps learn from the teacher alone. Their rewards only measure, so the completions
    /// of a group aren't compared.
    pub fn is_pure_distillation(&self) -> bool {
        let has_weighted_reward = self.reward.iter().any(|reward| reward.weight != 0.0);
        // An environment's reward always counts, and an advantage function may use any reward.
        self.has_teacher()
            && !has_weighted_reward
            && !self.has_environment()
            && self.algorithm.advantage_path.is_none()
    }

    /// Whether every row to which `reward` applies must have a reference answer.
    pub fn requires_references(&self, reward: &Reward) -> bool {
        let Some(verifier) = reward.kind.rule().verifier() else {
            return false;
        };
        // A reward for selected rows is meant for those with answers, and the empty reference of
        // function calling means that no call is expected.
        let is_selective = !reward.filter.is_empty() || reward.sources.is_some();
        let calls_tools = verifier == Verifier::ToolCalls || self.data.tools.is_some();
        is_selective || calls_tools || !self.trains_on_bare_prompts()
    }

    /// Whether `eval.reward` can measure the completions of an example with this reference answer.
    pub fn can_measure(&self, reference: &str) -> bool {
        let Some(reward) = self.eval_reward() else {
            return true;
        };
        let has_verifier = reward.kind.rule().verifier().is_some();
        !reference.is_empty() || !has_verifier || self.requires_references(reward)
    }

    fn trains_on_bare_prompts(&self) -> bool {
        self.is_pure_distillation() && self.data.pass_rate.is_none()
    }
}

/// Allows one completion per prompt only if nothing compares the completions of a group.
pub(super) fn check_group_size(config: &RunConfig, reader: &mut ConfigReader) {
    let algorithm = &config.algorithm;
    if algorithm.completions_per_prompt != 1 {
        return;
    }
    if !config.is_pure_distillation() {
        let message = "must be 2 or more, because advantages compare the completions of a group; raise \
                       it, such as to 8. Only pure distillation works with 1: a [teacher], and no \
                       reward with a weight";
        reader.error_at("algorithm.completions_per_prompt", message);
        return;
    }

    let needs_groups = [
        ("algorithm.entropy_bonus", algorithm.entropy_bonus > 0.0),
        ("algorithm.self_imitation", algorithm.self_imitation > 0.0),
    ];
    for (key, is_set) in needs_groups {
        if is_set {
            let message = "has no effect with one completion per prompt, because it compares the \
                           completions of a group; set it to 0, or raise algorithm.completions_per_prompt";
            reader.error_at(key, message);
        }
    }
    if algorithm.kl_beta > 0.0 && algorithm.kl_in == KlIn::Reward {
        let message = "a penalty in the reward has no effect with one completion per prompt, whose \
                       advantage is 0; set this key to \"loss\"";
        reader.error_at("algorithm.kl_in", message);
    }
    if config.data.pass_rate.is_some() {
        let message = "samples every example to drop those whose groups would have equal rewards, but \
                       the teacher gives a signal on all of them; remove this key";
        reader.error_at("data.pass_rate", message);
    }
}

pub(super) fn check_top_k(config: &RunConfig, reader: &mut ConfigReader) {
    let Some(top_k) = config.teacher.top_k else {
        if config.teacher.beta.is_some() {
            let message = "chooses the divergence over the teacher's top tokens, so it needs \
                           teacher.top_k, such as 32";
            reader.error_at("teacher.beta", message);
        }
        return;
    };
    if !config.has_teacher() {
        let message = "needs a teacher; set teacher.source, teacher.adapter or teacher.url";
        reader.error_at("teacher.top_k", message);
    }

    let algorithm = &config.algorithm;
    if algorithm.kl_subsample.is_some() {
        let message =
            "saves nothing with teacher.top_k, which trains on every completion; remove it";
        reader.error_at("algorithm.kl_subsample", message);
    }

    let completion_tokens = if config.has_environment() {
        config.environment.max_tokens
    } else {
        config.max_tokens()
    };
    let tokens = u128::from(algorithm.prompts_per_step)
        * u128::from(algorithm.completions_per_prompt)
        * u128::from(completion_tokens);
    let largest = MAX_TEACHER_LOGPROBS / tokens.max(1);
    if u128::from(top_k) > largest {
        let message = format!(
            "a step can have {tokens} tokens, and the teacher's log-probs for them must fit into 1 GiB; \
             use at most {largest}, or fewer completions per step"
        );
        reader.error_at("teacher.top_k", message);
    }
}
