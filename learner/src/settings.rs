//! The learner's settings, which are derived from the run's config.

use std::path::PathBuf;

use tina_config::{
    AdapterTransport, Advantage, AlgorithmSection, LearnerSection, OptimizerName, Reload,
    RewardAggregation, RunConfig, StageSchedule,
};
use tina_model::{BackendNeeds, BatchSizes, Dtype, LongerContext, LoraConfig, ModelSource};
use tina_proto::v1::{RunSpec, TeacherIdentity};
use tina_trainer::{
    AdamW, Loss, Muon, Optimizer,
    loss::{Aggregation, recipe},
};

use crate::{
    algorithm::{
        schedule::Schedule,
        teacher::{EndTokens, TeacherSettings},
    },
    error::LearnerError,
};

/// The minimum number of SFT steps between checkpoints. Repeating these steps after a crash costs
/// less than saving each of them.
const SFT_CHECKPOINT_INTERVAL: u64 = 10;

#[derive(Clone, Debug, PartialEq)]
pub struct TrainSettings {
    pub seed: u64,
    /// The seed that the initial adapter had, which a fork may since have changed. `None` means `seed`.
    pub initial_seed: Option<u64>,
    pub lora: LoraConfig,
    /// The folder of the initial adapter. If it is `None`, the adapter is initialised from the
    /// seed.
    pub init_from: Option<PathBuf>,
    pub algorithm: AlgorithmSection,
    pub learner: LearnerSection,
    /// The loss with its constants, from `[algorithm]`.
    pub loss: Loss,
    /// Whether the reference model is the policy at the start of RL, and not the base model.
    pub has_reference_adapter: bool,
    /// How rewards become advantages, from `[algorithm]`.
    pub advantage: Advantage,
    /// How tokens are weighted in the loss.
    pub aggregation: Aggregation,
    /// The longest completion that is sampled, in tokens.
    pub max_completion_tokens: usize,
    pub stages: StageSchedule,
    pub last_step: u64,
    /// The number of steps between evaluations, or 0 if there are none during the run.
    pub eval_every: u64,
    /// The learning rates come from here, and not from `learner`, which misses a running job's updates.
    pub(crate) schedule: Schedule,
    pub sft_gradient_filter: f32,
    /// The teacher for on-policy distillation, if the run has one.
    pub teacher: Option<TeacherSettings>,
    /// The memory limit of the process in bytes, which is met by activation checkpointing. `None`
    /// means no limit.
    pub memory: Option<usize>,
    /// The probe: a short fixed token sequence that verifies weight sync. The learner's and the
    /// workers' log-probs for it must agree.
    pub probe: Vec<u32>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    pub run_id: String,
    /// The run's folder on the coordinator's machine.
    pub run_dir: String,
    pub source: ModelSource,
    pub longer_context: Option<LongerContext>,
    /// The dtype of the base model.
    pub dtype: Dtype,
    pub adapter_transport: AdapterTransport,
    /// The maximum length of a prompt plus its completion, in tokens.
    pub max_sequence_tokens: usize,
    /// No prompt that is trained on is longer than this.
    pub max_prompt_tokens: usize,
    /// The sizes at which the device is checked after loading.
    pub batch_sizes: BatchSizes,
    pub train: TrainSettings,
    /// The part of the run specification that the model was loaded with. If any config key in it
    /// changes, the learner must reload the model.
    pub loaded_with: RunSpec,
}

impl Settings {
    /// Parses and validates `spec`. An error names the offending key.
    pub fn from_spec(spec: &RunSpec) -> Result<Self, LearnerError> {
        let config = RunConfig::from_toml(&spec.config)?;
        let missing = [
            ("learner.lr is unset", config.learner.lr.is_none()),
            ("run_id is empty", spec.run_id.is_empty()),
            (
                "probe_tokens has fewer than 2 tokens",
                spec.probe_tokens.len() < 2,
            ),
            ("max_sequence_tokens is 0", spec.max_sequence_tokens == 0),
        ];
        if let Some((reason, _)) = missing.into_iter().find(|(_, is_missing)| *is_missing) {
            return Err(LearnerError::IncompleteSpec(reason));
        }

        let source = config
            .model
            .source
            .parse()
            .map_err(LearnerError::ModelSource)?;
        let longer_context = config.model.longer_context();
        let dtype = config.model.dtype;
        let adapter_transport = config.cluster.adapter_transport;
        let loaded_with = RunSpec {
            config: config.loaded_with(Reload::Learner).join("\n"),
            ..spec.clone()
        };

        let max_prompt_tokens = spec
            .max_sequence_tokens
            .saturating_sub(config.max_completion_tokens());
        let batch_sizes = config.batch_sizes(spec.max_sequence_tokens as usize);
        let end_token = config.sampling.end_token.clone();
        let mut train = TrainSettings::new(config, spec.probe_tokens.clone());
        if let Some(teacher) = &mut train.teacher {
            teacher.identity = spec.teacher.clone().unwrap_or_default();
            if let (Some(student), Some(proof)) = (&end_token, &teacher.identity.proof) {
                teacher.end_tokens = EndTokens::new(student, &proof.end_tokens);
            }
        }
        Ok(Self {
            run_id: spec.run_id.clone(),
            run_dir: spec.run_dir.clone(),
            source,
            longer_context,
            dtype,
            adapter_transport,
            max_sequence_tokens: spec.max_sequence_tokens as usize,
            max_prompt_tokens: max_prompt_tokens as usize,
            batch_sizes,
            train,
            loaded_with,
        })
    }

    /// Describes what these settings need of a backend, whatever the model.
    pub(crate) fn backend_needs<'a>(&self) -> BackendNeeds<'a> {
        BackendNeeds {
            dtype: self.dtype,
            reads_gguf: self.source.is_gguf(),
            uses_nccl: self.adapter_transport == AdapterTransport::Nccl,
            ..BackendNeeds::default()
        }
    }

    /// Returns whether a model and trainer loaded with these settings can be reused for `others`.
    pub fn is_reusable_for(&self, others: &Self) -> bool {
        self.loaded_with == others.loaded_with
    }
}

impl TrainSettings {
    pub fn new(config: RunConfig, probe: Vec<u32>) -> Self {
        let max_tokens = config.max_tokens();
        let schedule = Schedule::new(&config);
        let stages = config.stage_schedule();
        let has_teacher = config.has_teacher();
        let has_reference_adapter = config.has_reference_adapter();
        let RunConfig {
            algorithm, learner, ..
        } = config;

        let recipe = recipe(algorithm.loss);
        let usual_advantage = match algorithm.multi_objective_aggregation {
            RewardAggregation::SumThenNormalize => recipe.advantage,
            RewardAggregation::NormalizeThenSum => Advantage::Whitened,
        };

        Self {
            seed: config.run.seed,
            initial_seed: None,
            lora: LoraConfig::from(&config.lora),
            init_from: config.lora.init_from.map(PathBuf::from),
            loss: Loss::from(&algorithm),
            has_reference_adapter,
            advantage: algorithm.advantage.unwrap_or(usual_advantage),
            aggregation: recipe.aggregation,
            max_completion_tokens: max_tokens as usize,
            stages,
            last_step: config.run.steps,
            eval_every: config.eval.every,
            schedule,
            sft_gradient_filter: config.sft.gradient_filter as f32,
            teacher: has_teacher.then_some(TeacherSettings {
                section: config.teacher,
                identity: TeacherIdentity::default(),
                end_tokens: None,
            }),
            memory: learner.memory_mb.map(|mb| mb as usize * 1_000_000),
            probe,
            algorithm,
            learner,
        }
    }

    /// Takes what `tina control update` can change from `updated`. None of it affects the loaded model.
    pub(crate) fn update(&mut self, updated: &Self) {
        self.schedule.update(&updated.schedule);
        self.last_step = updated.last_step;
        self.eval_every = updated.eval_every;
    }

    /// The number of tokens that an RL step samples if every completion reaches its limit.
    pub(crate) fn step_tokens(&self) -> usize {
        let algorithm = &self.algorithm;
        (algorithm.prompts_per_step as usize)
            .saturating_mul(algorithm.completions_per_prompt as usize)
            .saturating_mul(self.max_completion_tokens)
    }

    /// Returns the shortest checkpoint interval, in steps, that applies at `step`.
    pub(crate) fn checkpoint_every(&self, step: u64) -> u64 {
        let every = self.learner.checkpoint_every.unwrap_or(1);
        if self.stages.stage_after(step).is_supervised() {
            every.max(SFT_CHECKPOINT_INTERVAL)
        } else {
            every
        }
    }

    /// Returns the tolerance of gradient filtering at `step`. RL steps use the exact gradient.
    pub(crate) fn gradient_filter(&self, step: u64) -> f32 {
        if self.stages.stage_after(step).is_supervised() {
            self.sft_gradient_filter
        } else {
            0.0
        }
    }

    /// Returns the optimizer's hyperparameters for the step that starts from `version`.
    pub(crate) fn optimizer(&self, version: u64) -> Optimizer {
        let learner = &self.learner;
        let lr = self.schedule.lr(version);
        match learner.optimizer {
            OptimizerName::AdamW => Optimizer::AdamW(AdamW {
                lr,
                beta1: learner.beta1,
                beta2: learner.beta2,
                eps: learner.eps,
                weight_decay: learner.weight_decay,
                max_grad_norm: learner.max_grad_norm,
            }),
            OptimizerName::Muon => Optimizer::Muon(Muon {
                lr,
                momentum: learner.beta1,
                weight_decay: learner.weight_decay,
                max_grad_norm: learner.max_grad_norm,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use tina_config::{ImportanceMode, KlEstimator, LossName};
    use tina_model::LoraModule;

    use super::*;

    const CONFIG: &str = r#"
[run]
name = "test"
seed = 7
[model]
source = "hf:org/name"
dtype = "f32"
[lora]
rank = 4
alpha = 8.0
target_modules = ["q_proj", "down_proj"]
[sampling]
max_tokens = 48
[algorithm]
loss = "dapo"
clip_high = 0.3
kl_beta = 0.04
kl_estimator = "k2"
kl_in = "reward"
iterations = 2
mask_truncated = true
advantage = "unscaled"
importance = "sequence"
importance_cap = 3.0
importance_mode = "mask"
[learner]
lr = 1e-6
memory_mb = 5
"#;

    fn spec() -> RunSpec {
        RunSpec {
            run_id: "test".to_owned(),
            config: CONFIG.to_owned(),
            probe_tokens: vec![1, 2, 3],
            max_sequence_tokens: 64,
            run_dir: "runs/test".to_owned(),
            ..RunSpec::default()
        }
    }

    #[test]
    fn every_part_of_a_sound_specification_is_taken_over() {
        let settings = Settings::from_spec(&spec()).unwrap();
        let train = settings.train;
        assert_eq!(train.lora.target_modules, [LoraModule::Q, LoraModule::Down]);
        let loss = train.loss;
        assert_eq!(train.aggregation, recipe(LossName::Dapo).aggregation);
        assert_eq!((loss.clip.low, loss.clip.high), (0.8, 1.3));
        assert_eq!((loss.kl.beta, loss.kl.in_reward), (0.04, true));
        assert_eq!(loss.kl.estimator, KlEstimator::K2);
        let importance = loss.importance.unwrap();
        assert_eq!(
            (importance.sequence, importance.mode),
            (true, ImportanceMode::Mask)
        );
        assert_eq!(importance.cap, 3.0);
        assert_eq!(train.memory, Some(5_000_000));
        assert_eq!(train.advantage, Advantage::Unscaled);
        assert_eq!((train.seed, train.max_completion_tokens), (7, 48));
        assert_eq!(
            (settings.dtype, settings.max_sequence_tokens),
            (Dtype::F32, 64)
        );
    }

    #[test]
    fn normalize_then_sum_defaults_to_whitened_advantages() {
        let advantage = |more: &str| {
            let mut spec = spec();
            let gdpo = format!("multi_objective_aggregation = \"normalize_then_sum\"\n{more}");
            spec.config = spec.config.replace("advantage = \"unscaled\"", &gdpo);
            Settings::from_spec(&spec).unwrap().train.advantage
        };
        assert_eq!(advantage(""), Advantage::Whitened);
        assert_eq!(advantage("advantage = \"batch\""), Advantage::Batch);
    }

    #[test]
    fn an_invalid_setting_is_named() {
        type Spoil = fn(&mut RunSpec);
        let cases: [(&str, Spoil); 7] = [
            ("learner.lr", |s| {
                s.config = s.config.replace("lr = 1e-6", "")
            }),
            ("model.source", |s| {
                s.config = s.config.replace("hf:org/name", "hf:")
            }),
            ("learner.memory_mb", |s| {
                s.config = s.config.replace("memory_mb = 5", "memory_mb = -5")
            }),
            ("run.name", |s| s.config.clear()),
            ("run_id", |s| s.run_id.clear()),
            ("max_sequence_tokens", |s| s.max_sequence_tokens = 0),
            ("probe_tokens", |s| s.probe_tokens.truncate(1)),
        ];
        for (key, spoil) in cases {
            let mut spec = spec();
            spoil(&mut spec);
            let error = Settings::from_spec(&spec).unwrap_err().to_string();
            assert!(error.contains(key), "{key} is not in: {error}");
        }
    }

    #[test]
    fn sft_has_fewer_checkpoints() {
        let mut train = Settings::from_spec(&spec()).unwrap().train;
        train.stages.sft_steps = 12;
        let mut saved = |every| {
            train.learner.checkpoint_every = Some(every);
            let is_saved = |step: &u64| step.is_multiple_of(train.checkpoint_every(*step));
            (1..16).filter(is_saved).collect::<Vec<u64>>()
        };
        assert_eq!(saved(1), [10, 12, 13, 14, 15]);
        assert_eq!(saved(14), [14]);
    }

    #[test]
    fn a_learner_serves_a_run_that_goes_on_with_keys_that_it_has_no_use_for() {
        let settings = |from: &str, to: &str| {
            let mut spec = spec();
            assert!(spec.config.contains(from), "{from}");
            spec.config = spec.config.replace(from, to);
            Settings::from_spec(&spec).unwrap()
        };
        let first = settings("", "");
        for (from, to, serves) in [
            ("seed = 7", "seed = 7\nsteps = 9000", true),
            ("iterations = 2", "iterations = 2\nmax_staleness = 3", true),
            ("[learner]", "[learner]\ndevice = \"cuda:1\"", true),
            ("seed = 7", "seed = 8", false),
            ("rank = 4", "rank = 8", false),
            ("iterations = 2", "iterations = 3", false),
            ("lr = 1e-6", "lr = 1e-5", true),
            ("lr = 1e-6", "lr = 1e-6\nbeta1 = 0.5", false),
        ] {
            assert_eq!(first.is_reusable_for(&settings(from, to)), serves, "{to}");
        }
    }
}
