//! The texts and the adapters of the check.

use std::{collections::BTreeMap, fmt::Write as _};

use candle_core::Tensor;
use tina_model_files::{BatchSizes, ModelError, Result, Tokenizer};

use super::{Comparison, Part};
use crate::{
    Adapter, Decoder,
    kernels::scatter::mix,
    vectors::{logit_error, mean},
};

/// The adapter should change the logits by about this fraction. That is far more than rounding does,
/// and about as much as a long run, so the model still behaves like a language model.
const TARGET_EFFECT: f32 = 0.2;
/// The adapter is at least this strong unless it is ignored.
const MIN_EFFECT: f32 = 1e-3;
/// The search for the adapter's strength begins with this bound on the entries of its scaled B.
const FIRST_BOUND: f32 = 0.02;
const MAX_TRIALS: usize = 4;
const TRIAL_TOKENS: usize = 32;
/// Scaling B by this factor moves its entries by about one step of bf16. The exact results hardly
/// change, but activations round differently.
const NUDGE: f32 = 1.0 + 1.0 / 128.0;
const SEED: u64 = 1;

/// Every sentence of the text has more tokens than this with a real tokenizer.
const MIN_SENTENCE_TOKENS: usize = 8;
const PEOPLE: [&str; 5] = ["farmer", "teacher", "baker", "sailor", "student"];
const THINGS: [&str; 6] = ["sheep", "books", "loaves", "ropes", "coins", "apples"];

pub(super) struct Inputs<'a> {
    pub(super) decoder: &'a Decoder,
    pub(super) sizes: &'a BatchSizes,
    tokenizer: &'a Tokenizer,
    pub(super) adapter: Adapter,
    /// Results with this adapter differ from those with `adapter` mostly by rounding.
    pub(super) nudged: Adapter,
    /// The bound on the entries of the adapter's B.
    bound: f32,
    /// The relative change of the logits that the adapter causes.
    effect: f32,
}

impl<'a> Inputs<'a> {
    /// Finds an adapter of a suitable strength, which depends on the scale of the model's weights.
    pub(super) fn new(
        decoder: &'a Decoder,
        tokenizer: &'a Tokenizer,
        sizes: &'a BatchSizes,
    ) -> Result<Self> {
        let tokens = text(tokenizer, TRIAL_TOKENS.min(sizes.sequence_tokens), 0)?;
        let base = logits_from(decoder, &tokens, 0, None)?;
        let fresh = Adapter::init(&sizes.lora, decoder.config(), SEED)?;

        let mut bound = FIRST_BOUND / sizes.lora.scale();
        let mut trials = 0;
        loop {
            let adapter = fresh.with_random_update(bound, SEED)?;
            let adapted = logits_from(decoder, &tokens, 0, Some(&adapter))?;
            let effect = mean(base.iter().zip(&adapted).map(|(a, b)| logit_error(a, b)));
            let factor = TARGET_EFFECT / effect;
            trials += 1;
            if (0.7..1.5).contains(&factor) || factor.is_nan() || trials == MAX_TRIALS {
                return Ok(Self {
                    decoder,
                    sizes,
                    tokenizer,
                    adapter,
                    nudged: fresh.with_random_update(NUDGE * bound, SEED)?,
                    bound,
                    effect,
                });
            }
            bound *= factor.clamp(0.1, 10.0);
        }
    }

    pub(super) fn adapter_effect(&self) -> Comparison {
        Comparison {
            part: Part::Adapter,
            error: MIN_EFFECT / self.effect,
            tolerance: 1.0,
        }
    }

    /// Returns `count` tokens of a text that differs for each seed.
    pub(super) fn text(&self, count: usize, seed: u64) -> Result<Vec<u32>> {
        text(self.tokenizer, count, seed)
    }

    /// Returns the matrices of another adapter that is as strong, and independent of this one.
    pub(super) fn random_direction(&self) -> Result<Vec<Tensor>> {
        let other = Adapter::init(&self.sizes.lora, self.decoder.config(), SEED + 1)?;
        Ok(other.with_random_update(self.bound, SEED + 1)?.parameters())
    }

    /// Returns each module's name, with the index of its A in [`Adapter::parameters`] for every layer.
    /// Its B follows that.
    pub(super) fn modules(&self) -> BTreeMap<&str, Vec<usize>> {
        let mut modules = BTreeMap::<&str, Vec<usize>>::new();
        for (index, target) in self.adapter.targets.iter().enumerate() {
            modules.entry(target.name()).or_default().push(2 * index);
        }
        modules
    }
}

/// Returns the logits after each of `tokens[first..]`. Tina's CUDA backend computes them in chunks
/// that are no larger than the self-test's.
pub(super) fn logits_from(
    decoder: &Decoder,
    tokens: &[u32],
    first: usize,
    adapter: Option<&Adapter>,
) -> Result<Vec<Vec<f32>>> {
    decoder.check_tokens(tokens, &[tokens.len().saturating_sub(1) as u32])?;
    let vocab = decoder.config().vocab_size;
    let mut rows = Vec::new();
    let mut take = |logits: &[f32]| rows.extend(logits.chunks_exact(vocab).map(<[f32]>::to_vec));
    decoder
        .backend
        .each_logits(decoder, tokens, first, adapter, &mut take)?;
    Ok(rows)
}

/// The text is English, because a model's results for random tokens are more sensitive to rounding.
fn text(tokenizer: &Tokenizer, count: usize, seed: u64) -> Result<Vec<u32>> {
    let mut text = String::new();
    for sentence in 0..=(count / MIN_SENTENCE_TOKENS) as u64 {
        let [person, thing, owned, bought] =
            [0, 1, 2, 3].map(|index| mix(seed << 32 | (4 * sentence + index + 1)) as usize);
        let (person, thing) = (PEOPLE[person % PEOPLE.len()], THINGS[thing % THINGS.len()]);
        let (owned, bought) = (owned % 90 + 2, bought % 40 + 2);
        let _ = write!(
            text,
            "A {person} has {owned} {thing} and buys {bought} more, which makes {}. ",
            owned + bought
        );
    }

    let tokens = tokenizer.encode_document(&text)?;
    if tokens.is_empty() {
        return Err(ModelError::Other(
            "the model's tokenizer turns English text into no tokens; check its tokenizer.json"
                .into(),
        ));
    }
    Ok(tokens.into_iter().cycle().take(count).collect())
}
