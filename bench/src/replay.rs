//! Replays a run's completions through the engine's drafting policy, and counts the forward passes.
//! Drafts change no token, so the count needs no model and holds for any device with the given ridge.

use std::path::PathBuf;

use serde_json::{Value, json};
use tina_base::RoundId;
use tina_run::{folder::JOURNAL_FILE, journal::JournalReader};
use tina_sampler::speculation::{
    DEFAULT_DRAFT_TOKENS, DraftContext, DraftRequest, Drafter, Roofline, SampledTokens,
};

use crate::Result;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Replay {
    /// The folder of a GRPO run
    run: PathBuf,
    /// The number of rows at which a pass becomes compute-bound [default: the value assumed for a GPU]
    #[arg(long, default_value_t = Roofline::GPU_RIDGE, hide_default_value = true)]
    ridge: f64,
    /// The most tokens that a sequence drafts
    #[arg(long, default_value_t = DEFAULT_DRAFT_TOKENS)]
    draft_tokens: usize,
}

#[derive(Default)]
struct Counts {
    passes_without_drafts: usize,
    rows_without_drafts: usize,
    passes: usize,
    rows: usize,
    draft_tokens: usize,
    accepted_tokens: usize,
}

/// A completion, and the tokens that it has yet to get.
struct Running<'a> {
    context: DraftContext,
    rest: &'a [u32],
}

/// Each step's completions decode as one batch.
pub(crate) fn measure(replay: &Replay) -> Result<Value> {
    let journal = JournalReader::open(&replay.run.join(JOURNAL_FILE))?;
    let journal = journal.ok_or_else(|| format!("{} has no journal", replay.run.display()))?;
    let mut drafter = Drafter::new(replay.draft_tokens, Roofline::fixed(replay.ridge));
    let mut counts = Counts::default();
    for step in 1..=journal.steps_done()? {
        let prompts = journal.prompts(RoundId::train(step))?;
        let completions = journal.batch(RoundId::train(step))?;
        let mut batch = Vec::new();
        for completion in &completions {
            let prompt = prompts
                .iter()
                .find(|prompt| prompt.group == completion.id().group);
            let prompt = &prompt.ok_or("a completion has no prompt")?.tokens;
            drafter.learn_prompt(prompt);
            batch.push(Running {
                context: DraftContext::new(prompt),
                rest: completion.tokens(),
            });
        }
        decode(&mut drafter, batch, &mut counts);
    }
    Ok(json!({
        "passes_without_drafts": counts.passes_without_drafts,
        "rows_without_drafts": counts.rows_without_drafts,
        "passes": counts.passes,
        "rows": counts.rows,
        "draft_tokens": counts.draft_tokens,
        "accepted_tokens": counts.accepted_tokens,
    }))
}

fn decode(drafter: &mut Drafter, mut batch: Vec<Running<'_>>, counts: &mut Counts) {
    // The first token comes from prefill.
    let first = vec![1; batch.len()];
    advance(drafter, &mut batch, &first);
    let lengths = || batch.iter().map(|running| running.rest.len());
    counts.passes_without_drafts += lengths().max().unwrap_or(0);
    counts.rows_without_drafts += lengths().sum::<usize>();
    while !batch.is_empty() {
        let requests = batch.iter().map(|running| DraftRequest {
            context: &running.context,
            limit: usize::MAX,
        });
        let drafts = drafter.draft(&requests.collect::<Vec<_>>(), batch.len());
        let mut sampled = Vec::new();
        for (running, draft) in batch.iter().zip(&drafts) {
            let before_last = &running.rest[..running.rest.len() - 1];
            let accepted = draft
                .iter()
                .zip(before_last)
                .take_while(|(a, b)| a == b)
                .count();
            counts.rows += 1 + draft.len();
            counts.draft_tokens += draft.len();
            counts.accepted_tokens += accepted;
            sampled.push(1 + accepted);
        }
        counts.passes += 1;
        advance(drafter, &mut batch, &sampled);
    }
}

/// Gives each completion its number of tokens, and removes those that have ended.
fn advance(drafter: &mut Drafter, batch: &mut Vec<Running<'_>>, token_counts: &[usize]) {
    let mut pass = Vec::new();
    for (running, &count) in batch.iter_mut().zip(token_counts) {
        let (tokens, rest) = running.rest.split_at(count.min(running.rest.len()));
        pass.push(SampledTokens {
            context: running.context,
            tokens,
        });
        for &token in tokens {
            running.context.push(token);
        }
        running.rest = rest;
    }
    drafter.learn(&pass);
    batch.retain(|running| !running.rest.is_empty());
}
