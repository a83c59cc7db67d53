//! Compares the gradient with central differences, which finds defects that passes of all sizes share.
//!
//! Each module's matrices move by ±v, for a random direction v. That changes the log-probs by about
//! d = 2Jv, where J is their Jacobian. For any weights w, the backward pass gives the gradient g = Jᵀw,
//! so 2 g·v must equal w·d.
//!
//! With random weights both sides would be nearly zero, and lost in the rounding of bf16. So each module
//! gives a token the weight +1 or -1, according to how it moves the token's log-prob, and the
//! contributions of all tokens add up. That sign comes from a pass of its own. Otherwise w·d would also
//! add up the rounding errors of d.

use candle_core::Tensor;
use tina_model_files::{Result, tensors::with_slices};

use super::{
    Comparison, Part,
    inputs::Inputs,
    training::{MicroBatch, dropout, gradient},
};
use crate::{Adapter, vectors::dot};

/// The length of v, relative to the adapter's matrices. A shorter step would drown in rounding errors.
const STEP: f64 = 0.25;
/// The step of the pass that finds the signs.
const SIGN_STEP: f64 = 0.5;
/// The relative error that the higher derivatives explain, at a step this long.
const MIN_TOLERANCE: f64 = 0.15;
/// The rounding errors of w·d are allowed this many standard deviations.
const DEVIATIONS: f64 = 4.0;

/// How the log-probs respond when one module moves by ±v.
struct Response {
    /// The central difference d of each log-prob.
    first: Vec<f32>,
    /// The second difference, which is zero but for curvature and rounding. Its rounding errors have
    /// three times the variance of those in d.
    second: Vec<f32>,
}

pub(super) fn compare(inputs: &Inputs<'_>, tokens: usize) -> Result<Vec<Comparison>> {
    let (decoder, dropout) = (inputs.decoder, dropout(inputs));
    let batch = MicroBatch::new(inputs, tokens)?;
    let direction = inputs.random_direction()?;
    let modules = inputs.modules();

    let centre = batch.log_probs(decoder, &inputs.adapter, dropout)?;
    let mut weights = vec![0.0; centre.len()];
    let mut responses = Vec::new();
    for layers in modules.values() {
        let log_probs = |step| {
            let adapter = moved(&inputs.adapter, layers, &direction, step)?;
            batch.log_probs(decoder, &adapter, dropout)
        };
        responses.push(Response::new(
            &log_probs(-STEP)?,
            &centre,
            &log_probs(STEP)?,
        ));
        for ((weight, moved), centre) in weights.iter_mut().zip(log_probs(SIGN_STEP)?).zip(&centre)
        {
            *weight += (moved - centre).signum();
        }
    }
    let gradient = gradient(decoder, &[batch], &weights, &inputs.adapter, dropout)?;

    let mut comparisons = Vec::new();
    for ((module, layers), response) in modules.iter().zip(&responses) {
        let mut slope = 0.0;
        for matrix in matrices(layers) {
            let pair = [&gradient[matrix], &direction[matrix]];
            slope += with_slices(&pair, |pair| dot(pair[0], pair[1]))?;
        }
        let part = Part::Gradient {
            module: (*module).to_owned(),
            tokens,
        };
        let mut comparison = response.compare(part, &weights, 2.0 * STEP * slope);
        // An architecture that only transformers implements may route tokens to experts.
        if decoder.config().transformers.is_some() {
            comparison.tolerance += response.largest_share_of_jumps();
        }
        comparisons.push(comparison);
    }
    Ok(comparisons)
}

fn matrices(layers: &[usize]) -> impl Iterator<Item = usize> {
    layers.iter().flat_map(|&a| [a, a + 1])
}

fn moved(adapter: &Adapter, layers: &[usize], direction: &[Tensor], step: f64) -> Result<Adapter> {
    let mut parameters = adapter.parameters();
    for matrix in matrices(layers) {
        let pair = [&parameters[matrix], &direction[matrix]];
        // candle's own arithmetic isn't optimised in the default build.
        let values: Vec<f32> = with_slices(&pair, |pair| {
            let sums = pair[0].iter().zip(pair[1]);
            sums.map(|(value, change)| value + step as f32 * change)
                .collect()
        })?;
        parameters[matrix] = Tensor::from_vec(values, pair[0].dims(), pair[0].device())?;
    }
    adapter.with_parameters(parameters)
}

impl Response {
    fn new(below: &[f32], centre: &[f32], above: &[f32]) -> Self {
        let tokens = 0..centre.len();
        Self {
            first: tokens.clone().map(|i| above[i] - below[i]).collect(),
            second: tokens
                .map(|i| above[i] + below[i] - 2.0 * centre[i])
                .collect(),
        }
    }

    /// A log-prob jumps where a token moves to another expert. That adds to w·d, but not to the gradient.
    /// The second difference has the same jump, which bounds its relative contribution.
    fn largest_share_of_jumps(&self) -> f32 {
        let total = |values: &[f32]| values.iter().map(|value| value.abs()).sum::<f32>();
        total(&self.second) / total(&self.first).max(f32::MIN_POSITIVE)
    }

    /// Compares w·d with the value that the gradient predicts.
    fn compare(&self, part: Part, weights: &[f32], predicted: f64) -> Comparison {
        let measured = dot(weights, &self.first);
        // The other modules' weights can cancel a part of this one's contribution.
        let total: f64 = self.first.iter().map(|d| f64::from(d.abs())).sum();
        let size = measured.abs().max(total / 2.0);

        let weighted: Vec<f32> = weights
            .iter()
            .zip(&self.second)
            .map(|(w, e)| w * e)
            .collect();
        let deviation = (dot(&weighted, &weighted) / 3.0).sqrt();

        let relative = |value: f64| if value == 0.0 { 0.0 } else { value / size };
        Comparison {
            part,
            error: relative((predicted - measured).abs()) as f32,
            tolerance: (MIN_TOLERANCE + relative(DEVIATIONS * deviation)) as f32,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tina_gpu_emulator::with_gpu_where;
    use tina_model_files::{BatchSizes, ModelConfig, Tokenizer, weights::MapWeights};

    use super::*;
    use crate::{Decoder, Device, DeviceName, LoadOptions};

    /// In a whole check, the comparison with smaller passes would find this defect first.
    #[test]
    #[ignore = "slow; .ci/run runs it"]
    fn slow_a_wrong_backward_pass_fails_only_for_the_modules_that_it_reaches() -> Result<(), String>
    {
        with_gpu_where(
            &[("TINA_GPU_EMULATOR_SPOIL", "rope_backward_64:sign")],
            || {
                let model = json!({
                    "model_type": "llama", "vocab_size": 32, "hidden_size": 64, "intermediate_size": 64,
                    "num_hidden_layers": 1, "num_attention_heads": 1, "max_position_embeddings": 64,
                });
                let config = ModelConfig::from_hf_json(&model.to_string()).unwrap();
                let options = LoadOptions::for_training(Device::open(DeviceName::Cuda(0)).unwrap());
                let weights = MapWeights::random(&config, 1).unwrap();
                let decoder = Decoder::load(&config, &weights, &options).unwrap();

                let letters = ('a'..='z')
                    .zip(0..)
                    .map(|(letter, id)| (letter.to_string(), json!(id)));
                let vocab = serde_json::Map::from_iter(letters);
                let tokenizer = json!({ "added_tokens": [], "model": { "type": "BPE", "vocab": vocab, "merges": [] } });
                let tokenizer = Tokenizer::from_json(tokenizer.to_string().as_bytes()).unwrap();
                let sizes = BatchSizes {
                    lora: Adapter::random(8, &config, 1).unwrap().config().clone(),
                    sequence_tokens: 32,
                    decoding_rows: 1,
                    training: None,
                };

                let inputs = Inputs::new(&decoder, &tokenizer, &sizes).unwrap();
                let comparisons = compare(&inputs, 400).unwrap();
                let failed = comparisons.iter().filter(|one| !one.has_passed());
                let failed = Vec::from_iter(failed.map(ToString::to_string));
                let is_reached = |text: &String| {
                    ["q_proj", "k_proj", "v_proj"]
                        .iter()
                        .any(|name| text.contains(name))
                };
                assert!(
                    !failed.is_empty() && failed.iter().all(is_reached),
                    "{comparisons:#?}"
                );
            },
        )
    }

    /// The log-probs are slope * x + curvature * x² at x = -1, 0 and 1.
    fn response(slopes: &[f32], curvature: f32) -> Response {
        let at = |x: f32| Vec::from_iter(slopes.iter().map(|slope| slope * x + curvature * x * x));
        Response::new(&at(-1.0), &at(0.0), &at(1.0))
    }

    #[test]
    fn a_gradient_that_leaves_out_a_quarter_of_the_tokens_is_wrong_by_a_quarter() {
        let response = response(&[0.5, -0.5, 0.5, -0.5], 0.0);
        let weights = [1.0, -1.0, 1.0, -1.0];

        let correct = response.compare(Part::Adapter, &weights, 4.0);
        assert_eq!((correct.error, correct.tolerance), (0.0, 0.15));
        let partial = response.compare(Part::Adapter, &weights, 3.0);
        assert_eq!(partial.error, 0.25);
        assert!(!partial.has_passed());
    }

    #[test]
    fn noisy_log_probs_widen_the_tolerance() {
        // Twelve second differences of 0.5 give w·d, which is 12, a standard deviation of 1.
        let response = response(&[0.5; 12], 0.25);
        let tolerance = response.compare(Part::Adapter, &[1.0; 12], 12.0).tolerance;
        assert!(
            (tolerance - (0.15 + 4.0 / 12.0)).abs() < 1e-6,
            "{tolerance}"
        );
    }

    #[test]
    fn a_module_without_an_effect_must_have_no_gradient() {
        let response = response(&[0.0; 4], 0.0);
        assert!(response.compare(Part::Adapter, &[1.0; 4], 0.0).has_passed());
        assert!(!response.compare(Part::Adapter, &[1.0; 4], 0.1).has_passed());
        assert!(
            !response
                .compare(Part::Adapter, &[1.0; 4], f64::NAN)
                .has_passed()
        );
    }
}
