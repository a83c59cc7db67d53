//! Decodes what a step of SFT on existing targets was trained on.

use std::collections::HashMap;

use serde::Serialize;
use tina_base::{GroupId, Purpose, RoundId};
use tina_model_files::Tokenizer;
use tina_results::advice::notes::Audience;

use crate::{
    DashboardError,
    episode::{Episode, EpisodeReader},
    open_run::OpenRun,
};

#[derive(Serialize)]
pub(crate) struct ShownTarget {
    /// The tokens in the loss, with the special ones.
    text: String,
    tokens: usize,
    /// This is false if rejection sampling found no correct completion.
    is_trained: bool,
    /// The conversations that `text` is spread over, if several turns are trained on.
    episode: Option<Episode>,
}

/// Returns the target of each group, from the batch as the learner received it. Other rounds have none.
/// A report has none either, because the targets may be private conversations.
pub(crate) fn targets(
    run: &OpenRun,
    round: RoundId,
    tokenizer: impl FnOnce() -> Result<Tokenizer, DashboardError>,
) -> Result<HashMap<GroupId, ShownTarget>, DashboardError> {
    let mut targets = HashMap::new();
    if run.audience == Audience::Public {
        return Ok(targets);
    }

    let update = match round.purpose() {
        Purpose::Train => run.reader.update(round.step())?,
        Purpose::Eval => None,
    };
    let Some(update) = update.filter(|update| !update.is_sampled) else {
        return Ok(targets);
    };

    let tokenizer = tokenizer()?;
    let mut episodes = EpisodeReader::new(tokenizer.clone(), run.reasoning_mode());
    for group in update.groups {
        let Some(scored) = group.completions.first() else {
            continue;
        };
        let Some(target) = &scored.completion else {
            continue;
        };
        let episode = target.episode.as_ref();
        let episode = episode.map(|episode| episodes.read(episode, &target.tokens));
        let shown = ShownTarget {
            text: tokenizer.decode(&target.tokens, false)?,
            tokens: target.tokens.len(),
            is_trained: scored.judged,
            episode: episode.transpose()?,
        };
        targets.insert(GroupId::from_wire(group.group_id), shown);
    }
    Ok(targets)
}
