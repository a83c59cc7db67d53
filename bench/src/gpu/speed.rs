//! Measures a GPU's decoding and training throughput, with the memory bandwidth and FLOP/s that
//! they achieve.

use std::time::Instant;

use serde_json::json;
use tina_model::{Distribution, ForwardOptions, PackedRows, PassShape, SavePolicy};

use super::{Bench, Decoding, GpuReport, decoding::tokens};
use crate::Result;

/// The number of timed decoding steps. The same number of untimed steps runs first.
const STEPS: usize = 11;
const WARM_UP: usize = 3;
/// The prompt length, in tokens, of the training benchmark. Several completions share the one
/// prompt.
const PROMPT: usize = 64;
const COMPLETIONS: usize = 4;

pub(super) fn decoding(bench: &Bench<'_>, report: &mut GpuReport) -> Result<()> {
    let (decoder, adapter) = bench.decoder()?;
    let most = bench.args.batch.iter().copied().max().unwrap_or(1);
    let mut decoding = Decoding::new(&decoder, adapter.as_ref(), most, bench.args.context)?;
    let weights = decoder.pass_memory(&PassShape::default(), None).weights;
    let mut filled = 0;
    for &batch in &bench.args.batch {
        let began = Instant::now();
        decoding.fill(batch)?;
        let (prompts, seconds) = (batch.saturating_sub(filled), began.elapsed().as_secs_f64());
        filled = filled.max(batch);
        decoding.restart(batch)?;
        let mut steps = Vec::new();
        for _ in 0..WARM_UP + STEPS {
            let began = Instant::now();
            decoding.step(batch)?;
            steps.push(began.elapsed().as_secs_f64());
        }
        let steps = &mut steps[WARM_UP..];
        steps.sort_by(f64::total_cmp);
        let step = steps[STEPS / 2];
        let model = decoder.config();
        let read = weights + 2 * batch * decoding.prompt * model.kv_elements_per_token();
        report.add(
            "Decoding",
            json!({
                "sequences": batch,
                "ms a step": 1e3 * step,
                "GB/s of weights, keys and values": read as f64 / step / 1e9,
                "tok/s": batch as f64 / step,
                "tok/s of new prompts": (prompts * decoding.prompt) as f64 / seconds,
            }),
        )?;
    }
    for (batch, others) in decoding.batch_size_mismatches(filled)? {
        let row =
            json!({ "sequences": batch, "rows with other bits than in half the batch": others });
        report.add("Bits by batch", row)?;
    }
    Ok(())
}

pub(super) fn learning(bench: &Bench<'_>, report: &mut GpuReport) -> Result<()> {
    let (decoder, adapter) = bench.decoder()?;
    let adapter = adapter.ok_or("training needs an adapter: set `--rank` to 1 or more")?;
    let prompt = tokens(&decoder, PROMPT, 0);
    let completion = |seed| tokens(&decoder, bench.args.context, seed);
    let completions: Vec<Vec<u32>> = (1..=COMPLETIONS).map(completion).collect();
    let mut rows = PackedRows::new();
    let all: Vec<&[u32]> = completions.iter().map(Vec::as_slice).collect();
    let targets = rows.push_group(&prompt, &all);
    let (first, targets) = (targets[0].len(), targets.concat());
    // Half of the free memory is for activations. The other half is workspace.
    let options = ForwardOptions {
        save: SavePolicy::Activations {
            bytes: decoder.available_bytes().unwrap_or_default() / 2,
        },
        dropout: None,
    };
    let slopes = vec![1.0; targets.len()];
    let (mut times, mut learned) = ([0.0; 2], Vec::new());
    // Only the second pass is reported, because the first one allocates memory and loads kernels.
    for _ in 0..2 {
        let began = Instant::now();
        let mut tape = decoder.forward(&rows, Some(&adapter), &options)?;
        learned = decoder.log_probs(&mut tape, &targets, &Distribution::FULL)?;
        let forward = began.elapsed().as_secs_f64();
        decoder.backward(tape, &slopes, &adapter, &mut decoder.gradients())?;
        times = [forward, began.elapsed().as_secs_f64() - forward];
    }
    let whole = [&prompt[..], &completions[0]].concat();
    let sampled = decoder.sequence_log_probs(&whole, Some(&adapter), &Distribution::FULL)?;
    let pairs = learned[..first].iter().zip(&sampled[PROMPT - 1..]);
    let logprob_mismatch = pairs.map(|(learned, sampled)| (learned.logprob - sampled).abs());
    let seconds = times[0] + times[1];
    // Each frozen weight costs two FLOPs per token in the forward pass, and two for the input
    // gradient.
    let operations = 4 * decoder.config().parameter_count() as usize * rows.len();
    report.add(
        "Learning",
        json!({
            "rows": rows.len(),
            "ms": 1e3 * seconds,
            "forward and log-probs": 1e3 * times[0],
            "backward": 1e3 * times[1],
            "TFLOP/s of frozen weights": operations as f64 / seconds / 1e12,
            "tok/s": rows.len() as f64 / seconds,
            "log-probs off sampling's by": logprob_mismatch.fold(0.0, f32::max),
        }),
    )
}
