//! Measures prefix caching in multi-turn conversations, where each prompt contains all earlier
//! turns.

use std::{sync::atomic::Ordering, time::Instant};

use serde_json::{Value, json};
use tina_sampler::Event;

use crate::{
    Result,
    decode::{self, Sampling},
    side::BenchModel,
};

/// A batch of conversations that advance in lockstep.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Conversations {
    /// Number of concurrent conversations
    #[arg(long, default_value_t = 8)]
    conversations: u32,
    /// Turns per conversation
    #[arg(long, default_value_t = 6)]
    turns: u32,
    /// Prompt tokens added in each turn
    #[arg(long, default_value_t = 64)]
    prompt: u32,
    /// Tokens generated in each turn
    #[arg(long, default_value_t = 64)]
    new: u32,
}

/// Measures the time and the number of prefilled tokens twice: with one engine, which caches the
/// prefixes from earlier turns, and with a new engine for each turn.
pub(crate) fn measure(model: &BenchModel, size: &Conversations) -> Result<Value> {
    let (new_engines, one_engine) = (converse(model, size, false)?, converse(model, size, true)?);
    Ok(json!({ "one_engine": one_engine, "new_engines": new_engines }))
}

fn converse(model: &BenchModel, size: &Conversations, one_engine: bool) -> Result<Value> {
    let sampling = Sampling {
        sequences: size.conversations,
        group: 1,
        prompt: size.turns * (size.prompt + size.new),
        new: size.new,
    };
    let mut engine = decode::engine(model, &sampling, true)?;
    let mut texts = vec![Vec::new(); size.conversations as usize];
    let (mut seconds, mut prompt_tokens) = (0.0, 0);
    for turn in 0..size.turns {
        if !one_engine {
            engine = decode::engine(model, &sampling, true)?;
        }
        let computed = engine.gauges();
        let computed = || computed.prompt_tokens.load(Ordering::Relaxed);
        let (before, start) = (computed(), Instant::now());
        for (id, text) in (0..).zip(&mut texts) {
            let seed = u64::from(turn) << 32 | id;
            text.extend(model.random_tokens(seed, size.prompt as usize));
            engine.submit(&model.request(id, text.clone(), size.new), &[0]);
        }
        while !engine.is_idle() {
            for event in engine.step() {
                let Event::Completed { completion, .. } = event else {
                    return Err(format!("expected a completion, got {event:?}").into());
                };
                texts[completion.group_id as usize].extend(completion.tokens);
            }
        }
        seconds += start.elapsed().as_secs_f64();
        prompt_tokens += computed() - before;
    }
    Ok(json!({ "seconds": seconds, "prompt_tokens": prompt_tokens }))
}
