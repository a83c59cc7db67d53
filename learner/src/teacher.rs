//! `[teacher]`: on-policy distillation. The teacher reads what the policy has sampled, and each token's
//! advantage gets the difference of their log-probs.

use std::{path::Path, sync::Arc};

use tina_config::TeacherSection;
use tina_hub::OpenAiServer;
use tina_model::{Adapter, AdapterFolder, Decoder, Distribution, LoadOptions, parse_device};
use tina_trainer::{Output, TrainError, Trainer, TrainingSequence};

use crate::{error::LearnerError, model::Model};

/// The largest difference of two log-probs that counts, in nats. A token that the teacher never says
/// would otherwise drown all others.
const MAX_DIFFERENCE: f32 = 10.0;

/// A server gets several texts at a time, but soon has an answer.
const TEXTS_PER_REQUEST: usize = 16;

/// The teacher of a run, from its specification.
#[derive(Clone, Debug, PartialEq)]
pub struct TeacherSettings {
    pub section: TeacherSection,
    /// How prompts begin for the policy, if they begin otherwise for the teacher.
    pub policy_beginning: Vec<u32>,
    /// What stands there for the teacher.
    pub teacher_beginning: Vec<u32>,
}

impl TeacherSettings {
    /// The prompt as the teacher reads it.
    fn prompt(&self, prompt: &Arc<[u32]>) -> Arc<[u32]> {
        match prompt.strip_prefix(&*self.policy_beginning) {
            Some(rest) if !self.teacher_beginning.is_empty() => {
                [&self.teacher_beginning, rest].concat().into()
            }
            _ => prompt.clone(),
        }
    }

    /// The sequences as the teacher reads them. Those that share their prompt go on sharing it.
    fn sequences(&self, sequences: &[TrainingSequence]) -> Vec<TrainingSequence> {
        let (mut own, mut prompt) = (Arc::default(), Arc::default());
        let read = |sequence: &TrainingSequence| {
            if !Arc::ptr_eq(&own, &sequence.prompt) {
                own = sequence.prompt.clone();
                prompt = self.prompt(&own);
            }
            TrainingSequence {
                prompt: prompt.clone(),
                ..sequence.clone()
            }
        };
        sequences.iter().map(read).collect()
    }
}

/// A model whose log-probs the policy learns to match.
#[derive(Debug)]
pub struct Teacher {
    backend: Backend,
    settings: TeacherSettings,
}

/// Where the teacher computes.
#[derive(Debug)]
enum Backend {
    Learner {
        decoder: Arc<Decoder>,
        adapter: Option<Adapter>,
    },
    Server(OpenAiServer),
}

impl Teacher {
    /// Prepares the teacher. One without a server is loaded on the device of the run's model. If it is that model,
    /// they share its weights.
    pub(crate) fn load(
        settings: &TeacherSettings,
        model: &Model,
        device: &str,
    ) -> Result<Self, LearnerError> {
        let section = &settings.section;
        let backend = match &section.url {
            None => Self::load_here(settings, model, device)?,
            Some(url) => {
                let (name, key) = (section.model.as_deref(), section.key_env.as_deref());
                let server = OpenAiServer::new(url, name, key)
                    .map_err(|error| LearnerError::Other(format!("teacher.key_env: {error}")))?;
                Backend::Server(server)
            }
        };
        Ok(Self {
            backend,
            settings: settings.clone(),
        })
    }

    fn load_here(
        settings: &TeacherSettings,
        model: &Model,
        device: &str,
    ) -> Result<Backend, LearnerError> {
        let section = &settings.section;
        let decoder = match &section.source {
            None => model.decoder.clone(),
            Some(source) => {
                let options = LoadOptions {
                    dtype: model.settings.dtype,
                    ..LoadOptions::for_sampling(parse_device(device)?)
                };
                let source = source.parse().map_err(LearnerError::TeacherSource)?;
                let files = tina_model::open(&source).map_err(LearnerError::TeacherSource)?;
                let config = &files.text.config;
                Arc::new(Decoder::load(config, &*files.weights, &options)?)
            }
        };
        let adapter = section.adapter.as_ref().map(|folder| {
            let folder = Path::new(folder);
            AdapterFolder::open(folder)
                .and_then(|folder| folder.load(decoder.config(), decoder.device()))
                .map_err(|source| {
                    LearnerError::Other(format!("teacher.adapter, {}: {source}", folder.display()))
                })
        });
        let longest = model.settings.max_sequence_tokens + settings.teacher_beginning.len();
        let most = decoder.config().max_positions;
        if longest > most {
            return Err(LearnerError::Misfit(format!(
                "sequences of {longest} tokens, and the teacher reaches {most}; lower sampling.max_tokens, or shorten \
                 teacher.system_prompt"
            )));
        }
        let adapter = adapter.transpose()?;
        Ok(Backend::Learner { decoder, adapter })
    }

    /// Adds `weight * (log p_teacher - log p_policy)` to the advantage of each token. It comes after
    /// the statistics of the groups, so completions with equal rewards teach, too.
    ///
    /// Also returns the mean of `log p_policy - log p_teacher`, which estimates the KL divergence from
    /// the teacher, and the cost of the passes for it.
    pub(crate) fn advise(
        &self,
        trainer: &Trainer,
        sequences: &mut [TrainingSequence],
    ) -> Result<(f64, Output), LearnerError> {
        let read = self.settings.sequences(sequences);
        let mut policy: Vec<_> = sequences.iter().map(|one| one.logprobs.clone()).collect();
        let mut cost = Output::default();
        let teacher = match &self.backend {
            Backend::Learner { decoder, adapter } => {
                begin(trainer, sequences);
                cost = trainer.forward_as(decoder, adapter.as_ref(), &read)?;
                cost.logprobs.clone()
            }
            Backend::Server(server) => {
                // Servers only have log-probs at temperature 1 and over the whole vocabulary. If the tokens were sampled
                // otherwise, those of the policy are computed anew in the same way.
                let is_full = |one: &TrainingSequence| one.distribution == Distribution::FULL;
                if !sequences.iter().all(is_full) {
                    cost = forward_full(trainer, sequences)?;
                    policy = cost.logprobs.clone();
                }
                ask(server, trainer, &read)?
            }
        };
        let (mut sum, mut tokens) = (0.0, 0);
        let logprobs = teacher.iter().zip(&policy);
        for (sequence, (teacher, policy)) in sequences.iter_mut().zip(logprobs) {
            if sequence.is_left_out() {
                continue;
            }
            let own = sequence.advantage.same().unwrap_or_default();
            let differences = teacher.iter().zip(policy.iter());
            let advantages = differences.map(|(teacher, policy)| {
                let difference = (teacher - policy).clamp(-MAX_DIFFERENCE, MAX_DIFFERENCE);
                sum -= f64::from(difference);
                tokens += 1;
                (own + self.settings.section.weight * f64::from(difference)) as f32
            });
            sequence.advantage = advantages.collect::<Vec<_>>().into();
        }
        Ok((sum / f64::from(tokens.max(1)), cost))
    }
}

/// Shows a pass over these sequences as progress.
fn begin(trainer: &Trainer, sequences: &[TrainingSequence]) {
    let computed = sequences.iter().filter(|one| !one.is_left_out());
    trainer.options.progress.begin(computed.count());
}

/// Computes the policy's log-probs at temperature 1 and over the whole vocabulary.
fn forward_full(trainer: &Trainer, sequences: &[TrainingSequence]) -> Result<Output, TrainError> {
    begin(trainer, sequences);
    let mut full = sequences.to_vec();
    for sequence in &mut full {
        sequence.distribution = Distribution::FULL;
    }
    trainer.forward_as(trainer.decoder(), Some(trainer.adapter()), &full)
}

/// Asks a server for its log-probs of the learnt tokens of each sequence.
fn ask(
    server: &OpenAiServer,
    trainer: &Trainer,
    read: &[TrainingSequence],
) -> Result<Vec<Arc<[f32]>>, LearnerError> {
    begin(trainer, read);
    let mut teacher = vec![Arc::default(); read.len()];
    let computed: Vec<usize> = (0..read.len())
        .filter(|at| !read[*at].is_left_out())
        .collect();
    for places in computed.chunks(TEXTS_PER_REQUEST) {
        if trainer.options.progress.is_cancelled() {
            return Err(TrainError::Cancelled.into());
        }
        let texts = places.iter().map(|at| &read[*at]);
        let texts: Vec<Vec<u32>> = texts
            .map(|one| [&*one.prompt, &*one.tokens].concat())
            .collect();
        for (at, scored) in places.iter().zip(server.score(&texts)?) {
            let one = &read[*at];
            let all = scored.logprobs.into_iter().skip(one.prompt.len());
            let learnt = all.take(one.tokens.len()).enumerate();
            teacher[*at] = learnt
                .filter_map(|(token, logprob)| logprob.filter(|_| one.is_learnt(token)))
                .collect();
        }
        trainer.options.progress.add(places.len());
    }
    Ok(teacher)
}

#[cfg(test)]
mod tests {
    use tina_trainer::Progress;

    use super::*;
    use crate::testing::{batch, config, decoder, lively, log_probs, settings, trainer};

    /// A run whose teacher is the run's own model with this adapter. All rewards of its batches are
    /// equal, so only the teacher teaches.
    fn taught(adapter: Option<Adapter>, weight: f64) -> (crate::LearnerRun, crate::batch::Batch) {
        let teacher = TeacherSettings {
            section: TeacherSection {
                weight,
                ..config().teacher
            },
            policy_beginning: Vec::new(),
            teacher_beginning: Vec::new(),
        };
        let mut train = settings();
        train.learner.weight_decay = 0.0;
        train.teacher = Some(teacher.clone());
        let mut run = trainer(train);
        run.model.teacher = Some(Arc::new(Teacher {
            backend: Backend::Learner {
                decoder: run.model.decoder.clone(),
                adapter,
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
        let (mut run, batch) = taught(None, 1.0);
        let before = run.trainer.adapter_file().unwrap();
        let result = run.step(&batch, &Progress::default()).unwrap();
        let metrics = result.metrics.unwrap();
        assert_eq!((metrics.grad_norm, metrics.teacher_kl), (0.0, 0.0));
        assert!(metrics.tokens_trained > 0, "the teacher read nothing");
        assert_eq!(run.trainer.adapter_file().unwrap(), before);
    }

    #[test]
    fn the_policy_comes_closer_to_its_teacher() {
        let teacher = lively(trainer(settings()).trainer.adapter());
        let (mut run, batch) = taught(Some(teacher), 1.0);
        let mut step = || {
            let result = run.step(&batch, &Progress::default()).unwrap();
            result.metrics.unwrap().loss
        };
        let first = step();
        assert!((0..5).all(|_| step() < first), "the loss doesn't fall");
    }

    #[test]
    fn an_advantage_grows_by_the_weighted_difference_of_the_log_probs() {
        let teacher = lively(trainer(settings()).trainer.adapter());
        let (run, batch) = taught(Some(teacher.clone()), 0.5);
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
        own.advise(&run.trainer, &mut sequences).unwrap();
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
        let (run, _) = taught(None, 1.0);
        let mut settings = run.model.settings.train.teacher.unwrap();
        settings.policy_beginning = vec![1, 2];
        settings.teacher_beginning = vec![1, 7, 8, 9];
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
