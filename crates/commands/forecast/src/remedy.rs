//! Finds the config changes that make a run fit in GPU memory, at the least cost in accuracy.

use tina_model::{BlockFormat, Dtype, ModelError};

use super::fit::GpuRun;

/// The weight dtypes for GPUs, the most accurate first. On a GPU, `q4_1` is no larger than `q4_0`.
const DTYPES: [Dtype; 3] = [
    Dtype::Bf16,
    Dtype::Blocks(BlockFormat::Q8_0),
    Dtype::Blocks(BlockFormat::Q4_1),
];
/// The shortest completion length, in tokens, that is suggested to make a run fit in memory.
const MIN_COMPLETION_TOKENS: usize = 128;
/// The LoRA rank that is suggested if the adapter and its gradients take too much memory.
const SMALL_RANK: u32 = 8;

/// A change that keeps the weights and the lengths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Saving {
    SmallMicroBatch,
    SharedModel,
    Synchronous,
    SmallRank,
}

impl Saving {
    /// Those that change the training least come first.
    const ALL: [Self; 4] = [
        Self::SmallMicroBatch,
        Self::SharedModel,
        Self::Synchronous,
        Self::SmallRank,
    ];

    fn apply(self, run: &mut GpuRun) {
        let longest = run.longest() as u32;
        let config = &mut run.config;
        match self {
            Self::SmallMicroBatch => {
                config.learner.micro_batch_tokens = Some(config.micro_batch_tokens().min(longest));
            }
            Self::SharedModel => config.rollout.share_model = true,
            Self::Synchronous => config.algorithm.max_staleness = 0,
            // An adapter that has been trained can't be loaded at a lower rank.
            Self::SmallRank if config.lora.init_from.is_some() => {}
            Self::SmallRank => config.lora.rank = config.lora.rank.min(SMALL_RANK),
        }
    }
}

impl GpuRun {
    /// Returns the `--set` arguments with which the run fits on GPUs of `total` bytes, or `None` if the
    /// model is too large. Shortening completions is the last resort.
    pub fn remedy(&self, total: usize) -> Result<Option<String>, ModelError> {
        let mut run = self.clone();
        loop {
            for dtype in dtypes_from(self.config.model.dtype) {
                run.config.model.dtype = dtype;
                if let Some(fitting) = run.with_fewest_savings(total)? {
                    return Ok(Some(self.changes_to(&fitting)));
                }
            }
            if !run.halve_longest_limit() {
                return Ok(None);
            }
        }
    }

    fn with_fewest_savings(&self, total: usize) -> Result<Option<Self>, ModelError> {
        let mut savings = Saving::ALL.to_vec();
        if !self.with_savings(&savings).fits(total)? {
            return Ok(None);
        }
        for saving in Saving::ALL.into_iter().rev() {
            let mut others = savings.clone();
            others.retain(|&other| other != saving);
            if self.with_savings(&others).fits(total)? {
                savings = others;
            }
        }
        Ok(Some(self.with_savings(&savings)))
    }

    fn with_savings(&self, savings: &[Saving]) -> Self {
        let mut run = self.clone();
        for saving in savings {
            saving.apply(&mut run);
        }
        run
    }

    /// Halves the limit of episodes, or else the higher one of evaluations and training. Returns false if
    /// that would be too short.
    fn halve_longest_limit(&mut self) -> bool {
        let config = &mut self.config;
        if config.has_environment() {
            config.environment.max_tokens /= 2;
            return config.environment.max_tokens as usize >= MIN_COMPLETION_TOKENS;
        }

        let (training, evaluation) = (config.max_tokens(), config.eval_max_tokens());
        if evaluation > training {
            config.eval.max_tokens = Some(training.max(evaluation / 2));
            return true;
        }
        let halved = training / 2;
        config.sampling.max_tokens = Some(halved);
        config.eval.max_tokens = Some(evaluation.min(halved));
        self.lengths.completion = halved as usize;
        self.lengths.completion >= MIN_COMPLETION_TOKENS
    }

    /// Returns the `--set` arguments that change this run's config into the config of `other`.
    fn changes_to(&self, other: &Self) -> String {
        let own = self.memory_keys();
        let keys = other.memory_keys().into_iter();
        let changed = keys.filter(|key| !own.contains(key));
        Vec::from_iter(changed.map(|key| format!("--set {key}"))).join(" ")
    }

    fn memory_keys(&self) -> [String; 8] {
        let config = &self.config;
        [
            format!("model.dtype={}", config.model.dtype.as_str()),
            format!("learner.micro_batch_tokens={}", config.micro_batch_tokens()),
            format!("rollout.share_model={}", config.rollout.share_model),
            format!("algorithm.max_staleness={}", config.algorithm.max_staleness),
            format!("lora.rank={}", config.lora.rank),
            format!("sampling.max_tokens={}", config.max_tokens()),
            format!("eval.max_tokens={}", config.eval_max_tokens()),
            format!("environment.max_tokens={}", config.environment.max_tokens),
        ]
    }
}

/// Returns `given` and the dtypes that are smaller. For `auto`, it returns all of them.
fn dtypes_from(given: Dtype) -> Vec<Dtype> {
    if given == Dtype::Auto {
        return DTYPES.to_vec();
    }
    let smaller = DTYPES.into_iter().skip_while(|&dtype| dtype != given);
    [given].into_iter().chain(smaller.skip(1)).collect()
}

#[cfg(test)]
mod tests {
    use crate::fit::tests::run;

    fn remedy(sets: &[&str], bytes: usize) -> Option<String> {
        let mut sets = Vec::from_iter(sets.iter().map(ToString::to_string));
        assert!(!run(&sets).fits(bytes).unwrap(), "{sets:?}");
        let arguments = run(&sets).remedy(bytes).unwrap()?;

        let keys = arguments.split("--set").skip(1);
        sets.extend(keys.map(|key| key.trim().to_owned()));
        assert!(run(&sets).fits(bytes).unwrap(), "{sets:?}");
        Some(arguments)
    }

    #[test]
    fn a_run_fits_with_the_suggested_keys() {
        for (staleness, tokens, gb) in [(2, 2048, 8), (0, 16_384, 8), (1, 32_768, 12)] {
            let sets = [
                "model.dtype=bf16",
                &format!("algorithm.max_staleness={staleness}"),
                &format!("rollout.share_model={}", staleness == 0),
                &format!("sampling.max_tokens={tokens}"),
            ];
            assert!(remedy(&sets, gb * 1_000_000_000).is_some(), "{sets:?}");
        }
        assert_eq!(remedy(&[], 1_500_000_000), None);
    }

    #[test]
    fn only_the_keys_that_are_needed_are_suggested() {
        let sets = [
            "model.dtype=bf16",
            "rollout.share_model=false",
            "learner.micro_batch_tokens=1024",
        ];
        assert_eq!(
            remedy(&sets, 8_000_000_000).unwrap(),
            "--set rollout.share_model=true"
        );
    }

    #[test]
    fn evaluations_are_shortened_before_training_is() {
        let sets = ["model.dtype=q4_0", "eval.max_tokens=128000"];
        let arguments = remedy(&sets, 4_000_000_000).unwrap();
        assert!(arguments.contains("eval.max_tokens="), "{arguments}");
        assert!(!arguments.contains("sampling.max_tokens"), "{arguments}");
    }
}
