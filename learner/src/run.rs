//! Starts and resumes the training state of a run, which wraps a [`Trainer`]. The training steps
//! are in [`crate::algorithm`], `saving` takes its checkpoints, and `sharing` serves a colocated worker.

mod saving;
mod sharing;

use std::{thread, time::Instant};

use tina_model::{Adapter, AdapterFolder, Distribution, PassShape, StepMemory};
use tina_proto::v1::{LearnerReady, LearnerWelcome, PolicyVersion, StepResult};
use tina_trainer::{
    SavedTrainer, TrainError, Trainer,
    memory::{estimate_step, step_limit},
};
use tracing::info;

use crate::{
    algorithm::reference::ReferenceAdapter,
    checkpoint::{Checkpoint, CheckpointStore},
    error::{Incompatibility, LearnerError},
    host,
    model::LearnerModel,
    replay::ReplayState,
    sampler_check::SamplerCheck,
    seed,
};

/// The training state of a run. It survives reconnects to the coordinator.
#[derive(Debug)]
pub struct LearnerRun {
    pub model: LearnerModel,
    pub trainer: Trainer,
    pub version: PolicyVersion,
    /// The adapter of the KL penalty's reference model. It is set in the first RL step, unless the
    /// reference is the base model.
    pub(crate) reference: Option<ReferenceAdapter>,
    /// Earlier policy versions, oldest first. The last entry is the parent of the current version.
    pub(crate) history: Vec<PolicyVersion>,
    /// The result of the step that produced the current version. Version 0 has none.
    pub(crate) result: Option<StepResult>,
    /// The number of consecutive steps, up to the latest one, that were skipped because their
    /// gradient wasn't finite.
    pub(crate) skipped: u32,
    /// The current policy's log-probs for the probe, a short fixed sequence that verifies weight
    /// sync. They start at its second token.
    pub(crate) probe_logprobs: Vec<f32>,
    pub(crate) sampler_check: SamplerCheck,
    pub(crate) checkpoints: CheckpointStore,
    /// Why the run was opened at an earlier step than that of its newest checkpoint, if it was.
    pub(crate) fallback: String,
    /// The newest policy version whose checkpoint is on disk, or is being written.
    saved: Option<PolicyVersion>,
    /// When the last checkpoint was taken, or else when the run was opened.
    saved_at: Instant,
    /// The journal's newest step when the run was opened. A replay keeps the checkpoints up to it,
    /// because they may only have been unreadable for a moment.
    pub(crate) recorded_step: u64,
    pub(crate) replay: ReplayState,
    /// Whether the initial adapter was made again, and the coordinator has yet to accept it.
    pub(crate) is_unconfirmed: bool,
    /// How long the last checkpoint took, for the metrics of the next step.
    pub(crate) seconds_checkpoint: Option<f64>,
}

impl LearnerRun {
    /// Resumes from the newest checkpoint that is consistent with `resume`, the last version that
    /// the coordinator recorded. Without a checkpoint it starts at version 0, and the coordinator
    /// has it replay every step.
    pub fn open(
        model: LearnerModel,
        checkpoints: CheckpointStore,
        resume: Option<&PolicyVersion>,
    ) -> Result<Self, LearnerError> {
        let Some(resume) = resume else {
            let mut run = Self::begin(model, checkpoints)?;
            run.save()?;
            return Ok(run);
        };

        let train = &model.settings.train;
        let mut reasons = Vec::new();
        let mut newest = checkpoints.newest(resume, &mut reasons)?;
        if let Some(checkpoint) = &newest
            && train.has_reference_adapter
            && train.stages.stage(checkpoint.version.step).is_rl()
            && checkpoint.reference.is_none()
            && checkpoints.at(train.stages.rl_start_version()).is_none()
        {
            reasons.push("no checkpoint has the reference model of the KL penalty".to_owned());
            newest =
                checkpoints.newest_until(train.stages.rl_start_version(), resume, &mut reasons)?;
        }

        let run = match newest {
            Some(checkpoint) => Self::restore(model, checkpoints, checkpoint)?,
            None => {
                // A crash before any checkpoint could be due needs no warning.
                if resume.step > train.checkpoint_every(0) {
                    reasons.push(format!(
                        "the learner has no checkpoints up to version {}",
                        resume.short()
                    ));
                }
                Self::begin_again(model, checkpoints, resume, &reasons)?
            }
        };
        Ok(Self {
            fallback: reasons.join("; "),
            recorded_step: resume.step,
            ..run
        })
    }

    fn begin_again(
        model: LearnerModel,
        checkpoints: CheckpointStore,
        resume: &PolicyVersion,
        reasons: &[String],
    ) -> Result<Self, LearnerError> {
        let folder = checkpoints.folder().to_owned();
        let mut run =
            Self::begin(model, checkpoints).map_err(|error| LearnerError::CannotResume {
                folder,
                reasons: reasons.to_vec(),
                source: Box::new(error),
            })?;
        run.is_unconfirmed = run.version != *resume;
        Ok(run)
    }

    /// Starts at version 0, with the adapter from `lora.init_from` or one initialised from the
    /// seed.
    fn begin(model: LearnerModel, checkpoints: CheckpointStore) -> Result<Self, LearnerError> {
        let train = &model.settings.train;
        let decoder = &model.decoder;
        let seed = seed::adapter(train.initial_seed.unwrap_or(train.seed));
        let adapter = match &train.init_from {
            None => Adapter::init(&train.lora, decoder.config(), seed)?,
            Some(folder) => AdapterFolder::open(folder)
                .and_then(|given| given.load_for(&train.lora, decoder.config(), decoder.device()))
                .map_err(|source| LearnerError::InitialAdapter {
                    folder: folder.clone(),
                    source: Box::new(source),
                })?,
        };
        let trainer = Trainer::new(decoder.clone(), adapter, model.trainer_options())?;
        let version = PolicyVersion::new(0, trainer.adapter_digest()?);
        Self::new(model, checkpoints, trainer, version)
    }

    fn restore(
        model: LearnerModel,
        checkpoints: CheckpointStore,
        checkpoint: Checkpoint,
    ) -> Result<Self, LearnerError> {
        let version = checkpoint.version;
        let step = version.step;
        if checkpoint.model_digest != model.digest {
            return Err(Incompatibility::CheckpointModel {
                step,
                saved: checkpoint.model_digest,
                loaded: model.digest,
            }
            .into());
        }

        let reference = match checkpoint.reference {
            Some(file) => Some(ReferenceAdapter::from_file(file, &model)?),
            None => None,
        };
        let saved = SavedTrainer {
            adapter: checkpoint.adapter,
            lora: model.settings.train.lora.clone(),
            optimizer: Some((checkpoint.updates, checkpoint.optimizer)),
        };
        let trainer = match Trainer::load(model.decoder.clone(), &saved, model.trainer_options()) {
            Ok(trainer) => trainer,
            Err(TrainError::Saved(error)) => {
                let source = Box::new(error);
                return Err(Incompatibility::CheckpointParameters { step, source }.into());
            }
            Err(error) => return Err(error.into()),
        };

        info!(version = %version.short(), "restored from a checkpoint");
        Ok(Self {
            reference,
            history: Vec::from_iter(checkpoint.parent),
            result: checkpoint.result,
            saved: Some(version.clone()),
            ..Self::new(model, checkpoints, trainer, version)?
        })
    }

    fn new(
        model: LearnerModel,
        checkpoints: CheckpointStore,
        trainer: Trainer,
        version: PolicyVersion,
    ) -> Result<Self, LearnerError> {
        let mut run = Self {
            sampler_check: SamplerCheck::new(&model.settings.train),
            model,
            trainer,
            version,
            reference: None,
            history: Vec::new(),
            result: None,
            skipped: 0,
            probe_logprobs: Vec::new(),
            checkpoints,
            fallback: String::new(),
            saved: None,
            saved_at: Instant::now(),
            recorded_step: 0,
            replay: ReplayState::default(),
            is_unconfirmed: false,
            seconds_checkpoint: None,
        };
        run.probe_logprobs = run.probe()?;
        run.share_adapter();
        tina_trainer::memory::load_kernels(&run.model.decoder, run.trainer.adapter())?;
        run.log_memory();
        Ok(run)
    }

    fn largest_pass(&self) -> PassShape {
        let longest = self.model.settings.max_sequence_tokens;
        // A sequence that exceeds the token budget gets a micro-batch of its own.
        self.pass_shape(self.model.pass_tokens().max(longest))
    }

    /// Returns the worst-case shape of a micro-batch with this many rows.
    fn pass_shape(&self, rows: usize) -> PassShape {
        let settings = &self.model.settings;
        let teacher = settings.train.teacher.as_ref();
        let top_k = teacher.and_then(|teacher| teacher.section.top_k);
        PassShape {
            top_k: top_k.unwrap_or(0) as usize,
            ..PassShape::at_most(rows, settings.max_sequence_tokens)
        }
    }

    /// Returns the memory estimate for a micro-batch of this shape, and the memory limit for a step.
    fn step_memory(&self, shape: &PassShape) -> (StepMemory, Option<usize>) {
        let train = &self.model.settings.train;
        let decoder = &self.model.decoder;
        let memory = estimate_step(decoder, self.trainer.adapter(), &train.loss, shape, 1);
        (memory, step_limit(decoder, train.memory))
    }

    /// Whether the largest micro-batch stays within the memory limit, with full activation checkpointing.
    pub(crate) fn largest_pass_fits(&self) -> bool {
        let (memory, limit) = self.step_memory(&self.largest_pass());
        limit.is_some_and(|limit| memory.peak(0) <= limit)
    }

    fn log_memory(&self) {
        let (memory, limit) = self.step_memory(&self.largest_pass());
        let layers_kept = memory.layers_kept(limit);
        info!(
            pass_tokens = self.model.pass_tokens(),
            layers_kept,
            layers = self.model.decoder.config().layers,
            peak_mb = memory.peak(layers_kept) / 1_000_000,
            limit_mb = limit.map(|bytes| bytes / 1_000_000),
            "memory plan for a step; layers that are not kept use activation checkpointing"
        );
    }

    /// Resumes like [`LearnerRun::open`]. Nothing changes if the run is already at the recorded
    /// version, or has one more step that the coordinator can still record.
    pub(crate) fn resume(self, welcome: &LearnerWelcome) -> Result<Self, LearnerError> {
        let resume = welcome.resume.as_ref();
        let holds = match resume {
            None => self.version.step == 0,
            Some(resume) if self.version == *resume => true,
            Some(resume) => self.history.last() == Some(resume) && !welcome.discard_unrecorded_step,
        };
        if holds {
            return Ok(self);
        }
        Self::open(self.model, self.checkpoints, resume)
    }

    /// Computes the probe while another thread hashes the adapter, which can't use several cores.
    pub(crate) fn probe_while_hashing(&self) -> Result<Vec<f32>, LearnerError> {
        let trainer = &self.trainer;
        thread::scope(|scope| {
            // The trainer caches the digest. If this fails, the next call tries again and reports it.
            let _hashing =
                thread::Builder::new().spawn_scoped(scope, || trainer.adapter_digest().is_ok());
            self.probe()
        })
    }

    pub(crate) fn probe(&self) -> Result<Vec<f32>, LearnerError> {
        let probe = &self.model.settings.train.probe;
        let adapter = self.trainer.adapter();
        let decoder = &self.model.decoder;
        // Converting the adapter for the device is the host's work, so it precedes the pause.
        decoder
            .device()
            .prepare_adapter(adapter, decoder.config())?;
        let _pause = self.trainer.options.updates.pause_sampling();
        Ok(decoder.sequence_log_probs(probe, Some(adapter), &Distribution::FULL)?)
    }

    /// Builds the Ready message, which tells the coordinator that the learner can train. `device`
    /// is the model's device, spelled as the user gave it.
    pub(crate) fn ready(&self) -> Result<LearnerReady, LearnerError> {
        let device = self.model.decoder.device().name();
        Ok(LearnerReady {
            model_digest: self.model.digest.clone(),
            version: Some(self.version.clone()),
            adapter_bytes: self.trainer.lazy_adapter_file().size()? as u64,
            trainable_parameters: self.trainer.adapter().parameter_count(),
            model_parameters: self.model.decoder.config().parameter_count(),
            probe_logprobs: self.probe_logprobs.clone(),
            last_result: self.result.clone(),
            device: Some(host::device_info(device, self.model.decoder.numerics())),
            warning: self.warning(),
        })
    }

    /// Describes unusable checkpoints, the device's fallbacks, and a limit that rounding disturbs. It is
    /// empty if there are none.
    fn warning(&self) -> String {
        let mut warnings = vec![self.model.decoder.take_warning()];
        if !self.fallback.is_empty() {
            let (reason, step) = (&self.fallback, self.version.step);
            warnings.push(format!(
                "{reason}; the steps after {step} are replayed from the journal"
            ));
        }
        let learner = &self.model.settings.train.learner;
        if learner.max_policy_change.is_some() {
            warnings.extend(rounding_warning(&self.model.decoder.numerics()));
        }
        warnings.retain(|warning| !warning.is_empty());
        warnings.join("; ")
    }
}

/// Warns if these numerics round so coarsely that a limit on the policy change would measure rounding.
fn rounding_warning(numerics: &str) -> Option<String> {
    let is_fp16 = numerics.ends_with("-f16");
    // A GPU multiplies in bf16 whatever the type of its weights, and has no other arithmetic.
    let remedy = if numerics.starts_with("cuda") {
        "keep the limit well above that"
    } else if !numerics.contains("bf16") && !is_fp16 {
        return None;
    } else if numerics.starts_with("cpu") {
        "set TINA_CPU=avx512 or model.dtype = \"f32\" to avoid that"
    } else {
        "set model.dtype = \"f32\" to avoid that"
    };
    let size = if is_fp16 { "thousandths" } else { "hundredths" };
    Some(format!(
        "the learner computes in {numerics}, whose rounding can count as a policy change of a few \
         {size}, so a learner.max_policy_change of that size shrinks even small updates; {remedy}"
    ))
}
