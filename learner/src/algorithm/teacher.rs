//! On-policy distillation (`[teacher]`). The teacher reads the completions that the policy sampled.
//!
//! With `teacher.top_k`, the loss gets the divergence from the teacher's distribution at each position.
//! Otherwise, the difference between both log-probs of the sampled token is added to its advantage.

mod end_token;
mod padding;
mod proof;
mod server;

use std::{
    mem,
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

use tina_base::{
    device::DeviceName,
    digest::{hex, sha256},
};
use tina_config::TeacherSection;
use tina_http_client::openai::{OpenAiServer, Outage};
use tina_model::{
    Adapter, AdapterFolder, Decoder, Device, Distribution, LoadOptions, LongerContext, ModelSource,
};
use tina_proto::v1::TeacherIdentity;
use tina_run::teacher_adapter::teacher_context;
use tina_trainer::{
    ForwardOutput, FrozenModel, TrainError, Trainer, TrainingSequence,
    loss::{Distillation, TeacherLogProbs},
    ranks::{AdapterRole, RankAdapter},
};

use self::padding::TeacherVocabulary;
pub use self::{end_token::EndTokens, proof::UnfitTeacher};
use crate::{
    algorithm::objective::count_weighted,
    error::{Incompatibility, LearnerError},
    model::LearnerModel,
    settings::Settings,
};

/// Log-prob differences are clamped to this many nats. Otherwise a token that the teacher finds
/// nearly impossible would dominate the gradient.
const MAX_DIFFERENCE: f32 = 10.0;

/// `teacher.beta` defaults to the reverse KL, as in TRL.
const DEFAULT_BETA: f64 = 1.0;

/// The settings of the teacher model for on-policy distillation.
#[derive(Clone, Debug, PartialEq)]
pub struct TeacherSettings {
    pub section: TeacherSection,
    pub identity: TeacherIdentity,
    /// This is set if the student ends its replies with `sampling.end_token`.
    pub end_tokens: Option<EndTokens>,
}

/// The settings of the loss on the teacher's top tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TopKLoss {
    k: usize,
    beta: f64,
    weight: f64,
}

impl TeacherSettings {
    /// Returns the run's copy of `teacher.adapter`, unless that is on another machine.
    fn adapter_folder(&self) -> Option<&Path> {
        let given = Path::new(self.section.adapter.as_ref()?);
        let copy = self.identity.adapter_copy.as_ref().map(Path::new);
        Some(copy.filter(|copy| copy.is_dir()).unwrap_or(given))
    }

    /// Returns `None` if only the sampled tokens are compared.
    pub(crate) fn top_k_loss(&self) -> Option<TopKLoss> {
        Some(TopKLoss {
            k: self.section.top_k? as usize,
            beta: self.section.beta.unwrap_or(DEFAULT_BETA),
            weight: self.section.weight,
        })
    }
}

/// Gives each sequence the teacher's prompt, if that is another one than the policy's.
fn teacher_inputs(sequences: &[TrainingSequence]) -> Vec<TrainingSequence> {
    let mut inputs = sequences.to_vec();
    for input in &mut inputs {
        if let Some(prompt) = &input.teacher_prompt {
            input.prompt = prompt.clone();
        }
    }
    inputs
}

/// The model whose log-probs the policy is trained to match.
#[derive(Debug)]
pub struct Teacher {
    backend: Backend,
    settings: TeacherSettings,
    /// Whether the proof still waits for a completion that has ended.
    is_end_unchecked: AtomicBool,
}

/// Where the teacher runs.
#[derive(Debug)]
enum Backend {
    Local(LocalModel),
    Server(OpenAiServer),
}

#[derive(Debug)]
enum LocalModel {
    /// The run's base model, which every data-parallel rank has.
    Base { adapter: Option<RankAdapter> },
    /// Another model (`teacher.source`), or the run's with another RoPE, which only rank 0 loads.
    Other {
        decoder: Arc<Decoder>,
        adapter: Option<Adapter>,
    },
}

impl LocalModel {
    fn log_probs(
        &self,
        trainer: &Trainer,
        top_k: Option<usize>,
        sequences: &[TrainingSequence],
    ) -> Result<ForwardOutput, TrainError> {
        begin_progress(trainer, sequences);
        match self {
            Self::Base { adapter } => {
                trainer.frozen_log_probs(FrozenModel::Base(adapter.as_ref()), top_k, sequences)
            }
            Self::Other { decoder, adapter } => {
                let model = FrozenModel::Other {
                    decoder,
                    adapter: adapter.as_ref(),
                };
                let vocabulary = TeacherVocabulary::of(decoder);
                let inputs = vocabulary.replace_unknown_tokens(sequences);
                let mut output = trainer.frozen_log_probs(model, top_k, &inputs)?;
                vocabulary.forbid_unknown_targets(sequences, &mut output.logprobs);
                Ok(output)
            }
        }
    }
}

impl Teacher {
    /// Returns the teacher's model, if it has loaded one besides the policy's.
    pub(crate) fn own_model(&self) -> Option<&Decoder> {
        match &self.backend {
            Backend::Local(LocalModel::Other { decoder, .. }) => Some(decoder),
            Backend::Local(LocalModel::Base { .. }) | Backend::Server(_) => None,
        }
    }

    /// Returns what keeps the request that the teacher's server is working on from an answer.
    pub(crate) fn outage(&self) -> Option<Outage> {
        match &self.backend {
            Backend::Local(_) => None,
            Backend::Server(server) => server.outage(),
        }
    }

    /// Stops waiting for a server that is down.
    pub(crate) fn give_up(&self) {
        if let Backend::Server(server) = &self.backend {
            server.give_up();
        }
    }

    /// Returns the device for the policy and its teacher. The memory plans need one backend for both.
    pub(crate) fn choose_backend(
        settings: &Settings,
        device: DeviceName,
    ) -> Result<DeviceName, LearnerError> {
        let section = settings.train.teacher.as_ref().map(|one| &one.section);
        let local = section.filter(|section| section.url.is_none());
        let Some(name) = local.and_then(|section| section.source.as_ref()) else {
            return Ok(device);
        };
        if device.native_gpu().is_none() {
            return Ok(device);
        }

        let source: ModelSource = name.parse().map_err(LearnerError::TeacherSource)?;
        let text = tina_model::open_text(&source).map_err(LearnerError::TeacherSource)?;
        let mut needs = settings.backend_needs();
        needs.teacher = Some(&text.config);
        needs.reads_gguf |= source.is_gguf();
        Ok(Device::resolve(device, &needs)?)
    }

    /// Prepares the teacher. Unless it runs on a server, it is loaded on the policy's device.
    /// Without `teacher.source` it shares the weights of the base model.
    pub(crate) fn load(
        settings: &TeacherSettings,
        model: &LearnerModel,
        device: DeviceName,
    ) -> Result<Self, LearnerError> {
        let section = &settings.section;
        let backend = match &section.url {
            None => Backend::Local(Self::load_local(settings, model, device)?),
            Some(url) => {
                let name = section.model.as_deref();
                let key = section.key_env.as_deref();
                let server = OpenAiServer::new(url, name, key).map_err(LearnerError::TeacherKey)?;
                let warn =
                    |warning| tina_base::late_warnings::add(format!("teacher.url: {warning}"));
                Backend::Server(server.with_warnings_to(warn))
            }
        };
        Ok(Self {
            backend,
            settings: settings.clone(),
            is_end_unchecked: AtomicBool::new(false),
        })
    }

    fn load_local(
        settings: &TeacherSettings,
        model: &LearnerModel,
        device: DeviceName,
    ) -> Result<LocalModel, LearnerError> {
        let folder = settings.adapter_folder();
        let context = teacher_context(folder, model.settings.longer_context);
        let context = context.map_err(LearnerError::TeacherProvenance)?;
        let own_decoder = load_own_decoder(settings, model, context, device)?;
        let decoder = own_decoder.as_ref().unwrap_or(&model.decoder);

        let longest = model.settings.max_sequence_tokens;
        let context_length = decoder.config().max_positions;
        if longest > context_length {
            return Err(Incompatibility::TeacherContextLength {
                tokens: longest,
                context_length,
            }
            .into());
        }

        let adapter = folder.map(|folder| load_adapter(folder, &settings.identity, decoder));
        let adapter = adapter.transpose()?;
        if let Some(decoder) = own_decoder {
            return Ok(LocalModel::Other { decoder, adapter });
        }
        let adapter = adapter.map(for_ranks).transpose()?;
        Ok(LocalModel::Base { adapter })
    }

    /// Stores the teacher's top `k` tokens in the sequences. Returns the term of the loss that compares
    /// the policy with them, and the cost of the teacher's forward passes.
    ///
    /// The term is a mean over all tokens, as in TRL, however the RL loss is aggregated.
    pub(crate) fn add_top_k(
        &self,
        trainer: &Trainer,
        loss: TopKLoss,
        sequences: &mut [TrainingSequence],
    ) -> Result<(Distillation, ForwardOutput), LearnerError> {
        let TopKLoss { k, beta, weight } = loss;
        let inputs = teacher_inputs(sequences);
        let mut cost = ForwardOutput::default();
        let top_k = match &self.backend {
            Backend::Local(model) => {
                cost = model.log_probs(trainer, Some(k), &inputs)?;
                mem::take(&mut cost.top_k)
            }
            Backend::Server(server) => server::top_k(server, trainer, k, &inputs)?,
        };

        let mut tokens = 0;
        for (sequence, mut top_k) in sequences.iter_mut().zip(top_k) {
            if sequence.has_zero_weight() {
                continue;
            }
            if let Some(ends) = &self.settings.end_tokens {
                ends.rename_in(&mut top_k);
            }
            let temperature = match &self.backend {
                Backend::Local(_) => sequence.distribution.scored().temperature,
                Backend::Server(_) => 1.0,
            };
            sequence.teacher = Some(Arc::new(TeacherLogProbs { top_k, temperature }));
            tokens += sequence.target_count();
        }

        let distillation = Distillation {
            beta,
            token_weight: weight / tokens.max(1) as f64,
        };
        Ok((distillation, cost))
    }

    /// Returns the teacher's log-probs of the tokens that the policy has sampled.
    fn sampled_logprobs(
        &self,
        trainer: &Trainer,
        sequences: &[TrainingSequence],
    ) -> Result<ForwardOutput, LearnerError> {
        let mut inputs = teacher_inputs(sequences);
        self.translate_endings(trainer, &mut inputs)?;
        self.score(trainer, &inputs)
    }

    /// `inputs` must have the teacher's own prompts.
    fn score(
        &self,
        trainer: &Trainer,
        inputs: &[TrainingSequence],
    ) -> Result<ForwardOutput, LearnerError> {
        Ok(match &self.backend {
            Backend::Local(model) => model.log_probs(trainer, None, inputs)?,
            Backend::Server(server) => ForwardOutput {
                logprobs: server::logprobs(server, trainer, inputs)?,
                ..ForwardOutput::default()
            },
        })
    }

    /// Adds `weight * (log p_teacher - log p_policy)` to the advantage of each token. This happens
    /// after group normalisation, so groups with equal rewards still have a learning signal.
    ///
    /// Also returns the mean of `log p_policy - log p_teacher`, which estimates the KL divergence
    /// from the teacher, and the cost of the forward passes that were needed to compute it.
    pub(crate) fn add_distillation_advantages(
        &self,
        trainer: &Trainer,
        weight: f64,
        sequences: &mut [TrainingSequence],
    ) -> Result<(f64, ForwardOutput), LearnerError> {
        let mut cost = self.sampled_logprobs(trainer, sequences)?;
        let teacher_logprobs = mem::take(&mut cost.logprobs);
        let mut policy_logprobs: Vec<_> = sequences
            .iter()
            .map(|sequence| sequence.logprobs.clone())
            .collect();

        // Servers only return log-probs at temperature 1 over the whole vocabulary. If sampling used
        // other parameters, the policy's log-probs are recomputed to match.
        let is_full = |sequence: &TrainingSequence| sequence.distribution == Distribution::FULL;
        if matches!(self.backend, Backend::Server(_)) && !sequences.iter().all(is_full) {
            cost = forward_full(trainer, sequences)?;
            policy_logprobs = cost.logprobs.clone();
        }

        let mut sum = 0.0;
        let mut tokens = 0;
        let logprobs = teacher_logprobs.iter().zip(&policy_logprobs);
        for (sequence, (teacher, policy)) in sequences.iter_mut().zip(logprobs) {
            if sequence.has_zero_weight() {
                continue;
            }

            let mut advantages = Vec::with_capacity(teacher.len());
            for (teacher_logprob, policy_logprob) in teacher.iter().zip(policy.iter()) {
                let log_ratio = teacher_logprob - policy_logprob;
                let clamped = f64::from(log_ratio.clamp(-MAX_DIFFERENCE, MAX_DIFFERENCE));
                sum -= clamped;
                tokens += 1;
                let group_advantage = sequence.advantage.at(advantages.len());
                advantages.push((group_advantage + weight * clamped) as f32);
            }
            sequence.advantage = advantages.into();
        }
        Ok((sum / f64::from(tokens.max(1)), cost))
    }
}

/// Returns `None` if the teacher runs on the policy's model.
fn load_own_decoder(
    settings: &TeacherSettings,
    model: &LearnerModel,
    context: Option<LongerContext>,
    device: DeviceName,
) -> Result<Option<Arc<Decoder>>, LearnerError> {
    let name = settings.section.source.as_ref();
    if name.is_none() && context == model.settings.longer_context {
        check_adapter_base(settings, &model.digest)?;
        return Ok(None);
    }

    let source = match name {
        Some(name) => name.parse().map_err(LearnerError::TeacherSource)?,
        None => model.settings.source.clone(),
    };
    let mut files = tina_model::open(&source).map_err(LearnerError::TeacherSource)?;
    let extended = files.text.config.extend_context(context);
    extended.map_err(LearnerError::TeacherSource)?;
    let recorded = settings.identity.model_digest.as_ref();
    check_weights("teacher.source", recorded, &files.digest)?;
    check_adapter_base(settings, &files.digest)?;
    if name.is_none() && files.text.config == *model.decoder.config() {
        return Ok(None);
    }

    let options = LoadOptions {
        dtype: model.settings.dtype,
        ..LoadOptions::for_sampling(Device::open(device)?)
    };
    Ok(Some(Arc::new(Decoder::load_verified(&files, &options)?)))
}

fn load_adapter(
    path: &Path,
    identity: &TeacherIdentity,
    decoder: &Decoder,
) -> Result<Adapter, LearnerError> {
    let unusable = |error| LearnerError::TeacherAdapter {
        folder: path.to_owned(),
        source: Box::new(error),
    };

    let folder = AdapterFolder::open(path).map_err(unusable)?;
    let digest = hex(&sha256(&folder.weights));
    check_weights("teacher.adapter", identity.adapter_digest.as_ref(), &digest)?;
    folder
        .load(decoder.config(), decoder.device())
        .map_err(unusable)
}

/// Refuses to put `teacher.adapter` on the student's model if it was trained on another. Whoever names
/// `teacher.source` may mean another copy of that model, such as a quantized one.
fn check_adapter_base(settings: &TeacherSettings, digest: &str) -> Result<(), UnfitTeacher> {
    let proof = settings.identity.proof.as_ref();
    let trained_on = proof.and_then(|proof| proof.adapter_base_digest.as_deref());
    if trained_on.is_none_or(|trained_on| trained_on == digest) {
        return Ok(());
    }
    if settings.section.source.is_none() {
        return Err(UnfitTeacher::AdapterBase);
    }
    let warning = "teacher.adapter was trained on other base weights than those of teacher.source, so what it \
                   has learned may be lost";
    tracing::warn!("{warning}");
    tina_base::late_warnings::add(warning.to_owned());
    Ok(())
}

/// `recorded` is `None` if the coordinator's machine lacks the files.
fn check_weights(
    key: &'static str,
    recorded: Option<&String>,
    found: &str,
) -> Result<(), LearnerError> {
    if recorded.is_some_and(|recorded| recorded != found) {
        return Err(LearnerError::ChangedTeacher { key });
    }
    Ok(())
}

fn for_ranks(adapter: Adapter) -> Result<RankAdapter, LearnerError> {
    Ok(RankAdapter {
        role: AdapterRole::Teacher,
        file: adapter.to_safetensors()?.into(),
        digest: None,
        adapter,
    })
}

/// Resets the progress counter for a forward pass over these sequences.
fn begin_progress(trainer: &Trainer, sequences: &[TrainingSequence]) {
    trainer.options.progress.begin(count_weighted(sequences));
}

/// Computes the policy's log-probs at temperature 1 and over the whole vocabulary.
fn forward_full(
    trainer: &Trainer,
    sequences: &[TrainingSequence],
) -> Result<ForwardOutput, TrainError> {
    begin_progress(trainer, sequences);
    let mut full = sequences.to_vec();
    for sequence in &mut full {
        sequence.distribution = Distribution::FULL;
    }
    trainer.log_probs(Some(&trainer.policy()?), &full)
}

#[cfg(test)]
mod tests;
