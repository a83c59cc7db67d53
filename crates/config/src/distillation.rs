//! Pure distillation, in which the teacher is the only learning signal, and the keys that don't suit it.

use tina_config_schema::ConfigReader;

use crate::{KlIn, RunConfig};

impl RunConfig {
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
}

/// Allows one completion per prompt only if nothing compares the completions of a group.
pub(super) fn check_group_size(config: &RunConfig, reader: &mut ConfigReader) {
    let algorithm = &config.algorithm;
    if algorithm.completions_per_prompt > 1 {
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
