//! Decides how much of `algorithm.entropy_bonus` a group gets.
//!
//! The target is ln(n) nats per completion, the entropy of choosing among the group's n completions.
//! Below it, a group mostly repeats itself. The target is for a whole completion and not for a token,
//! so the bonus can't add more noise to a long completion than to a short one.

use tina_config::RunConfig;
use tina_results::Group;

use crate::exploration::{
    logprob,
    scores::{Scores, ScoresByReward, excess},
};

/// The coefficient falls to 0 as the group reaches either the target entropy or the highest score.
pub(crate) fn coefficient(config: &RunConfig, group: &Group, seen: &ScoresByReward) -> f64 {
    let size = group.len() as f64;
    let entropy = -group.iter().map(|one| logprob(one)).sum::<f64>() / size;
    let deficit = (1.0 - entropy / size.ln()).max(0.0);
    config.algorithm.entropy_bonus * deficit * failure_rate(config, group, seen)
}

/// Returns 1 for a group with only the lowest score, and 0 for one with only the highest.
fn failure_rate(config: &RunConfig, group: &Group, seen: &ScoresByReward) -> f64 {
    let Some(own) = Scores::of_group(config, group) else {
        return 0.0;
    };
    let all = seen.get(&own.reward).unwrap_or(&own);
    if all.span() == 0.0 {
        return f64::from(!group.iter().any(|one| one.correct));
    }
    excess(all.highest, own.on_scale_of(all).mean()) / all.span()
}
