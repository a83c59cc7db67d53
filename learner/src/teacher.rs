//! On-policy distillation (`[teacher]`). The teacher scores the tokens that the policy sampled, and
//! the difference between their log-probs is added to each token's advantage.

use std::{path::Path, sync::Arc};

use tina_base::device::DeviceName;
use tina_config::TeacherSection;
use tina_http_client::openai::OpenAiServer;
use tina_model::{
    Adapter, AdapterFolder, Decoder, Device, Distribution, LoadOptions, ModelSource,
    kernels::operations,
};
use tina_trainer::{
    ForwardOutput, TrainError, Trainer, TrainingSequence,
    ranks::{AdapterRole, RankAdapter},
};

use crate::{
    error::{Incompatibility, LearnerError},
    model::LearnerModel,
    objective::count_weighted,
    settings::Settings,
};

/// Log-prob differences are clamped to this many nats. Otherwise a token that the teacher finds
/// nearly impossible would dominate the gradient.
const MAX_DIFFERENCE: f32 = 10.0;

/// The batch size of requests to a teacher server. It is small so that responses arrive quickly.
const TEXTS_PER_REQUEST: usize = 16;

/// The settings of the teacher model for on-policy distillation.
#[derive(Clone, Debug, PartialEq)]
pub struct TeacherSettings {
    pub section: TeacherSection,
    /// The prefix of the policy's prompts that is replaced for the teacher, such as a system
    /// prompt.
    pub policy_prefix: Vec<u32>,
    /// The tokens that replace `policy_prefix` in the teacher's prompts.
    pub teacher_prefix: Vec<u32>,
}

impl TeacherSettings {
    /// Converts a policy prompt to the teacher's prompt.
    fn prompt(&self, prompt: &Arc<[u32]>) -> Arc<[u32]> {
        match prompt.strip_prefix(&*self.policy_prefix) {
            Some(rest) if !self.teacher_prefix.is_empty() => {
                [&self.teacher_prefix, rest].concat().into()
            }
            _ => prompt.clone(),
        }
    }

    /// Converts sequences to the teacher's inputs. Sequences that shared a prompt still share it.
    fn sequences(&self, sequences: &[TrainingSequence]) -> Vec<TrainingSequence> {
        let mut policy_prompt = Arc::default();
        let mut teacher_prompt = Arc::default();
        let mut inputs = Vec::with_capacity(sequences.len());
        for sequence in sequences {
            if !Arc::ptr_eq(&policy_prompt, &sequence.prompt) {
                policy_prompt = sequence.prompt.clone();
                teacher_prompt = self.prompt(&policy_prompt);
            }
            inputs.push(TrainingSequence {
                prompt: teacher_prompt.clone(),
                ..sequence.clone()
            });
        }
        inputs
    }
}

/// The model whose log-probs the policy is trained to match.
#[derive(Debug)]
pub struct Teacher {
    backend: Backend,
    settings: TeacherSettings,
}

/// Where the teacher runs.
#[derive(Debug)]
enum Backend {
    /// The run's base model, which every data-parallel rank has.
    BaseModel {
        adapter: Option<RankAdapter>,
    },
    /// Another model (`teacher.source`), which only rank 0 loads.
    OtherModel {
        decoder: Arc<Decoder>,
        adapter: Option<Adapter>,
    },
    Server(OpenAiServer),
}

impl Teacher {
    /// Returns the teacher's model, if it has loaded one besides the policy's.
    pub(crate) fn own_model(&self) -> Option<&Decoder> {
        match &self.backend {
            Backend::OtherModel { decoder, .. } => Some(decoder),
            Backend::BaseModel { .. } | Backend::Server(_) => None,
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
            None => Self::load_local(settings, model, device)?,
            Some(url) => {
                let name = section.model.as_deref();
                let key = section.key_env.as_deref();
                let server = OpenAiServer::new(url, name, key).map_err(LearnerError::TeacherKey)?;
                Backend::Server(server)
            }
        };
        Ok(Self {
            backend,
            settings: settings.clone(),
        })
    }

    fn load_local(
        settings: &TeacherSettings,
        model: &LearnerModel,
        device: DeviceName,
    ) -> Result<Backend, LearnerError> {
        let section = &settings.section;
        let decoder = match &section.source {
            None => model.decoder.clone(),
            Some(name) => {
                let options = LoadOptions {
                    dtype: model.settings.dtype,
                    ..LoadOptions::for_sampling(Device::open(device)?)
                };
                let source = name.parse().map_err(LearnerError::TeacherSource)?;
                let files = tina_model::open(&source).map_err(LearnerError::TeacherSource)?;
                Arc::new(Decoder::load_verified(&files, &options)?)
            }
        };

        let longest = model.settings.max_sequence_tokens + settings.teacher_prefix.len();
        let context_length = decoder.config().max_positions;
        if longest > context_length {
            return Err(Incompatibility::TeacherContextLength {
                tokens: longest,
                context_length,
            }
            .into());
        }

        let adapter = match &section.adapter {
            Some(folder) => Some(load_adapter(Path::new(folder), &decoder)?),
            None => None,
        };
        if section.source.is_some() {
            return Ok(Backend::OtherModel { decoder, adapter });
        }
        let adapter = adapter.map(for_ranks).transpose()?;
        Ok(Backend::BaseModel { adapter })
    }

    /// Adds `weight * (log p_teacher - log p_policy)` to the advantage of each token. This happens
    /// after group normalisation, so groups with equal rewards still have a learning signal.
    ///
    /// Also returns the mean of `log p_policy - log p_teacher`, which estimates the KL divergence
    /// from the teacher, and the cost of the forward passes that were needed to compute it.
    pub(crate) fn add_distillation_advantages(
        &self,
        trainer: &Trainer,
        sequences: &mut [TrainingSequence],
    ) -> Result<(f64, ForwardOutput), LearnerError> {
        let inputs = self.settings.sequences(sequences);
        let mut policy_logprobs: Vec<_> = sequences
            .iter()
            .map(|sequence| sequence.logprobs.clone())
            .collect();
        let mut cost = ForwardOutput::default();

        let teacher_logprobs = match &self.backend {
            Backend::BaseModel { adapter } => {
                begin_progress(trainer, sequences);
                cost = trainer.log_probs(adapter.as_ref(), &inputs)?;
                cost.logprobs.clone()
            }
            Backend::OtherModel { decoder, adapter } => {
                begin_progress(trainer, sequences);
                cost = trainer.forward_as(decoder, adapter.as_ref(), &inputs)?;
                cost.logprobs.clone()
            }
            Backend::Server(server) => {
                // Servers only return log-probs at temperature 1 over the whole vocabulary. If
                // sampling used other parameters, the policy's log-probs are recomputed to match.
                let is_full =
                    |sequence: &TrainingSequence| sequence.distribution == Distribution::FULL;
                if !sequences.iter().all(is_full) {
                    cost = forward_full(trainer, sequences)?;
                    policy_logprobs = cost.logprobs.clone();
                }
                server_logprobs(server, trainer, &inputs)?
            }
        };

        let mut sum = 0.0;
        let mut tokens = 0;
        let logprobs = teacher_logprobs.iter().zip(&policy_logprobs);
        for (sequence, (teacher, policy)) in sequences.iter_mut().zip(logprobs) {
            if sequence.has_zero_weight() {
                continue;
            }

            let weight = self.settings.section.weight;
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

fn load_adapter(path: &Path, decoder: &Decoder) -> Result<Adapter, LearnerError> {
    AdapterFolder::open(path)
        .and_then(|folder| folder.load(decoder.config(), decoder.device()))
        .map_err(|error| LearnerError::TeacherAdapter {
            folder: path.to_owned(),
            source: Box::new(error),
        })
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

/// Requests the teacher's log-probs for the trained tokens of each sequence from a server.
fn server_logprobs(
    server: &OpenAiServer,
    trainer: &Trainer,
    sequences: &[TrainingSequence],
) -> Result<Vec<Arc<[f32]>>, LearnerError> {
    begin_progress(trainer, sequences);
    let mut logprobs = vec![Arc::default(); sequences.len()];
    let computed: Vec<usize> = (0..sequences.len())
        .filter(|index| !sequences[*index].has_zero_weight())
        .collect();

    for indices in computed.chunks(TEXTS_PER_REQUEST) {
        if trainer.options.progress.is_cancelled() {
            return Err(TrainError::Cancelled.into());
        }

        let texts: Vec<Vec<u32>> = indices
            .iter()
            .map(|index| &sequences[*index])
            .map(|sequence| [&*sequence.prompt, &*sequence.tokens].concat())
            .collect();
        for (index, scored) in indices.iter().zip(server.score(&texts)?) {
            let sequence = &sequences[*index];
            let completion = scored.logprobs.into_iter().skip(sequence.prompt.len());
            logprobs[*index] = completion
                .take(sequence.tokens.len())
                .enumerate()
                .filter(|(position, _)| sequence.is_trained(*position))
                .filter_map(|(_, logprob)| logprob)
                .collect();
        }

        trainer.options.progress.add(indices.len());
        // A colocated worker is paused meanwhile, and would otherwise be taken for stuck.
        operations::record();
    }
    Ok(logprobs)
}

#[cfg(test)]
mod tests {
    use tina_trainer::Progress;

    use super::*;
    use crate::testing::{batch, config, decoder, log_probs, nonzero_adapter, settings, trainer};

    /// Builds a run whose teacher is the base model with `adapter`. All rewards in the batch are
    /// equal, so the only learning signal comes from the teacher.
    fn run_with_teacher(
        adapter: Option<Adapter>,
        weight: f64,
    ) -> (crate::LearnerRun, crate::batch::Batch) {
        let teacher = TeacherSettings {
            section: TeacherSection {
                weight,
                ..config().teacher
            },
            policy_prefix: Vec::new(),
            teacher_prefix: Vec::new(),
        };
        let mut train = settings();
        train.learner.weight_decay = 0.0;
        train.teacher = Some(teacher.clone());
        let mut run = trainer(train);
        run.model.teacher = Some(Arc::new(Teacher {
            backend: Backend::BaseModel {
                adapter: adapter.map(|adapter| for_ranks(adapter).unwrap()),
            },
            settings: teacher,
        }));
        let mut batch = batch(&decoder(), run.trainer.adapter(), &run.version);
        for sample in batch.groups.iter_mut().flat_map(|group| &mut group.samples) {
            sample.reward = Some(1.0);
        }
        (run, batch)
    }

    #[test]
    fn a_policy_that_is_its_own_teacher_learns_nothing() {
        let (mut run, batch) = run_with_teacher(None, 1.0);
        let before = run.trainer.adapter_file().unwrap();
        let result = run.step(&batch, &Progress::default()).unwrap();
        let metrics = result.metrics.unwrap();
        assert_eq!((metrics.grad_norm, metrics.teacher_kl), (0.0, 0.0));
        assert!(metrics.tokens_trained > 0, "the teacher scored no tokens");
        assert_eq!(run.trainer.adapter_file().unwrap(), before);
    }

    #[test]
    fn the_policy_comes_closer_to_its_teacher() {
        let teacher = nonzero_adapter(trainer(settings()).trainer.adapter());
        let (mut run, mut batch) = run_with_teacher(Some(teacher), 1.0);
        let mut step = || {
            let result = run.step(&batch, &Progress::default()).unwrap();
            // The same samples are trained on again, so they are one version older.
            for sample in batch.groups.iter_mut().flat_map(|group| &mut group.samples) {
                sample.staleness.max += 1;
            }
            result.metrics.unwrap().loss
        };
        let first = step();
        assert!((0..5).all(|_| step() < first), "the loss doesn't fall");
    }

    #[test]
    fn an_advantage_grows_by_the_weighted_difference_of_the_log_probs() {
        let teacher = nonzero_adapter(trainer(settings()).trainer.adapter());
        let (run, batch) = run_with_teacher(Some(teacher.clone()), 0.5);
        let mut sequences: Vec<TrainingSequence> = batch
            .samples()
            .flat_map(|sample| sample.sequences.clone())
            .collect();
        sequences[0].weight = 0.0.into();
        for sequence in &mut sequences {
            sequence.advantage = 0.25.into();
        }
        let given = sequences.clone();
        let own = run.model.teacher.clone().unwrap();
        own.add_distillation_advantages(&run.trainer, &mut sequences)
            .unwrap();
        assert_eq!(sequences[0], given[0], "left out");
        for (sequence, given) in sequences.iter().zip(&given).skip(1) {
            let (prompt, tokens) = (&given.prompt, &given.tokens);
            let adapter = Some(&teacher);
            let expected = log_probs(&decoder(), adapter, prompt, tokens, &given.distribution);
            let expected = expected.iter().zip(given.logprobs.iter());
            let expected: Vec<f32> = expected
                .map(|(teacher, policy)| (0.25 + 0.5 * f64::from(teacher - policy)) as f32)
                .collect();
            assert_eq!(sequence.advantage, expected.into());
        }
    }

    #[test]
    fn the_teacher_reads_its_own_system_message_in_place_of_the_policy_s() {
        let (run, _) = run_with_teacher(None, 1.0);
        let mut settings = run.model.settings.train.teacher.unwrap();
        settings.policy_prefix = vec![1, 2];
        settings.teacher_prefix = vec![1, 7, 8, 9];
        let shared: Arc<[u32]> = vec![1, 2, 3].into();
        let prompts = [shared.clone(), shared, vec![5, 2, 3].into()];
        let given = prompts.map(|prompt| TrainingSequence::new(prompt, vec![4]));
        let read = settings.sequences(&given);
        assert_eq!(*read[0].prompt, [1, 7, 8, 9, 3]);
        assert!(Arc::ptr_eq(&read[0].prompt, &read[1].prompt));
        assert_eq!(*read[2].prompt, [5, 2, 3]);
        assert_eq!(read[0].tokens, given[0].tokens);
    }
}
