//! Samples the turns of episodes that the run's caller plays, such as a Python script with tools.
//!
//! The caller works on token ids, so nothing is rendered or parsed here. It plays one step or
//! evaluation at a time.

use std::sync::Arc;

use tina_base::{Purpose, RoundId, SampleId};
use tina_data::Prompt;
use tina_environment::{ModelCall, append_response};
use tina_model::{ModelError, Tokenizer};
use tina_proto::v1;
use tina_results::Completion;
use tina_scoring::{Scorer, ScoringError};
use tokio::sync::{
    mpsc::{UnboundedReceiver, UnboundedSender},
    oneshot,
};
use tokio_util::sync::CancellationToken;

use super::{
    Caller, CallerEvent, TurnResponse,
    commands::{CallerReply, EpisodeResults, TurnRequest},
};
use crate::driver::{
    episodes::{EpisodeError, episode_text},
    event_loop::TaskResult,
    prompts,
};

/// Why a rollout can't be finished. It ends the run.
#[derive(Debug, thiserror::Error)]
enum RolloutError {
    #[error("the caller must end a rollout with `episodes`")]
    ExpectedEpisodes,
    #[error("the caller's episode {0} doesn't exist")]
    UnknownEpisode(usize),
    #[error("the caller ended an episode that has no turn")]
    NoTurn,
    #[error(transparent)]
    Decode(#[from] ModelError),
    #[error(transparent)]
    Episode(#[from] EpisodeError),
    #[error(transparent)]
    Rewards(#[from] ScoringError),
}

/// A step or evaluation whose episodes have to be played.
#[derive(Debug)]
pub(crate) struct Rollout {
    pub(crate) round: RoundId,
    pub(crate) groups: u32,
    pub(crate) group_size: u32,
    pub(crate) params: v1::SamplingParams,
    /// The number of times that the run had aborted all episodes when this rollout was requested.
    pub(crate) generation: u64,
    pub(crate) cancellation: CancellationToken,
}

/// The scored episodes of a step or evaluation.
#[derive(Debug)]
pub(crate) struct FinishedRollout {
    pub(crate) round: RoundId,
    pub(crate) generation: u64,
    /// The first prompt of each group, which replaces the dataset's placeholder.
    pub(crate) prompts: Vec<Prompt>,
    pub(crate) episodes: Vec<Completion>,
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

    fn into_completion(self, finish_reason: v1::FinishReason) -> Result<Completion, EpisodeError> {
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
        let mut completion = Completion::new(wire)?;
        completion.worker = self.worker;
        Ok(completion)
    }
}

/// The background task that talks to the caller.
pub(crate) struct CallerEpisodes {
    pub(crate) caller: Caller,
    pub(crate) scorer: Scorer,
    pub(crate) tokenizer: Arc<Tokenizer>,
    /// The maximum length of a conversation.
    pub(crate) max_sequence_tokens: u32,
    pub(in crate::driver) results: UnboundedSender<TaskResult>,
}

impl CallerEpisodes {
    pub(crate) async fn run(self, mut rollouts: UnboundedReceiver<Rollout>) {
        while let Some(rollout) = rollouts.recv().await {
            // A rollout that has begun ends at its next turn instead, which the caller is waiting for.
            if rollout.cancellation.is_cancelled() {
                continue;
            }
            match self.play(&rollout).await {
                Ok(Some(finished)) => drop(self.results.send(TaskResult::RolledOut(finished))),
                Ok(None) => self.caller.send(CallerEvent::Cancelled),
                Err(error) => drop(self.results.send(TaskResult::Failed(error.into()))),
            }
        }
    }

    /// Returns `None` if the round was cancelled in the meantime.
    async fn play(&self, rollout: &Rollout) -> Result<Option<FinishedRollout>, RolloutError> {
        let mut transcripts = Vec::new();
        for number in 0..rollout.groups {
            let group = rollout.round.group(number);
            let ids = (0..rollout.group_size).map(|index| SampleId { group, index });
            transcripts.extend(ids.map(Transcript::new));
        }

        let mut event = CallerEvent::Rollout {
            step: rollout.round.step(),
            evaluation: rollout.round.purpose() == Purpose::Eval,
            max_tokens: rollout.params.max_tokens,
            max_sequence_tokens: self.max_sequence_tokens,
        };
        loop {
            match self.caller.request(event).await {
                CallerReply::Generate { turns } => {
                    let Some(responses) = self.generate(rollout, &mut transcripts, turns).await?
                    else {
                        return Ok(None);
                    };
                    event = CallerEvent::Generated { responses };
                }
                CallerReply::Episodes(results) => {
                    return self.finish(rollout, transcripts, &results).map(Some);
                }
                CallerReply::Rewards(_) => {
                    return Err(RolloutError::ExpectedEpisodes);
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
    ) -> Result<Option<Vec<TurnResponse>>, RolloutError> {
        let mut answers = Vec::with_capacity(turns.len());
        for turn in &turns {
            let Some(transcript) = transcripts.get_mut(turn.episode) else {
                return Err(RolloutError::UnknownEpisode(turn.episode));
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
            responses.push(TurnResponse {
                token_ids: response.tokens().to_vec(),
                text: self.tokenizer.decode(response.tokens(), true)?,
                truncated: response.is_truncated(),
            });
        }
        Ok(Some(responses))
    }

    fn finish(
        &self,
        rollout: &Rollout,
        transcripts: Vec<Transcript>,
        results: &EpisodeResults,
    ) -> Result<FinishedRollout, RolloutError> {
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

        self.scorer
            .set_caller_rewards(&mut episodes, &results.scores)?;
        Ok(FinishedRollout {
            round: rollout.round,
            generation: rollout.generation,
            prompts,
            episodes,
        })
    }

    fn first_prompt(&self, transcript: &Transcript) -> Result<Prompt, RolloutError> {
        let first_turn = transcript.turns.first();
        let first_turn = first_turn.ok_or(RolloutError::NoTurn)?;
        let tokens = first_turn.context_tokens.clone();
        let text = self.tokenizer.decode(&tokens, false)?;
        let id = transcript.id.group.number().to_string();
        Ok(Prompt::without_row(id, text, tokens))
    }
}
