//! The messages that the run sends.

use std::sync::Arc;

use serde::Serialize;
use tina_data::Prompt;
use tina_proto::v1;
use tina_results::{Completion, Group};
use tina_scoring::StepRequest;

#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum CallerEvent {
    /// A message that the caller prints.
    Note { text: String },
    /// The model is loaded, and `step` steps are finished.
    Ready { step: u64 },
    /// A step is finished.
    Step {
        step: u64,
        seconds: f64,
        learner: Option<Box<v1::StepMetrics>>,
        /// The ids of an SFT step's examples. Such a step has no completions.
        examples: Vec<String>,
        completions: Vec<ScoredCompletion>,
    },
    /// An evaluation is finished.
    Evaluation {
        step: u64,
        completions: Vec<ScoredCompletion>,
    },
    /// The newest adapter is on disk.
    Adapter,
    /// The caller has to compute its rewards.
    Score(StepRequest),
    /// The caller has to play the episodes of a step or evaluation.
    Rollout {
        step: u64,
        evaluation: bool,
        /// The maximum length of a turn.
        max_tokens: u32,
        /// The maximum length of a conversation.
        max_sequence_tokens: u32,
    },
    /// The turns that the caller has requested, in the same order.
    Generated { responses: Vec<TurnResponse> },
    /// The run was rolled back, so the current rollout is no longer needed.
    Cancelled,
}

impl CallerEvent {
    /// Returns the event as a line of JSON. Both `None` and a number that isn't finite become null.
    pub fn to_line(&self) -> String {
        format!("{}\n", serde_json::json!(self))
    }
}

/// A completion of a step or evaluation, from which the caller computes its metrics.
#[derive(Debug, Serialize)]
pub struct ScoredCompletion {
    prompt_tokens: usize,
    completion: String,
    tokens: usize,
    truncated: bool,
    rewards: Vec<Option<f64>>,
    /// The total, or `None` if the completion is unscored.
    reward: Option<f64>,
}

impl ScoredCompletion {
    /// Lists the completions of all groups. `prompts` has the prompt of each group.
    pub(crate) fn from_groups(groups: &[Group], prompts: &[Arc<Prompt>]) -> Vec<Self> {
        let mut completions = Vec::new();
        for (group, prompt) in groups.iter().zip(prompts) {
            completions.extend(group.iter().map(|completion| Self::new(completion, prompt)));
        }
        completions
    }

    fn new(completion: &Completion, prompt: &Prompt) -> Self {
        // The episodes of a group may begin with different observations.
        let episode = completion.wire().episode.as_ref();
        let first_turn = episode.and_then(|one| one.conversations.first()?.turns.first());
        let prompt_tokens = first_turn.map_or(&prompt.tokens, |turn| &turn.context_tokens);

        Self {
            prompt_tokens: prompt_tokens.len(),
            completion: completion.text.clone(),
            tokens: completion.tokens().len(),
            truncated: completion.is_truncated(),
            rewards: completion.rewards.iter().map(|one| one.value).collect(),
            reward: completion.is_scored.then_some(completion.reward),
        }
    }
}

/// The model's turn in one episode.
#[derive(Debug, Serialize)]
pub struct TurnResponse {
    pub(super) token_ids: Vec<u32>,
    /// The text without special tokens.
    pub(super) text: String,
    pub(super) truncated: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[track_caller]
    fn assert_line(event: CallerEvent, expected: &Value) {
        assert_eq!(event.to_line(), format!("{expected}\n"));
    }

    fn completions() -> Vec<ScoredCompletion> {
        vec![ScoredCompletion {
            prompt_tokens: 5,
            completion: "a\nb".to_owned(),
            tokens: 3,
            truncated: false,
            rewards: vec![Some(0.1), None, Some(f64::NAN)],
            reward: None,
        }]
    }

    fn completions_json() -> Value {
        json!([{
            "prompt_tokens": 5, "completion": "a\nb", "tokens": 3, "truncated": false,
            "rewards": [0.1, null, null], "reward": null,
        }])
    }

    #[test]
    fn notifications_have_the_fields_that_python_reads() {
        let text = "hello".to_owned();
        assert_line(
            CallerEvent::Note { text },
            &json!({"event": "note", "text": "hello"}),
        );
        assert_line(
            CallerEvent::Ready { step: 2 },
            &json!({"event": "ready", "step": 2}),
        );
        assert_line(CallerEvent::Adapter, &json!({"event": "adapter"}));
        assert_line(CallerEvent::Cancelled, &json!({"event": "cancelled"}));
    }

    #[test]
    fn results_have_null_for_missing_values_and_for_nan() {
        let metrics = v1::StepMetrics {
            loss: Some(f64::NAN),
            kl: Some(0.1),
            ..Default::default()
        };
        let metrics_json = json!(metrics);
        assert_eq!(metrics_json.get("loss"), Some(&Value::Null));
        assert_eq!(metrics_json["kl"], 0.1);

        for (learner, learner_json) in
            [(None, Value::Null), (Some(Box::new(metrics)), metrics_json)]
        {
            let step = CallerEvent::Step {
                step: 3,
                seconds: 1.5,
                learner,
                examples: vec!["7".to_owned()],
                completions: completions(),
            };
            let expected = json!({
                "event": "step", "step": 3, "seconds": 1.5, "learner": learner_json,
                "examples": ["7"], "completions": completions_json(),
            });
            assert_line(step, &expected);
        }

        let evaluation = CallerEvent::Evaluation {
            step: 3,
            completions: completions(),
        };
        let expected = json!({"event": "evaluation", "step": 3, "completions": completions_json()});
        assert_line(evaluation, &expected);
    }

    #[test]
    fn requests_have_the_fields_that_python_reads() {
        let score = CallerEvent::Score(StepRequest {
            step: 1,
            evaluation: false,
            completions: vec![json!({"completion": "a", "row": null})],
        });
        let expected = json!({
            "event": "score", "step": 1, "evaluation": false,
            "completions": [{"completion": "a", "row": null}],
        });
        assert_line(score, &expected);

        let rollout = CallerEvent::Rollout {
            step: 1,
            evaluation: true,
            max_tokens: 8,
            max_sequence_tokens: 64,
        };
        let expected = json!({
            "event": "rollout", "step": 1, "evaluation": true,
            "max_tokens": 8, "max_sequence_tokens": 64,
        });
        assert_line(rollout, &expected);

        let responses = vec![TurnResponse {
            token_ids: vec![4, 2],
            text: "a".to_owned(),
            truncated: true,
        }];
        let expected = json!({
            "event": "generated",
            "responses": [{"token_ids": [4, 2], "text": "a", "truncated": true}],
        });
        assert_line(CallerEvent::Generated { responses }, &expected);
    }
}
