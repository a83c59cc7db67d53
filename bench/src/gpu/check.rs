//! Checks that a GPU's results match the CPU's, that they are deterministic, and whether they
//! depend on the batch size.

use serde_json::json;
use tina_model::{
    Adapter, Decoder, Device, Distribution, Dtype, ForwardOptions, LoadOptions, MapWeights,
    ModelConfig, PackedRows, SavePolicy,
};

use super::{Args, Bench, Decoding, GpuReport, decoding::tokens};
use crate::Result;

/// The tolerances for bf16 rounding error, in this order: for logits (relative to the largest
/// logit), for log-probs (absolute), and for gradients (relative to their L2 norm).
const TOLERANCES: [f32; 3] = [0.02, 0.05, 0.1];
/// The prompt length and the number of repetitions, for a full run and for `--quick`. The full
/// prompt is longer than the 256 keys that attention processes at a time.
const SIZES: [(usize, usize); 2] = [(300, 5), (40, 2)];
/// The largest decoding batch size that is checked.
const BATCH: usize = 32;

/// The results that are compared between devices.
#[derive(PartialEq)]
struct Outputs {
    logits: Vec<f32>,
    logprobs: Vec<f32>,
    /// One gradient per adapter parameter.
    gradients: Vec<Vec<f32>>,
}

/// A model with random weights, and its results on the CPU.
pub(super) struct Reference {
    model: ModelConfig,
    dtype: Dtype,
    weights: MapWeights,
    adapter: Adapter,
    prompt: usize,
    repetitions: usize,
    expected: Outputs,
}

fn load(
    model: &ModelConfig,
    weights: &MapWeights,
    dtype: Dtype,
    device: &Device,
) -> Result<Decoder> {
    let options = LoadOptions {
        dtype,
        ..LoadOptions::for_training(device.clone())
    };
    Ok(Decoder::load(model, weights, &options)?)
}

impl Reference {
    /// Unless the weights are quantized, the CPU computes in f32, because its own rounding in bf16 would
    /// count as an error of the GPU.
    pub(super) fn new(args: &Args, model: &ModelConfig, dtype: Dtype) -> Result<Self> {
        let mut weights = MapWeights::random(model, 1)?;
        for tensor in weights.0.values_mut() {
            *tensor = tensor.to_dtype(candle_core::DType::BF16)?;
        }
        let cpu_dtype = match dtype {
            Dtype::Blocks(_) => dtype,
            _ => Dtype::F32,
        };
        let cpu = load(model, &weights, cpu_dtype, &Device::Cpu)?;
        let adapter = Adapter::random(4, model, 3)?;
        let (prompt, repetitions) = SIZES[usize::from(args.quick)];
        Ok(Self {
            expected: compute(&cpu, &adapter, prompt)?,
            model: model.clone(),
            dtype,
            weights,
            adapter,
            prompt,
            repetitions,
        })
    }

    pub(super) fn load_on(&self, device: &Device) -> Result<Decoder> {
        load(&self.model, &self.weights, self.dtype, device)
    }
}

pub(super) fn run(
    bench: &Bench<'_>,
    report: &mut GpuReport,
    name: &str,
    (model, dtype): (&ModelConfig, Dtype),
) -> Result<()> {
    let reference = Reference::new(bench.args, model, dtype)?;
    compare(&reference, &reference.load_on(&bench.device)?, report, name)
}

pub(super) fn compare(
    reference: &Reference,
    gpu: &Decoder,
    report: &mut GpuReport,
    name: &str,
) -> Result<()> {
    let Reference {
        adapter, expected, ..
    } = reference;
    let found = compute(gpu, adapter, reference.prompt)?;
    let mut deterministic = true;
    for _ in 1..reference.repetitions {
        deterministic &= compute(gpu, adapter, reference.prompt)? == found;
    }
    let gradients = expected.gradients.iter().zip(&found.gradients);
    let gradients = gradients
        .map(|(a, b)| length(a.iter().zip(b).map(|(a, b)| a - b)) / length(a.iter().copied()));
    let (gradient, parameter) =
        gradients
            .zip(adapter.parameter_names())
            .fold((0.0, String::new()), |most, one| {
                if one.0 <= most.0 || most.0.is_nan() {
                    most
                } else {
                    one
                }
            });
    let off = [
        largest(&expected.logits, &found.logits)
            / expected.logits.iter().fold(0.0, |m, x| x.abs().max(m)),
        largest(&expected.logprobs, &found.logprobs),
        gradient,
    ];
    let others = batch_size_mismatches(gpu, adapter)?;
    let correct = off.iter().zip(TOLERANCES).all(|(off, close)| *off < close);
    report.add(
        "Beside the CPU",
        json!({
            "model": name,
            "verdict": if correct { "right" } else { "WRONG" },
            "logits off by": off[0],
            "log-probs": off[1],
            "gradients": off[2],
            "most in": parameter.trim_start_matches("base_model.model.model."),
            "the same bits each time": if deterministic { "yes" } else { "NO" },
            "rows with other bits in a larger batch": others,
        }),
    )?;
    if correct && deterministic {
        return Ok(());
    }
    Err(format!(
        "{name}: the GPU's results differ from the CPU's or are not deterministic; see the report"
    )
    .into())
}

/// Runs prefill, a few decoding steps, and a forward and backward pass.
fn compute(decoder: &Decoder, adapter: &Adapter, prompt: usize) -> Result<Outputs> {
    let mut cache = decoder.new_cache(2, prompt + 16)?;
    let (prompt, other) = (tokens(decoder, prompt, 1), tokens(decoder, 21, 2));
    let prompts = decoder.prefill(&mut cache, &[&prompt, &other], Some(adapter))?;
    let mut logits = Vec::new();
    for (slot, (kv, last)) in prompts.iter().enumerate() {
        cache.attach(slot, kv)?;
        logits.extend(last);
    }
    let mut step = Vec::new();
    for token in tokens(decoder, 3, 3) {
        decoder.decode(
            &mut cache,
            &[(0, token), (1, token)],
            Some(adapter),
            &mut step,
        )?;
        logits.extend(&step);
    }

    let completions = [30, 1, 7].map(|len| tokens(decoder, len, len));
    let mut rows = PackedRows::new();
    let targets = rows
        .push_group(&prompt, &completions.each_ref().map(|c| &c[..]))
        .concat();
    let options = ForwardOptions {
        save: SavePolicy::ALL,
        dropout: None,
    };
    let mut tape = decoder.forward(&rows, Some(adapter), &options)?;
    let scored = decoder.log_probs(&mut tape, &targets, &Distribution::FULL)?;
    let slopes: Vec<f32> = (0..targets.len()).map(|i| ((i * 5) as f32).cos()).collect();
    let mut sums = decoder.gradients();
    decoder.backward(tape, &slopes, adapter, &mut sums)?;
    let tensors = sums.into_tensors(adapter)?.unwrap_or_default();
    let gradients = tensors.iter().map(|t| t.flatten_all()?.to_vec1());
    Ok(Outputs {
        logits,
        logprobs: scored.iter().map(|token| token.logprob).collect(),
        gradients: gradients.collect::<candle_core::Result<_>>()?,
    })
}

/// Checks batch invariance: counts the sequences whose decoding results change bitwise when the
/// batch size is doubled.
fn batch_size_mismatches(gpu: &Decoder, adapter: &Adapter) -> Result<usize> {
    let mut decoding = Decoding::new(gpu, Some(adapter), BATCH, 32)?;
    decoding.fill(BATCH)?;
    let found = decoding.batch_size_mismatches(BATCH)?;
    Ok(found.iter().map(|(_, others)| others).sum())
}

fn length(values: impl Iterator<Item = f32>) -> f32 {
    values.map(|x| f64::from(x * x)).sum::<f64>().sqrt() as f32
}

/// Returns the largest absolute difference, or NaN if any difference is NaN.
fn largest(a: &[f32], b: &[f32]) -> f32 {
    let differences = a.iter().zip(b).map(|(a, b)| (a - b).abs());
    differences.fold(
        0.0,
        |most, x| if x <= most || most.is_nan() { most } else { x },
    )
}
