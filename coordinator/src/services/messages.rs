//! Validates messages from the workers and the learner, and converts them to scheduler events.
//!
//! An invalid message closes its stream, except that an invalid completion only counts as a failed
//! sample.

use tina_base::Version;
use tina_proto::v1::{self, learner_message, worker_message};
use tina_scheduler::{Event, StreamId};

use super::{Limits, MessageError};

/// The maximum length of an error message in bytes.
const MAX_TEXT: usize = 2048;

impl Limits {
    /// Turns a worker's message into an event, or returns why it is invalid.
    pub fn worker_event(
        &self,
        stream: StreamId,
        message: worker_message::Message,
    ) -> Result<Event, MessageError> {
        use worker_message::Message;
        Ok(match message {
            Message::Hello(_) => return Err(MessageError::SecondHello),
            Message::Ready(mut ready) => {
                shorten(&mut ready.warning);
                Self::check_ready(&ready)?;
                Event::WorkerReady(stream, ready)
            }
            Message::AdapterLoaded(mut loaded) => {
                shorten(&mut loaded.error);
                self.check_loaded(&loaded)?;
                Event::AdapterLoaded(stream, loaded)
            }
            Message::Heartbeat(mut heartbeat) => {
                shorten_warnings(&mut heartbeat.warnings);
                Self::check_heartbeat(&heartbeat)?;
                Event::WorkerHeartbeat(stream, heartbeat)
            }
            Message::Goodbye(_) => Event::Left(stream),
            Message::Failed(mut failed) => {
                shorten(&mut failed.error);
                // The text is printed to the user's terminal.
                let error = failed.error.replace(char::is_control, " ");
                Event::Lost(stream, format!("it exited with an error: {error}"))
            }
            Message::SampleFailed(mut failed) => {
                shorten(&mut failed.error);
                self.check_failed(&failed)?;
                Event::SampleFailed(stream, failed)
            }
            Message::Completion(completion) => {
                let (group_id, index) = (completion.group_id, completion.sample_index);
                match self.check_completion(completion) {
                    Ok(completion) => Event::Completion(stream, completion),
                    Err(what) => {
                        let refused = v1::SampleFailed {
                            group_id,
                            sample_indices: vec![index],
                            error: format!("it sent a completion {what}"),
                        };
                        Event::SampleFailed(stream, refused)
                    }
                }
            }
        })
    }

    /// Turns a learner's message into an event, or returns why it is invalid.
    pub fn learner_event(
        &self,
        stream: StreamId,
        message: learner_message::Message,
    ) -> Result<Event, MessageError> {
        use learner_message::Message;
        Ok(match message {
            Message::Hello(_) => return Err(MessageError::SecondHello),
            Message::Ready(mut ready) => {
                shorten(&mut ready.warning);
                self.check_learner_ready(&ready)?;
                Event::LearnerReady(
                    stream,
                    policy_version(ready.version.as_ref())?,
                    Box::new(ready),
                )
            }
            Message::EarlyResult(result) => {
                self.check_result(&result)?;
                let version = policy_version(result.version.as_ref())?;
                Event::EarlyResult(stream, version, Box::new(result))
            }
            Message::StepResult(result) => {
                self.check_result(&result)?;
                Event::StepResult(
                    stream,
                    policy_version(result.version.as_ref())?,
                    Box::new(result),
                )
            }
            Message::Heartbeat(mut heartbeat) => {
                shorten(&mut heartbeat.phase);
                shorten_warnings(&mut heartbeat.warnings);
                Event::LearnerHeartbeat(stream, heartbeat)
            }
            Message::Goodbye(_) => Event::Left(stream),
            Message::Failed(mut failed) => {
                shorten(&mut failed.error);
                Event::LearnerFailed(stream, failed.error)
            }
            Message::BatchRefused(mut refused) => {
                shorten(&mut refused.error);
                Event::BatchRefused(stream, refused)
            }
        })
    }
}

fn policy_version(wire: Option<&v1::PolicyVersion>) -> Result<Version, MessageError> {
    let version = wire.and_then(v1::PolicyVersion::id);
    version.ok_or(MessageError::NoPolicyVersion)
}

/// The warnings are printed to the user's terminal.
fn shorten_warnings(warnings: &mut Vec<String>) {
    warnings.truncate(tina_base::late_warnings::MAX_WAITING);
    for warning in warnings {
        shorten(warning);
        *warning = warning.replace(char::is_control, " ");
    }
}

/// Truncates a message to a readable length.
fn shorten(text: &mut String) {
    if text.len() > MAX_TEXT {
        let end = (0..=MAX_TEXT).rev().find(|&at| text.is_char_boundary(at));
        text.truncate(end.unwrap_or(0));
        text.push_str(" ...");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_is_cut_between_characters() {
        let mut short = "out of memory".to_owned();
        shorten(&mut short);
        assert_eq!(short, "out of memory");
        let mut long = "x".to_owned() + &"\u{e9}".repeat(MAX_TEXT);
        shorten(&mut long);
        assert_eq!(long.len(), MAX_TEXT - 1 + " ...".len());
        assert!(long.ends_with("\u{e9} ..."));
    }
}
