//! Tests that apply to every loss, and helpers for the tests of individual losses.

use tina_config::ImportanceMode;

use super::*;

/// Returns the token weight for a completion of length `tokens`, in a single group of completions
/// with these `lengths` and a limit of 10 tokens.
fn weight(aggregation: Aggregation, lengths: &[usize], tokens: usize) -> f64 {
    let mut normaliser = Normaliser::new(lengths.len(), 10);
    lengths
        .iter()
        .for_each(|length| normaliser.count(0, *length));
    normaliser.token_weight(aggregation, 0, tokens)
}

pub(super) fn close(actual: f64, expected: f64) {
    assert!((actual - expected).abs() < 1e-6, "{actual} != {expected}");
}

/// The inputs of the loss for one completion.
#[derive(Clone, Copy)]
struct Terms<'a> {
    advantage: f64,
    weight: f64,
    sampled: &'a [f32],
    start: &'a [f32],
    new: &'a [f32],
    base: Option<&'a [f32]>,
}

impl Loss {
    fn completion(&self, terms: &Terms<'_>, stats: &mut LossStats) -> Vec<f32> {
        let sequence = TrainingSequence {
            advantage: terms.advantage.into(),
            weight: terms.weight.into(),
            logprobs: terms.sampled.into(),
            start_logprobs: Some(terms.start.into()),
            ..TrainingSequence::new([0], vec![0; terms.new.len()])
        };
        self.logprob_grads(&sequence, terms.new, terms.base, stats)
    }

    fn from_recipe(recipe: &Recipe) -> Self {
        Self::new(recipe.objective, recipe.clip)
    }
}

fn terms<'a>(advantage: f64, weight: f64, sampled: &'a [f32], new: &'a [f32]) -> Terms<'a> {
    Terms {
        advantage,
        weight,
        sampled,
        start: sampled,
        new,
        base: None,
    }
}

fn clipped_tokens(stats: &LossStats) -> u64 {
    let fraction = stats.metrics.get(Metric::ClipFraction).unwrap();
    (fraction * stats.tokens as f64).round() as u64
}

/// Returns the loss, gradient and clip count for a single token whose sampling log-prob was 0.
pub(super) fn single(recipe: &Recipe, advantage: f64, ratio: f64) -> (f64, f64, u64) {
    let mut stats = LossStats::default();
    let new = [ratio.ln() as f32];
    let weight = weight(recipe.aggregation, &[1], 1);
    let gradient =
        Loss::from_recipe(recipe).completion(&terms(advantage, weight, &[0.0], &new), &mut stats);
    (stats.loss, f64::from(gradient[0]), clipped_tokens(&stats))
}

/// Returns the loss, gradients and clip count for one completion whose log-probs changed by
/// `diffs`.
pub(super) fn completion(recipe: &Recipe, advantage: f64, diffs: &[f32]) -> (f64, Vec<f64>, u64) {
    let mut stats = LossStats::default();
    let sampled = vec![0.0; diffs.len()];
    let weight = weight(recipe.aggregation, &[diffs.len()], diffs.len());
    let terms = terms(advantage, weight, &sampled, diffs);
    let gradient = Loss::from_recipe(recipe).completion(&terms, &mut stats);
    (
        stats.loss,
        gradient.into_iter().map(f64::from).collect(),
        clipped_tokens(&stats),
    )
}

/// Returns the loss of one group, and the per-token gradient of each completion. Each completion is
/// a tuple of its advantage, its length, and how much its log-probs have changed from their
/// sampling value of -1. The maximum completion length is 10 tokens.
pub(super) fn batch(recipe: &Recipe, completions: &[(f64, usize, f64)]) -> (f64, Vec<f64>) {
    let lengths: Vec<usize> = completions.iter().map(|(_, length, _)| *length).collect();
    let mut stats = LossStats::default();
    let logprob_grads = completions.iter().map(|&(advantage, length, moved)| {
        let sampled = vec![-1.0f32; length];
        let new = vec![(-1.0 + moved) as f32; length];
        let weight = weight(recipe.aggregation, &lengths, length);
        let terms = terms(advantage, weight, &sampled, &new);
        let gradient = Loss::from_recipe(recipe).completion(&terms, &mut stats);
        assert!(gradient.iter().all(|grad| *grad == gradient[0]));
        f64::from(gradient[0])
    });
    let logprob_grads = logprob_grads.collect();
    (stats.loss, logprob_grads)
}

const SAMPLED: [f32; 5] = [-0.3, -1.7, -0.9, -2.5, -0.05];
const START: [f32; 5] = [-0.28, -1.9, -0.8, -2.2, -0.3];
const NEW: [f32; 5] = [-0.25, -2.1, -0.85, -2.1, -0.4];
const BASE: [f32; 5] = [-0.2, -1.1, -1.4, -2.0, -0.3];

/// Covers every loss with every KL estimator and importance correction. CISPO's weight has a
/// stop-gradient, so its gradient is checked against the formula instead.
#[test]
fn the_gradient_is_the_finite_difference_of_the_loss() {
    let corrections = [
        None,
        Some(Importance {
            sequence: false,
            cap: 1.2,
            mode: ImportanceMode::Truncate,
        }),
        Some(Importance {
            sequence: true,
            cap: 3.0,
            mode: ImportanceMode::Mask,
        }),
    ];
    for name in LossName::ALL {
        for (importance, advantage) in corrections.into_iter().zip([0.8, -1.3, 0.8]) {
            for estimator in [KlEstimator::K1, KlEstimator::K2, KlEstimator::K3] {
                let mut loss = Loss::from_recipe(&recipe(name));
                loss.importance = importance;
                (loss.kl.beta, loss.kl.estimator) = (0.1, estimator);
                let mut normaliser = Normaliser::new(3, 10);
                for (group, length) in [(0, 5), (0, 2), (1, 9)] {
                    normaliser.count(group, length);
                }
                let weight = normaliser.token_weight(recipe(name).aggregation, 0, 5);
                let value = |loss: &Loss, new: &[f32]| {
                    let mut stats = LossStats::default();
                    let terms = Terms {
                        start: &START,
                        base: Some(&BASE),
                        ..terms(advantage, weight, &SAMPLED, new)
                    };
                    let gradient = loss.completion(&terms, &mut stats);
                    (stats.loss, gradient)
                };
                let (_, gradient) = value(&loss, &NEW);
                if loss.objective == Objective::WeightClipped {
                    check_weighted(
                        &loss,
                        importance.map_or(&SAMPLED, |_| &START),
                        &gradient,
                        advantage,
                        weight,
                    );
                    continue;
                }
                for token in 0..NEW.len() {
                    let (mut above, mut below) = (NEW, NEW);
                    let h = if name == LossName::Gspo { 1e-5 } else { 1e-3 };
                    above[token] += h;
                    below[token] -= h;
                    // Use the step size after rounding to f32, and not the nominal one.
                    let step = f64::from(above[token]) - f64::from(below[token]);
                    let numeric = (value(&loss, &above).0 - value(&loss, &below).0) / step;
                    let found = f64::from(gradient[token]);
                    assert!(
                        (found - numeric).abs() < 2e-6 * (1.0 + numeric.abs()),
                        "{name:?} {estimator:?} {importance:?}: {found} != {numeric}"
                    );
                }
            }
        }
    }
}

/// Checks that CISPO's gradient is the REINFORCE gradient times the clipped importance weight.
fn check_weighted(loss: &Loss, old: &[f32; 5], gradient: &[f32], advantage: f64, weight: f64) {
    let corrections = loss.importance.map_or(vec![1.0; 5], |importance| {
        importance.weights(&differences(&START, &SAMPLED)).0
    });
    for token in 0..5 {
        let ratio = f64::from(NEW[token] - old[token]).exp().min(loss.clip.high);
        let (base, new) = (f64::from(BASE[token]), f64::from(NEW[token]));
        let kl = kl::estimate(loss.kl.estimator, base, new);
        let expected = weight * (-corrections[token] * ratio * advantage + loss.kl.beta * kl.grad);
        close(f64::from(gradient[token]), expected);
    }
}

/// In AReaL's objective, clipping is relative to the policy at the start of the step, and that
/// policy's ratio to the sampler is a constant weight.
#[test]
fn the_decoupled_objective_in_closed_form() {
    let recipe = recipe(LossName::Grpo);
    let mut loss = Loss::from_recipe(&recipe);
    loss.importance = Some(Importance {
        sequence: false,
        cap: 5.0,
        mode: ImportanceMode::Truncate,
    });
    let mut stats = LossStats::default();
    let terms = Terms {
        advantage: 2.0,
        weight: weight(recipe.aggregation, &[2], 2),
        sampled: &[-2.0, -1.0],
        start: &[-1.0, -1.5],
        new: &[-0.9, -1.5],
        base: None,
    };
    let gradient = loss.completion(&terms, &mut stats);
    let (w, r) = ([1f64.exp(), (-0.5f64).exp()], [0.1f64.exp(), 1.0]);
    close(stats.loss, -(w[0] * r[0] + w[1] * r[1]) * 2.0 / 2.0);
    close(f64::from(gradient[0]), -w[0] * r[0]);
    close(f64::from(gradient[1]), -w[1]);
    assert_eq!(
        clipped_tokens(&stats),
        0,
        "the clip is relative to the proximal policy, not the sampler"
    );
    // The reported ratios are relative to the sampling policy, and are not clipped.
    close(stats.ratio, 1.1f64.exp() + (-0.5f64).exp());
    // At the start of the step the ratio is 1, so only the importance weight scales the gradient.
    let terms = Terms {
        new: terms.start,
        ..terms
    };
    let gradient = loss.completion(&terms, &mut LossStats::default());
    close(f64::from(gradient[0]), -w[0]);
}

#[test]
fn statistics_are_taken_before_clipping() {
    let mut stats = LossStats::default();
    let (sampled, new) = ([-1.0f32, -1.0, -1.0], [-1.0f32, -0.5, -2.0]);
    let recipe = recipe(LossName::Grpo);
    let weight = weight(recipe.aggregation, &[3], 3);
    Loss::from_recipe(&recipe).completion(&terms(1.0, weight, &sampled, &new), &mut stats);
    assert_eq!((stats.tokens, clipped_tokens(&stats)), (3, 1));
    let ratios = [1.0, 0.5f64.exp(), (-1f64).exp()];
    let sum: f64 = ratios.iter().sum();
    let squares: f64 = ratios.iter().map(|ratio| ratio * ratio).sum();
    close(stats.ratio, sum);
    close(stats.metrics.get(Metric::RatioMax).unwrap(), ratios[1]);
    close(stats.effective_share(), sum * sum / (3.0 * squares));
    close(stats.diff, 1.5);
    close(stats.diff_max, 1.0);
}

#[test]
fn a_token_that_can_no_longer_be_drawn_gives_no_gradient() {
    for name in LossName::ALL {
        let mut loss = Loss::from_recipe(&recipe(name));
        loss.kl.beta = 0.1;
        for (advantage, corrected) in [(1.0, false), (-1.0, false), (1.0, true)] {
            loss.importance = corrected.then_some(Importance {
                sequence: false,
                cap: 2.0,
                mode: ImportanceMode::Truncate,
            });
            let mut stats = LossStats::default();
            let weight = weight(recipe(name).aggregation, &[1], 1);
            let terms = Terms {
                start: &[f32::NEG_INFINITY],
                base: Some(&[-1.0]),
                ..terms(advantage, weight, &[-1.0], &[f32::NEG_INFINITY])
            };
            let gradient = loss.completion(&terms, &mut stats);
            assert!(gradient[0].abs() < 1e-20, "{name:?}: {gradient:?}");
            assert!(
                stats.loss.is_finite() && stats.metrics.get(Metric::Kl) == Some(0.0),
                "{name:?}"
            );
            assert_eq!(stats.diff_max, DIFF_CEILING);
        }
    }
}

/// GSPO's sequence-level term is scaled by the mean importance weight, and all tokens share its
/// gradient.
#[test]
fn the_term_of_a_completion_takes_the_mean_weight_of_its_tokens() {
    let recipe = recipe(LossName::Gspo);
    let mut loss = Loss::from_recipe(&recipe);
    loss.importance = Some(Importance {
        sequence: false,
        cap: 2.0,
        mode: ImportanceMode::Truncate,
    });
    let weight = weight(recipe.aggregation, &[2], 2);
    let start = [-2.0, (1.5f64.ln() - 2.0) as f32];
    let value = |new: &[f32; 2]| {
        let mut stats = LossStats::default();
        let terms = Terms {
            start: &start,
            ..terms(1.0, weight, &[-2.0, -2.0], new)
        };
        let gradient = loss.completion(&terms, &mut stats);
        (stats.loss, gradient)
    };
    let (at_start, gradient) = value(&start);
    close(at_start, -1.25);
    for token in 0..2 {
        close(f64::from(gradient[token]), -1.25 / 2.0);
        let (mut above, mut below) = (start, start);
        above[token] += 1e-4;
        below[token] -= 1e-4;
        let step = f64::from(above[token]) - f64::from(below[token]);
        let numeric = (value(&above).0 - value(&below).0) / step;
        close(f64::from(gradient[token]), numeric);
    }
}

/// The token is outside the top-k at the start of the step, and inside it again after an update.
#[test]
fn a_token_that_reenters_the_top_k_has_a_finite_ratio() {
    for name in LossName::ALL {
        for advantage in [1.0, -1.0] {
            for mode in [ImportanceMode::Truncate, ImportanceMode::Mask] {
                let mut loss = Loss::from_recipe(&recipe(name));
                loss.importance = Some(Importance {
                    sequence: false,
                    cap: 2.0,
                    mode,
                });
                let weight = weight(recipe(name).aggregation, &[1], 1);
                let mut stats = LossStats::default();
                let terms = Terms {
                    start: &[f32::NEG_INFINITY],
                    ..terms(advantage, weight, &[-1.0], &[-1.0])
                };
                let gradient = loss.completion(&terms, &mut stats);
                assert!(gradient[0].abs() < 1e-20, "{name:?} {mode:?}: {gradient:?}");
                assert!(stats.loss.is_finite(), "{name:?} {mode:?}");
            }
        }
    }
}

/// Checks the gradient when every token has its own weight and advantage.
#[test]
fn the_derivative_holds_for_each_token_s_own_weight_and_advantage() {
    let clip = Clip {
        low: 0.8,
        high: 1.2,
    };
    for loss in [
        Loss::CROSS_ENTROPY,
        Loss::new(Objective::Clipped, Clip::NONE),
        Loss::new(Objective::Clipped, clip),
        Loss::new(Objective::Quadratic { beta: 0.3 }, Clip::NONE),
    ] {
        let sequence = TrainingSequence {
            advantage: vec![1.5, -1.0, 0.5, -2.0, 1.0].into(),
            weight: vec![1.0, -0.5, 0.0, 2.0, 1.0].into(),
            logprobs: SAMPLED.into(),
            ..TrainingSequence::new([0], [0; 5])
        };
        let value = |new: &[f32]| {
            let mut stats = LossStats::default();
            let logprob_grads = loss.logprob_grads(&sequence, new, None, &mut stats);
            assert_eq!(stats.tokens, 4, "a token of weight 0 doesn't count");
            (stats.loss, logprob_grads)
        };
        let logprob_grads = value(&NEW).1;
        for token in 0..NEW.len() {
            let (mut above, mut below) = (NEW, NEW);
            above[token] += 1e-3;
            below[token] -= 1e-3;
            let step = f64::from(above[token]) - f64::from(below[token]);
            let numeric = (value(&above).0 - value(&below).0) / step;
            let found = f64::from(logprob_grads[token]);
            assert!(
                (found - numeric).abs() < 1e-4,
                "{loss:?}: {found} != {numeric}"
            );
        }
    }
}

#[test]
fn gspo_s_ratio_is_that_of_the_masked_tokens() {
    let sequence = TrainingSequence {
        logprobs: [0.0; 3].into(),
        ratio_mask: Some([false, true, true].into()),
        ..TrainingSequence::new([0], [0; 3])
    };
    let loss = Loss::new(Objective::SequenceClipped, Clip::NONE);
    let mut stats = LossStats::default();
    let logprob_grads = loss.logprob_grads(&sequence, &[-9.0, -0.2, -0.4], None, &mut stats);
    let ratio = (-0.3f64).exp();
    close(stats.loss, -3.0 * ratio);
    logprob_grads
        .iter()
        .for_each(|grad| close((*grad).into(), -ratio));
}

#[test]
fn a_derivative_that_is_not_finite_is_counted() {
    let sequence = TrainingSequence {
        advantage: (-1.0).into(),
        logprobs: [-1e30, -1.0].into(),
        ..TrainingSequence::new([0], [0; 2])
    };
    let mut stats = LossStats::default();
    Loss::from(LossName::Grpo).logprob_grads(&sequence, &[-1.0, -1.0], None, &mut stats);
    assert_eq!(stats.infinite, 1);
}
