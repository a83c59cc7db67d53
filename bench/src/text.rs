//! Measures decoding of real prompts with and without speculative decoding.

use std::{
    fs,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use serde_json::{Value, json};
use tina_proto::v1::SamplingParams;
use tina_run::sampling::sampling_params;
use tina_sampler::{Engine, EngineOptions, Event, Request};

use crate::{Result, side::BenchModel};

/// Prompts that are completed in batches, with the config's sampling parameters and no adapter.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Prompts {
    /// A JSON array of prompts, in the model's chat template
    #[arg(long)]
    prompts: PathBuf,
    /// Number of prompts that are completed together
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    sequences: u32,
}

/// An engine with its totals over the passes that only decode.
struct TimedEngine {
    engine: Engine,
    tokens: u64,
    seconds: f64,
}

impl TimedEngine {
    fn new(model: &BenchModel, slots: usize, draft_tokens: usize) -> Result<Self> {
        let options = EngineOptions {
            seed: model.config.run.seed,
            slots,
            draft_tokens,
            ..EngineOptions::new(Arc::new(model.tokenizer.clone()))
        };
        Ok(Self {
            engine: Engine::new(Arc::clone(&model.decoder), options)?,
            tokens: 0,
            seconds: 0.0,
        })
    }

    /// Runs one step, and adds the finished completions' tokens and log-probs to `completions`.
    fn step(&mut self, completions: &mut Vec<(u64, Vec<u32>, Vec<f32>)>) -> Result<()> {
        let gauges = self.engine.gauges();
        let counts =
            || [&gauges.prompt_tokens, &gauges.tokens].map(|count| count.load(Ordering::Relaxed));
        let ([prefilled, tokens], started) = (counts(), Instant::now());
        let events = self.engine.step();
        if counts()[0] == prefilled {
            self.seconds += started.elapsed().as_secs_f64();
            self.tokens += counts()[1] - tokens;
        }
        for event in events {
            let Event::Completed { completion, .. } = event else {
                return Err(format!("expected a completion, got {event:?}").into());
            };
            completions.push((completion.group_id, completion.tokens, completion.logprobs));
        }
        Ok(())
    }

    fn total_tokens(&self) -> u64 {
        self.engine.gauges().tokens.load(Ordering::Relaxed)
    }
}

/// Returns the decoding throughput of both engines in tokens/s, and fails if their completions differ.
pub(crate) fn measure(model: &BenchModel, workload: &Prompts) -> Result<Value> {
    let prompts: Vec<String> = serde_json::from_slice(&fs::read(&workload.prompts)?)?;
    let params = SamplingParams {
        stop_token_ids: model.stop_token_ids.clone(),
        ..sampling_params(&model.config, &[])
    };
    let mut requests = Vec::new();
    for (id, prompt) in (0_u64..).zip(&prompts) {
        requests.push(Arc::new(Request {
            id,
            prompt: model.tokenizer.encode(prompt)?,
            prompt_key: tina_base::digest::sha256(prompt.as_bytes()),
            params: params.clone(),
            ..Request::default()
        }));
    }
    let slots = workload.sequences as usize;
    let draft_tokens = model.config.rollout.draft_tokens as usize;
    let mut engines = [
        TimedEngine::new(model, slots, 0)?,
        TimedEngine::new(model, slots, draft_tokens)?,
    ];
    for batch in requests.chunks(slots) {
        complete_in_turns(&mut engines, batch)?;
    }
    let gauges = engines[1].engine.gauges();
    let [plain, drafting] = engines.map(|timed| timed.tokens as f64 / timed.seconds);
    Ok(json!({
        "without_drafts": plain,
        "with_drafts": drafting,
        "tokens": gauges.tokens.load(Ordering::Relaxed),
        "draft_tokens": gauges.draft_tokens.load(Ordering::Relaxed),
        "accepted_tokens": gauges.accepted_tokens.load(Ordering::Relaxed),
    }))
}

/// Always steps the engine that is behind, so that other load on the machine slows both equally.
fn complete_in_turns(engines: &mut [TimedEngine; 2], batch: &[Arc<Request>]) -> Result<()> {
    for timed in engines.iter_mut() {
        batch
            .iter()
            .for_each(|request| timed.engine.submit(request, &[0]));
    }
    let mut completions = [Vec::new(), Vec::new()];
    loop {
        let busy = (0..2).filter(|which| !engines[*which].engine.is_idle());
        let Some(behind) = busy.min_by_key(|which| engines[*which].total_tokens()) else {
            break;
        };
        engines[behind].step(&mut completions[behind])?;
    }
    for found in &mut completions {
        found.sort_by_key(|(id, ..)| *id);
    }
    if completions[0] != completions[1] {
        return Err("drafts have changed a completion".into());
    }
    Ok(())
}
