//! Measures the inference engine's prefill and decoding throughput.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use serde_json::{Value, json};
use tina_model::{Adapter, LoraConfig};
use tina_sampler::{Engine, EngineOptions, PolicyAdapter};

use crate::{Result, peak_mib, side::BenchModel};

/// An inference workload: distinct prompts with a group of completions each. No completion stops early.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Sampling {
    /// Number of concurrent sequences
    #[arg(long)]
    pub(crate) sequences: u32,
    /// Number of sequences that share a prompt
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) group: u32,
    /// Tokens per prompt
    #[arg(long)]
    pub(crate) prompt: u32,
    /// Tokens to generate per sequence
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..))]
    pub(crate) new: u32,
}

/// Measures throughput in tokens/s. The result's `prefill` field covers the time until every prompt
/// has its first sampled token, and its `decode` field covers the remaining tokens. `seconds` is the time
/// of both.
pub(crate) fn measure(model: &BenchModel, sampling: &Sampling) -> Result<Value> {
    if !sampling.sequences.is_multiple_of(sampling.group) {
        return Err("--sequences must be a multiple of --group".into());
    }
    let mut engine = engine(model, sampling, false)?;
    sample(model, &mut engine, &warm_up(model, sampling), 1 << 32)?;
    let began = Instant::now();
    let (prefill, decode) = sample(model, &mut engine, sampling, 1)?;
    let seconds = began.elapsed().as_secs_f64();
    let work = model.token_work();
    Ok(json!({
        "seconds": seconds,
        "prefill": prefill,
        "decode": decode,
        "prefill_multiply_adds": prefill * work.prefill(),
        "decode_multiply_adds": decode * work.decode(),
        "peak_mib": peak_mib("self"),
        "numerics": model.decoder.numerics(),
    }))
}

/// Returns the untimed first run. On a CPU it only allocates memory and wakes the threads. A GPU also
/// captures a CUDA graph for each range of lengths, so it samples the whole batch.
fn warm_up(model: &BenchModel, sampling: &Sampling) -> Sampling {
    if model.decoder.device().name().is_gpu() {
        return *sampling;
    }
    Sampling {
        prompt: sampling.prompt.min(8),
        new: sampling.new.min(4),
        ..*sampling
    }
}

/// Creates an engine with a freshly initialized LoRA adapter, which is left unmerged as in a
/// training run.
pub(crate) fn engine(
    model: &BenchModel,
    sampling: &Sampling,
    has_environment: bool,
) -> Result<Engine> {
    let decoder = &model.decoder;
    let tokenizer = Arc::new(model.tokenizer.clone());
    let options = EngineOptions {
        seed: model.config.run.seed,
        max_sequence_tokens: (sampling.prompt + sampling.new) as usize,
        slots: sampling.sequences as usize,
        // Completions of random prompts repeat themselves, so drafts would flatter the engine.
        draft_tokens: 0,
        has_environment,
        grammars: Some(Arc::clone(&model.grammars)),
        ..EngineOptions::new(tokenizer)
    };
    let mut engine = Engine::new(decoder.clone(), options)?;
    let fresh = Adapter::init(&LoraConfig::from(&model.config.lora), decoder.config(), 1)?;
    engine.load_adapter(PolicyAdapter::from_weights(0, fresh)?);
    engine.step();
    Ok(engine)
}

/// Samples each prompt's completions, with group ids starting at `first_group`. Returns the prefill
/// and decoding throughput.
fn sample(
    model: &BenchModel,
    engine: &mut Engine,
    sampling: &Sampling,
    first_group: u64,
) -> Result<(f64, f64)> {
    let gauges = engine.gauges();
    let prompt_tokens = || gauges.prompt_tokens.load(Ordering::Relaxed);
    let tokens = || gauges.tokens.load(Ordering::Relaxed);
    let sequences = u64::from(sampling.sequences);
    let groups = sequences / u64::from(sampling.group);
    let indices: Vec<u32> = (0..sampling.group).collect();
    let all_prompts = groups * u64::from(sampling.prompt);
    let (prompts_before, before) = (prompt_tokens(), tokens());
    let mut events = Vec::new();
    let began = Instant::now();
    for id in first_group..first_group + groups {
        let prompt = model.random_tokens(id, sampling.prompt as usize);
        engine.submit(&model.request(id, prompt, sampling.new), &indices);
    }
    while prompt_tokens() - prompts_before < all_prompts && !engine.is_idle() {
        events.extend(engine.step());
    }
    let prompt_seconds = began.elapsed().as_secs_f64();
    let beside_prompts = tokens() - before;
    let decoding = Instant::now();
    while !engine.is_idle() {
        events.extend(engine.step());
    }
    let decode_seconds = decoding.elapsed().as_secs_f64();
    let sampled = tokens() - before;
    if sampled != sequences * u64::from(sampling.new) {
        return Err(format!(
            "only {sampled} tokens were sampled, fewer than requested; engine events: {events:?}"
        )
        .into());
    }
    let rate = (sampled - beside_prompts) as f64 / decode_seconds;
    // Some sequences already decode while other prompts are still being prefilled. To isolate the
    // prefill time, estimate the time of those decoded tokens from the decoding throughput, and
    // subtract it.
    let decoded = beside_prompts.saturating_sub(sequences) as f64;
    Ok((all_prompts as f64 / (prompt_seconds - decoded / rate), rate))
}
