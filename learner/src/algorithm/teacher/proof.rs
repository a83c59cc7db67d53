//! Tries the teacher on the first completions that it is to score, before any update depends on it. The
//! files of two models can't show whether they compute the same, or how each ends a reply.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use tina_model::Distribution;
use tina_proto::v1::{EndToken, TeacherProof};
use tina_trainer::{Trainer, TrainingSequence};

use super::{Backend, Teacher, forward_full, server, teacher_inputs};
use crate::error::LearnerError;

/// Each check takes at most this many sequences.
const MAX_SEQUENCES: usize = 8;
/// Log-probs that differ by less than this fraction are those of the same weights.
const MAX_ROUNDING: f32 = 1e-5;
/// The teacher ends replies with a token that has this mean probability where the policy has ended.
const MIN_END_PROBABILITY: f64 = 0.1;
/// A model doesn't use an end token that is less likely than this fraction of its usual one.
const UNUSED_END_RATIO: f64 = 1e-3;

/// Why a teacher can't teach the policy.
#[derive(Debug, thiserror::Error)]
pub enum UnfitTeacher {
    #[error(
        "the teacher equals the student: both give the same log-probs to this step's completions, so there \
         is nothing to distil. {0}"
    )]
    SameAsStudent(&'static str),
    #[error(
        "the teacher ends its replies with {teacher}, but the student ends them with {student} and can't write \
         the teacher's token, so it would learn never to stop. Set sampling.end_token to {student}, which then \
         counts as the teacher's"
    )]
    EndToken { teacher: String, student: String },
    #[error(
        "teacher.adapter was trained on other base weights than those of model.source; set teacher.source to \
         the model of its run"
    )]
    AdapterBase,
    #[error(
        "teacher.url: the server can't score this run's longest sequence, of {tokens} tokens: {source}. Give \
         it a context of {} tokens, or lower sampling.max_tokens. If vLLM ran out of memory, lower its \
         `--gpu-memory-utilization`",
        .tokens + server::SPARE_TOKENS
    )]
    LongestSequence {
        tokens: usize,
        source: Box<tina_http_client::openai::ServerError>,
    },
}

impl Teacher {
    /// Fails if training towards this teacher would do nothing, or would keep the policy from stopping.
    /// `sequences` are those of `step`.
    pub(crate) fn prove(
        &self,
        trainer: &Trainer,
        proof: &TeacherProof,
        step: u64,
        sequences: &[TrainingSequence],
    ) -> Result<(), LearnerError> {
        if step != proof.step && !self.is_end_unchecked.load(Relaxed) {
            return Ok(());
        }

        let mut sampled = Vec::new();
        for sequence in sequences.iter().filter(|one| one.target_count() > 0) {
            sampled.push(TrainingSequence {
                is_target: sequence.is_target.clone(),
                teacher_prompt: sequence.teacher_prompt.clone(),
                distribution: Distribution::FULL,
                ..TrainingSequence::new(sequence.prompt.clone(), sequence.tokens.clone())
            });
        }
        if step == proof.step && !sampled.is_empty() {
            self.check_differs(trainer, &spread(&sampled))?;
            self.check_longest(&sampled, proof.longest_sequence as usize)?;
        }
        self.check_end_token(trainer, &proof.end_tokens, &sampled)
    }

    /// Has a server score `longest` tokens, and as many more as these sequences' hints add.
    fn check_longest(
        &self,
        sequences: &[TrainingSequence],
        longest: usize,
    ) -> Result<(), UnfitTeacher> {
        let Backend::Server(client) = &self.backend else {
            return Ok(());
        };
        let inputs = teacher_inputs(sequences);
        let pairs = inputs.iter().zip(sequences);
        let added = pairs.map(|(input, own)| input.prompt.len().saturating_sub(own.prompt.len()));
        server::check_longest(client, &inputs[0], longest + added.max().unwrap_or(0))
    }

    fn check_differs(
        &self,
        trainer: &Trainer,
        sequences: &[TrainingSequence],
    ) -> Result<(), LearnerError> {
        let student = forward_full(trainer, sequences)?.logprobs.concat();
        let teacher = self.sampled_logprobs(trainer, sequences)?.logprobs.concat();
        if !are_same(&student, &teacher) {
            return Ok(());
        }

        let section = &self.settings.section;
        let remedy = if section.url.is_some() {
            "Set teacher.model to the name of a stronger model or an adapter on that server"
        } else if section.system_prompt.is_some() {
            "Write something into teacher.system_prompt that the student isn't told"
        } else {
            "Name a stronger model in teacher.source, or a trained adapter in teacher.adapter. To keep \
             the policy near its start, use algorithm.kl_beta instead"
        };
        Err(UnfitTeacher::SameAsStudent(remedy).into())
    }

    /// Compares the probabilities of each end token at the places where the policy has ended a reply.
    fn check_end_token(
        &self,
        trainer: &Trainer,
        ends: &[EndToken],
        sequences: &[TrainingSequence],
    ) -> Result<(), LearnerError> {
        let mut ended = sequences.to_vec();
        ended.retain(|one| ends.iter().any(|end| one.tokens.last() == Some(&end.id)));
        // A constraint may have forced the end.
        ended.retain(|one| one.is_trained(one.tokens.len() - 1));
        // If all were truncated, a later step has to show it.
        self.is_end_unchecked.store(ended.is_empty(), Relaxed);
        if ends.len() < 2 || ended.is_empty() {
            return Ok(());
        }

        let ended = spread(&ended);
        let mut measured = Vec::with_capacity(ends.len());
        for token in ends {
            let with_token = Vec::from_iter(ended.iter().map(|one| ending_with(one, token.id)));
            measured.push(EndProbability {
                token,
                student: last_probability(&forward_full(trainer, &with_token)?.logprobs),
                teacher: last_probability(&self.sampled_logprobs(trainer, &with_token)?.logprobs),
            });
        }
        match end_mismatch(&measured) {
            Some(mismatch) => Err(mismatch.into()),
            None => Ok(()),
        }
    }
}

/// Takes sequences from all parts of the batch, so that they have different prompts.
fn spread(sequences: &[TrainingSequence]) -> Vec<TrainingSequence> {
    let stride = sequences.len().div_ceil(MAX_SEQUENCES).max(1);
    sequences.iter().step_by(stride).cloned().collect()
}

/// Two different models can agree on log-probs that are all alike, such as those of certain tokens.
fn are_same(student: &[f32], teacher: &[f32]) -> bool {
    let varies = student
        .array_windows()
        .any(|[before, after]| before != after);
    let mut pairs = student.iter().zip(teacher);
    varies && pairs.all(|(own, other)| (own - other).abs() <= MAX_ROUNDING * own.abs())
}

pub(super) fn ending_with(sequence: &TrainingSequence, token: u32) -> TrainingSequence {
    let before = &sequence.tokens[..sequence.tokens.len() - 1];
    TrainingSequence {
        tokens: [before, &[token]].concat().into(),
        ..sequence.clone()
    }
}

/// Returns the mean probability of the sequences' last tokens.
pub(super) fn last_probability(logprobs: &[Arc<[f32]>]) -> f64 {
    let last = logprobs.iter().filter_map(|own| own.last());
    last.map(|logprob| f64::from(*logprob).exp()).sum::<f64>() / logprobs.len() as f64
}

struct EndProbability<'a> {
    token: &'a EndToken,
    student: f64,
    teacher: f64,
}

/// The teacher then penalises every ending of the student, which never samples the one that it would reward.
fn end_mismatch(ends: &[EndProbability<'_>]) -> Option<UnfitTeacher> {
    let students = ends.iter().max_by(|a, b| a.student.total_cmp(&b.student))?;
    let teachers = ends.iter().max_by(|a, b| a.teacher.total_cmp(&b.teacher))?;
    let is_mismatch = teachers.teacher >= MIN_END_PROBABILITY
        && students.teacher < UNUSED_END_RATIO * teachers.teacher
        && teachers.student < UNUSED_END_RATIO * students.student;
    is_mismatch.then(|| UnfitTeacher::EndToken {
        teacher: teachers.token.text.clone(),
        student: students.token.text.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_varied_log_probs_that_all_agree_are_the_same_model_s() {
        assert!(are_same(&[-1.0, -2.0], &[-1.0, -2.000_001]));
        assert!(!are_same(&[-1.0, -2.0], &[-1.0, -2.001]));
        assert!(!are_same(&[-1e-7, -2e-7], &[-1e-7, -1e-7]));
        assert!(!are_same(&[0.0, 0.0], &[0.0, 0.0]));
        assert!(!are_same(&[-1.0, -2.0], &[-1.0, f32::NAN]));
    }

    #[test]
    fn end_tokens_fit_if_either_model_uses_the_other_s() {
        let token = EndToken::default();
        let fits = |student: [f64; 2], teacher: [f64; 2]| {
            let ends = [0, 1].map(|at| EndProbability {
                token: &token,
                student: student[at],
                teacher: teacher[at],
            });
            end_mismatch(&ends).is_none()
        };
        assert!(!fits([0.6, 1e-9], [1e-7, 0.8]));
        assert!(fits([0.6, 1e-9], [0.8, 1e-7]));
        assert!(fits([0.6, 0.01], [1e-7, 0.8]));
        assert!(fits([0.6, 1e-9], [0.05, 0.8]));
        // This teacher would go on, as one that reasons for longer does.
        assert!(fits([0.6, 1e-9], [1e-9, 1e-4]));
    }
}
