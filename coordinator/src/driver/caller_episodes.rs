//! Samples the turns of episodes that the run's caller plays, such as a Python script with tools.
//!
//! The caller works on token ids, so nothing is rendered or parsed here. It plays one step or
//! evaluation at a time. [`tina_scoring::caller`] describes the protocol.

use std::sync::Arc;

use serde_json::{Value, json};
use tina_base::{Purpose, RoundId, SampleId};
use tina_data::Prompt;
use tina_model::Tokenizer;
use tina_proto::v1;
use tina_results::Completion;
use tina_scoring::{
    caller::{Caller, CallerReply, EpisodeResults, TurnRequest},
    scorer::Scorer,
};
use tokio::sync::{
    mpsc::{UnboundedReceiver, UnboundedSender},
    oneshot,
};

use super::{episodes::episode_text, event_loop::TaskResult, prompts};
use crate::environment::{ModelCall, append_response};

/// A step or evaluation whose episodes have to be played.
#[derive(Debug)]
pub(super) struct Rollout {
    pub(super) round: RoundId,
    pub(super) groups: u32,
    pub(super) group_size: u32,
    pub(super) params: v1::SamplingParams,
    /// The number of times that the run had aborted all episodes when this rollout was requested.
    pub(super) generation: u64,
}

/// The scored episodes of a step or evaluation.
#[derive(Debug)]
pub(super) struct FinishedRollout {
    pub(super) round: RoundId,
    pub(super) generation: u64,
    /// The first prompt of each group, which replaces the dataset's placeholder.
    pub(super) prompts: Vec<Prompt>,
    pub(super) episodes: Vec<Completion>,
}

/// An episode's conversation so far.
struct Transcript {
    id: SampleId,
    /// All tokens, whether they were sampled or supplied by the caller.
    tokens: Vec<u32>,
    turns: Vec<v1::Turn>,
    /// The model's turns, concatenated.
    responses: v1::Completion,
    worker: Arc<str>,
}

impl Transcript {
    fn new(id: SampleId) -> Self {
        Self {
            id,
            tokens: Vec::new(),
            turns: Vec::new(),
            responses: v1::Completion::default(),
            worker: "".into(),
        }
    }

    fn into_completion(self, finish_reason: v1::FinishReason) -> Result<Completion, String> {
        let episode = v1::Episode {
            conversations: vec![v1::Conversation { turns: self.turns }],
            reason: String::new(),
        };
        let wire = v1::Completion {
            group_id: self.id.group.to_wire(),
            sample_index: self.id.index,
            finish_reason: finish_reason.into(),
            episode: Some(episode),
            ..self.responses
        };
        let mut completion = Completion::new(wire)
            .map_err(|what| format!("an episode produced an invalid completion {what}"))?;
        completion.worker = self.worker;
        Ok(completion)
    }
}

/// The background task that talks to the caller.
pub(super) struct CallerEpisodes {
    pub(super) caller: Caller,
    pub(super) scorer: Scorer,
    pub(super) tokenizer: Arc<Tokenizer>,
    /// The maximum length of a conversation.
    pub(super) max_sequence_tokens: u32,
    pub(super) results: UnboundedSender<TaskResult>,
}

impl CallerEpisodes {
    pub(super) async fn run(self, mut rollouts: UnboundedReceiver<Rollout>) {
        while let Some(rollout) = rollouts.recv().await {
            match self.play(&rollout).await {
                Ok(Some(finished)) => drop(self.results.send(TaskResult::RolledOut(finished))),
                Ok(None) => self.caller.send(json!({"event": "cancelled"})),
                Err(reason) => drop(self.results.send(TaskResult::Failed(reason))),
            }
        }
    }

    /// Returns `None` if the run was rolled back in the meantime.
    async fn play(&self, rollout: &Rollout) -> Result<Option<FinishedRollout>, String> {
        let mut transcripts = Vec::new();
        for number in 0..rollout.groups {
            let group = rollout.round.group(number);
            let ids = (0..rollout.group_size).map(|index| SampleId { group, index });
            transcripts.extend(ids.map(Transcript::new));
        }
        let mut event = json!({
            "event": "rollout",
            "step": rollout.round.step(),
            "evaluation": rollout.round.purpose() == Purpose::Eval,
            "max_tokens": rollout.params.max_tokens,
            "max_sequence_tokens": self.max_sequence_tokens,
        });
        loop {
            match self.caller.request(event).await {
                CallerReply::Generate { turns } => {
                    let Some(responses) = self.generate(rollout, &mut transcripts, turns).await?
                    else {
                        return Ok(None);
                    };
                    event = json!({"event": "generated", "responses": responses});
                }
                CallerReply::Episodes(results) => {
                    return self.finish(rollout, transcripts, &results).map(Some);
                }
                CallerReply::Rewards(_) => {
                    return Err("the caller must end a rollout with `episodes`".to_owned());
                }
            }
        }
    }

    /// Samples all requested turns at once, and adds them to their episodes.
    async fn generate(
        &self,
        rollout: &Rollout,
        transcripts: &mut [Transcript],
        turns: Vec<TurnRequest>,
    ) -> Result<Option<Vec<Value>>, String> {
        let mut answers = Vec::with_capacity(turns.len());
        for turn in &turns {
            let Some(transcript) = transcripts.get_mut(turn.episode) else {
                return Err(format!(
                    "the caller's episode {} doesn't exist",
                    turn.episode
                ));
            };
            transcript.tokens.extend(&turn.context);
            let (answer, answered) = oneshot::channel();
            let call = ModelCall {
                group_id: transcript.id.group.to_wire(),
                sample_index: transcript.id.index,
                generation: rollout.generation,
                prompt: transcript.tokens.clone(),
                key: prompts::key(transcript.id.group, &transcript.tokens),
                params: v1::SamplingParams {
                    max_tokens: turn.max_tokens.min(rollout.params.max_tokens),
                    ..rollout.params.clone()
                },
                answer,
            };
            let _ = self.results.send(TaskResult::Called(call));
            answers.push(answered);
        }
        let mut responses = Vec::with_capacity(turns.len());
        for (turn, answered) in turns.into_iter().zip(answers) {
            let Ok(response) = answered.await else {
                return Ok(None);
            };
            let transcript = &mut transcripts[turn.episode];
            transcript.tokens.extend(response.tokens());
            transcript.turns.push(v1::Turn {
                context_tokens: turn.context,
                sampled_tokens: response.tokens().len() as u32,
                form: rollout.params.form.clone(),
            });
            append_response(&mut transcript.responses, response.wire());
            transcript.worker = response.worker.clone();
            let text = self.tokenizer.decode(response.tokens(), true);
            responses.push(json!({
                "token_ids": response.tokens(),
                "text": text.map_err(|error| error.to_string())?,
                "truncated": response.is_truncated(),
            }));
        }
        Ok(Some(responses))
    }

    fn finish(
        &self,
        rollout: &Rollout,
        transcripts: Vec<Transcript>,
        results: &EpisodeResults,
    ) -> Result<FinishedRollout, String> {
        let mut prompts = Vec::new();
        let mut episodes = Vec::new();
        for (transcript, is_truncated) in transcripts.into_iter().zip(&results.truncated) {
            if transcript.id.index == 0 {
                prompts.push(self.first_prompt(&transcript)?);
            }
            let finish_reason = if *is_truncated {
                v1::FinishReason::Length
            } else {
                v1::FinishReason::Stop
            };
            let mut episode = transcript.into_completion(finish_reason)?;
            episode.text = episode_text(episode.wire(), &self.tokenizer)?;
            episodes.push(episode);
        }
        let scored = self
            .scorer
            .set_caller_rewards(&mut episodes, &results.scores);
        scored.map_err(|error| error.to_string())?;
        Ok(FinishedRollout {
            round: rollout.round,
            generation: rollout.generation,
            prompts,
            episodes,
        })
    }

    fn first_prompt(&self, transcript: &Transcript) -> Result<Prompt, String> {
        let first_turn = transcript.turns.first();
        let first_turn = first_turn.ok_or("the caller ended an episode that has no turn")?;
        let tokens = first_turn.context_tokens.clone();
        let text = self.tokenizer.decode(&tokens, false);
        let text = text.map_err(|error| error.to_string())?;
        let id = transcript.id.group.number().to_string();
        Ok(prompts::without_row(id, text, tokens))
    }
}
