//! Validates incoming messages against the run's config before any of their content is stored.

use tina_base::{
    GroupId, Purpose, RoundId,
    build::{OtherBuild, check_build},
};
use tina_metrics::{InvalidMetric, wire};
use tina_net::gpu_link;
use tina_proto::v1;
use tina_results::{Completion, InvalidCompletion, LOGPROB_SLACK};

const MAX_SLOTS: u32 = 1 << 16;
const MAX_NAME: usize = 256;

/// Why a message from a worker or the learner is invalid.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    #[error("a second Hello")]
    SecondHello,
    #[error("the worker or learner needs a name of 1 to {MAX_NAME} printable bytes")]
    InvalidName,
    #[error(transparent)]
    OtherBuild(#[from] OtherBuild),
    #[error("the message has no valid policy version")]
    NoPolicyVersion,
    #[error("announced an adapter that it did not publish")]
    UnpublishedAdapter,
    #[error("the worker reported {0} failed samples for one group, which exceeds the group size")]
    TooManyFailures(usize),
    #[error("the worker offers {0} slots (concurrent sequences), but the maximum is {MAX_SLOTS}")]
    TooManySlots(u32),
    #[error("the NCCL id has an invalid length of {0} bytes")]
    NcclIdLength(usize),
    #[error("the step result has log-probs for completions that are not in the step")]
    ForeignLogprobs,
    #[error("weight sync check: a log-prob of the probe is {0}")]
    ProbeLogprob(f32),
    #[error(
        "received {count} log-probs for the probe sequence that verifies weight sync, but expected at most {max}"
    )]
    ProbeLength { count: usize, max: u32 },
    #[error("a {what} of {bytes} bytes is too long")]
    TextTooLong { what: &'static str, bytes: usize },
    #[error("the reported {what} is {value}, but must be finite and not negative")]
    InvalidAmount { what: &'static str, value: f64 },
    #[error(transparent)]
    Metric(#[from] InvalidMetric),
}

/// Why a completion is invalid. The message completes the sentence "it sent a completion ...".
#[derive(Debug, thiserror::Error)]
pub(super) enum CompletionError {
    #[error("for a sample that the run doesn't have")]
    UnknownSample,
    #[error("of {count} tokens, but the length must be 1 to {max}")]
    Length { count: usize, max: u32 },
    #[error("with token {token}, the vocabulary has {vocab_size}")]
    UnknownToken { token: u32, vocab_size: u32 },
    /// The completion's fields contradict each other, whatever the config.
    #[error(transparent)]
    Malformed(#[from] InvalidCompletion),
}

#[derive(Clone, Debug)]
pub struct Limits {
    /// The size of the vocabulary. Every token id must be smaller.
    pub vocab_size: u32,
    /// The maximum length of a training completion, in tokens.
    pub train_tokens: u32,
    /// The maximum length of an evaluation completion, in tokens.
    pub eval_tokens: u32,
    pub groups: u32,
    pub samples: u32,
    pub eval_problems: u32,
    pub eval_samples: u32,
    /// The maximum number of sampled tokens in one training sample, which is a completion or all
    /// turns of an episode.
    pub sample_tokens: u32,
    pub probe_logprobs: u32,
}

impl Limits {
    /// The maximum size of a message from the learner, in bytes. Such messages carry metrics and
    /// the log-probs that verify weight sync.
    pub const LEARNER_MESSAGE_BYTES: usize = 4 << 20;
    /// The maximum size of an adapter chunk in bytes.
    pub const ADAPTER_MESSAGE_BYTES: usize = 1 << 20;

    /// Returns the maximum size of a message from a worker, in bytes. The size allows for the
    /// longest completion, at up to 5 bytes per token and 4 per log-prob, and for the log-probs
    /// that verify weight sync.
    pub fn worker_message_bytes(&self) -> usize {
        (256 << 10) + 16 * self.train_tokens.max(self.eval_tokens) as usize
    }

    /// Validates a completion against the run's limits. The resulting [`Completion`] is not
    /// validated again.
    pub(super) fn check_completion(
        &self,
        completion: v1::Completion,
    ) -> Result<Completion, CompletionError> {
        let group = GroupId::from_wire(completion.group_id);
        let (groups, samples, longest) = match group.round().purpose() {
            Purpose::Train => (self.groups, self.samples, self.train_tokens),
            Purpose::Eval => (self.eval_problems, self.eval_samples, self.eval_tokens),
        };
        let tokens = &completion.tokens;
        if group.number() >= groups || completion.sample_index >= samples {
            return Err(CompletionError::UnknownSample);
        }
        if tokens.is_empty() || tokens.len() > longest as usize {
            return Err(CompletionError::Length {
                count: tokens.len(),
                max: longest,
            });
        }
        if let Some(token) = tokens.iter().find(|token| **token >= self.vocab_size) {
            return Err(CompletionError::UnknownToken {
                token: *token,
                vocab_size: self.vocab_size,
            });
        }

        // Only the coordinator assembles episodes. A worker samples individual calls.
        Completion::new(v1::Completion {
            episode: None,
            ..completion
        })
        .map_err(CompletionError::Malformed)
    }

    pub(super) fn check_failed(&self, failed: &v1::SampleFailed) -> Result<(), MessageError> {
        let count = failed.sample_indices.len();
        let most = self.samples.max(self.eval_samples).max(1);
        if count > most as usize {
            return Err(MessageError::TooManyFailures(count));
        }
        Ok(())
    }

    pub(super) fn check_ready(ready: &v1::WorkerReady) -> Result<(), MessageError> {
        check_slots(ready.slots)?;
        let link = ready.gpu_link.len();
        if !matches!(link, 0 | gpu_link::UNIQUE_ID_BYTES) {
            return Err(MessageError::NcclIdLength(link));
        }
        check_text("model digest", &ready.model_digest)?;
        check_device(ready.device.as_ref())
    }

    /// Validates a worker's report that it has loaded an adapter. Non-finite log-probs are accepted
    /// here, so that the scheduler can reject the worker and show the reason in the worker's
    /// status.
    pub(super) fn check_loaded(&self, loaded: &v1::AdapterLoaded) -> Result<(), MessageError> {
        self.check_probe_length(&loaded.probe_logprobs)?;
        check_amounts(&[("seconds", loaded.seconds), ("pause", loaded.pause_seconds)])
    }

    pub(super) fn check_heartbeat(beat: &v1::WorkerHeartbeat) -> Result<(), MessageError> {
        check_slots(beat.slots)?;
        check_slots(u32::try_from(beat.running.len()).unwrap_or(u32::MAX))?;
        let cost = beat.pass_cost.unwrap_or_default();
        check_amounts(&[
            ("throughput", beat.tokens_per_second),
            ("fixed time of a pass", cost.fixed_seconds),
            ("time per row", cost.row_seconds),
        ])
    }

    pub(super) fn check_learner_ready(&self, ready: &v1::LearnerReady) -> Result<(), MessageError> {
        check_text("model digest", &ready.model_digest)?;
        check_device(ready.device.as_ref())?;
        self.check_probe(&ready.probe_logprobs)?;
        // Don't check the log-probs in a step result from before a restart, because they may have
        // been computed on a different test sequence.
        let missed = ready.last_result.as_ref();
        missed.map_or(Ok(()), |result| self.check_step(result))
    }

    pub(super) fn check_result(&self, result: &v1::StepResult) -> Result<(), MessageError> {
        self.check_probe(&result.probe_logprobs)?;
        self.check_step(result)
    }

    /// Validates a step result, except for the log-probs that verify weight sync.
    fn check_step(&self, result: &v1::StepResult) -> Result<(), MessageError> {
        let step = result.version.as_ref().map_or(0, |version| version.step);
        let fine = |one: &v1::LogprobsApart| {
            GroupId::from_wire(one.group_id).round() == RoundId::train(step)
                && one.thousandths.len() / 2 <= self.sample_tokens as usize
        };
        if !result.apart.iter().all(fine) {
            return Err(MessageError::ForeignLogprobs);
        }
        if let Some(arithmetic) = &result.arithmetic {
            check_text("build", &arithmetic.build)?;
            check_text("numerics", &arithmetic.numerics)?;
        }
        Ok(wire::check_learner_metrics(result)?)
    }

    fn check_probe(&self, logprobs: &[f32]) -> Result<(), MessageError> {
        self.check_probe_length(logprobs)?;
        let wrong = |p: &&f32| !p.is_finite() || **p > LOGPROB_SLACK;
        let found = logprobs.iter().find(wrong);
        found.map_or(Ok(()), |p| Err(MessageError::ProbeLogprob(*p)))
    }

    fn check_probe_length(&self, logprobs: &[f32]) -> Result<(), MessageError> {
        let count = logprobs.len();
        let max = self.probe_logprobs;
        if count > max as usize {
            return Err(MessageError::ProbeLength { count, max });
        }
        Ok(())
    }
}

fn check_slots(slots: u32) -> Result<(), MessageError> {
    if slots > MAX_SLOTS {
        return Err(MessageError::TooManySlots(slots));
    }
    Ok(())
}

/// Validates the Hello message of a worker or learner.
pub(super) fn check_hello(
    name: &str,
    version: &str,
    device: Option<&v1::DeviceInfo>,
) -> Result<(), MessageError> {
    if !is_valid_name(name) {
        return Err(MessageError::InvalidName);
    }
    check_build(version)?;
    check_device(device)
}

pub(super) fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME).contains(&name.len()) && !name.chars().any(char::is_control)
}

fn check_text(what: &'static str, text: &str) -> Result<(), MessageError> {
    let bytes = text.len();
    if bytes > MAX_NAME {
        return Err(MessageError::TextTooLong { what, bytes });
    }
    Ok(())
}

fn check_device(device: Option<&v1::DeviceInfo>) -> Result<(), MessageError> {
    let Some(device) = device else { return Ok(()) };
    check_text("device", &device.device)?;
    check_text("device's name", &device.name)?;
    check_text("numerics description", &device.numerics)
}

/// Checks that counts and durations are finite and not negative.
fn check_amounts(amounts: &[(&'static str, f64)]) -> Result<(), MessageError> {
    for &(what, value) in amounts {
        if !value.is_finite() || value < 0.0 {
            return Err(MessageError::InvalidAmount { what, value });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tina_base::build::build_id;
    use tina_proto::v1::worker_message;
    use tina_scheduler::Event;

    use super::*;

    fn limits() -> Limits {
        Limits {
            vocab_size: 10,
            train_tokens: 4,
            eval_tokens: 8,
            groups: 2,
            samples: 3,
            eval_problems: 5,
            eval_samples: 1,
            sample_tokens: 4,
            probe_logprobs: 3,
        }
    }

    fn span(start: u32, step: u64) -> v1::VersionSpan {
        let version = Some(v1::PolicyVersion::new(step, [step as u8; 32]));
        v1::VersionSpan { start, version }
    }

    fn completion() -> v1::Completion {
        v1::Completion {
            group_id: RoundId::train(1).group(1).to_wire(),
            sample_index: 2,
            tokens: vec![1, 9],
            logprobs: vec![-0.5, 0.0],
            finish_reason: v1::FinishReason::Stop.into(),
            versions: vec![span(0, 1)],
            decode_seconds: 0.1,
            ..Default::default()
        }
    }

    #[test]
    fn a_completion_beyond_the_config_is_refused_with_what_is_wrong() {
        assert!(limits().check_completion(completion()).is_ok());
        type Spoil = fn(&mut v1::Completion);
        let cases: [(Spoil, &str); 17] = [
            (|c| c.tokens[0] = 10, "vocabulary"),
            (|c| c.tokens.clear(), "of 0 tokens"),
            (
                |c| (c.tokens, c.logprobs) = (vec![1; 5], vec![0.0; 5]),
                "of 5 tokens",
            ),
            (|c| c.logprobs.truncate(1), "1 log-probs"),
            (|c| c.logprobs[0] = f32::NAN, "NaN"),
            (|c| c.logprobs[0] = 0.5, "log-prob of 0.5"),
            (
                |c| c.group_id = RoundId::train(1).group(2).to_wire(),
                "doesn't have",
            ),
            (|c| c.sample_index = 3, "doesn't have"),
            (|c| c.finish_reason = 0, "why it ended"),
            (|c| c.versions.clear(), "policy version"),
            (|c| c.versions[0].start = 1, "policy version"),
            (|c| c.versions[0].version = None, "policy version"),
            (
                |c| c.versions = vec![span(0, 1), span(2, 2)],
                "policy version",
            ),
            (
                |c| c.versions = vec![span(0, 1), span(0, 2)],
                "policy version",
            ),
            (
                |c| c.versions = vec![span(0, 2), span(1, 1)],
                "go back from policy version 2 to 1",
            ),
            (|c| c.versions = vec![span(0, 2), span(1, 2)], "go back"),
            (
                |c| {
                    c.versions[0].version = Some(v1::PolicyVersion {
                        step: 1,
                        digest: vec![0; 31],
                    })
                },
                "policy version",
            ),
        ];
        for (spoil, message) in cases {
            let mut spoilt = completion();
            spoil(&mut spoilt);
            let error = limits().check_completion(spoilt).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
        let mut eval = completion();
        eval.group_id = RoundId::eval(0).group(4).to_wire();
        assert!(limits().check_completion(eval.clone()).is_err());
        eval.sample_index = 0;
        assert!(limits().check_completion(eval).is_ok());
    }

    #[test]
    fn an_invalid_completion_counts_as_a_failure_at_its_sample() {
        let mut invalid = completion();
        invalid.tokens[0] = 10;
        let message = worker_message::Message::Completion(invalid.clone());
        let event = limits().worker_event(7, message);
        let Ok(Event::SampleFailed(7, failed)) = event else {
            panic!("{event:?}");
        };
        assert_eq!(failed.group_id, invalid.group_id);
        assert_eq!(failed.sample_indices, [invalid.sample_index]);
        let error = "it sent a completion with token 10, the vocabulary has 10";
        assert_eq!(failed.error, error);
    }

    #[test]
    fn a_completion_with_increasing_policy_versions_is_accepted() {
        let mut newer = completion();
        newer.versions = vec![span(0, 1), span(1, 3)];
        let newer = limits().check_completion(newer).unwrap();
        let steps = newer.versions().iter().map(|version| version.step);
        assert_eq!(steps.collect::<Vec<_>>(), [1, 3]);
    }

    #[test]
    fn a_gpu_link_id_must_be_empty_or_have_the_exact_length() {
        let ready = |bytes| v1::WorkerReady {
            gpu_link: vec![0; bytes],
            ..Default::default()
        };
        let taken =
            [0, 5, gpu_link::UNIQUE_ID_BYTES].map(|b| Limits::check_ready(&ready(b)).is_ok());
        assert_eq!(taken, [true, false, true]);
    }

    #[test]
    fn non_finite_learner_metrics_are_rejected_by_name() {
        let result = || v1::StepResult {
            probe_logprobs: vec![-0.5; 3],
            metrics: Some(v1::StepMetrics {
                loss: Some(-0.1),
                kl: Some(-1e-9),
                ..Default::default()
            }),
            ..Default::default()
        };
        limits().check_result(&result()).unwrap();
        type Spoil = fn(&mut v1::StepResult);
        fn metrics(result: &mut v1::StepResult) -> &mut v1::StepMetrics {
            result.metrics.as_mut().unwrap()
        }
        let cases: [(Spoil, &str); 7] = [
            (|r| r.probe_logprobs[1] = f32::NAN, "probe is NaN"),
            (|r| r.probe_logprobs[1] = f32::NEG_INFINITY, "probe is -inf"),
            (|r| r.probe_logprobs.push(0.0), "4 log-probs"),
            (|r| metrics(r).loss = Some(f64::NAN), "loss is NaN"),
            (
                |r| metrics(r).grad_norm = Some(f64::INFINITY),
                "learner.grad_norm is inf",
            ),
            (
                |r| metrics(r).seconds_total = Some(-1.0),
                "learner.seconds_total is -1",
            ),
            (
                |r| metrics(r).teacher_kl = Some(f64::NAN),
                "learner.teacher_kl is NaN",
            ),
        ];
        for (spoil, words) in cases {
            let mut spoilt = result();
            spoil(&mut spoilt);
            let error = limits().check_result(&spoilt).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
        let ready = v1::LearnerReady {
            probe_logprobs: vec![f32::NAN],
            ..Default::default()
        };
        assert!(limits().check_learner_ready(&ready).is_err());
    }

    #[test]
    fn oversized_or_invalid_self_reports_of_a_role_are_rejected() {
        let device = |name: String| {
            Some(v1::DeviceInfo {
                name,
                ..Default::default()
            })
        };
        let check = |name: String| check_hello("w", &build_id(), device(name).as_ref());
        check("a GPU".into()).unwrap();
        let error = check("x".repeat(300)).unwrap_err().to_string();
        assert!(error.contains("device's name of 300 bytes"), "{error}");
        let beat = v1::WorkerHeartbeat {
            tokens_per_second: f64::NAN,
            ..Default::default()
        };
        let error = Limits::check_heartbeat(&beat).unwrap_err().to_string();
        assert!(error.contains("throughput is NaN"), "{error}");
        let loaded = v1::AdapterLoaded {
            probe_logprobs: vec![0.0; 4],
            ..Default::default()
        };
        assert!(limits().check_loaded(&loaded).is_err());
    }
}
