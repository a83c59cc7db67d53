//! A simulated environment: each episode calls the model zero or more times, and then returns a
//! reward.

use std::{assert_matches, collections::BTreeMap, sync::Arc};

use rand::RngExt;
use tina_base::SampleId;
use tina_proto::v1;
use tina_results::Completion;

use super::{
    Happening, Simulation,
    world::{calls_of, key_of, reward_of},
};
use crate::types::Event;

/// The tokens that the model has generated in an episode so far.
#[derive(Default)]
pub(super) struct SimEpisode {
    pub(super) tokens: Vec<u32>,
    versions: Vec<v1::VersionSpan>,
    turns: Vec<v1::Turn>,
    /// The calls in flight, with the responses that have arrived.
    asked: BTreeMap<SampleId, Option<Completion>>,
}

impl Simulation {
    pub(super) fn begin_episode(&mut self, id: SampleId) {
        let before = self.episodes.insert(id, SimEpisode::default());
        assert!(before.is_none(), "{id:?} is played twice");
        self.goes_on(id);
    }

    pub(super) fn give_up_episodes(&mut self) {
        self.generation += 1;
        self.episodes.clear();
    }

    fn goes_on(&mut self, id: SampleId) {
        let delay = self.rng.random_range(0..50);
        self.later(delay, Happening::Plays(self.generation, id));
    }

    /// Advances an episode: it either makes its next model calls or returns its reward.
    pub(super) fn play(&mut self, id: SampleId) {
        let Some(episode) = self.episodes.get_mut(&id) else {
            return;
        };
        let calls = calls_of(id, &episode.tokens, episode.turns.len());
        if !calls.is_empty() {
            episode.asked = calls.iter().map(|call| (*call, None)).collect();
            let before = episode.tokens.clone();
            for call in calls {
                self.handle_event(Event::Called(call, key_of(call, &before)));
            }
            return;
        }
        let Some(episode) = self.episodes.remove(&id) else {
            return;
        };
        let conversation = v1::Conversation {
            turns: episode.turns,
        };
        let completion = v1::Completion {
            group_id: id.group.to_wire(),
            sample_index: id.index,
            logprobs: vec![0.0; episode.tokens.len()],
            tokens: episode.tokens,
            versions: episode.versions,
            finish_reason: v1::FinishReason::Stop.into(),
            episode: Some(v1::Episode {
                conversations: vec![conversation],
                reason: String::new(),
            }),
            ..Default::default()
        };
        let mut completion = Completion::new(completion).expect("its parts fit");
        completion.reward = reward_of(completion.tokens());
        (completion.is_scored, completion.correct) = (true, true);
        self.handle_event(Event::Scored(Arc::new(completion)));
    }

    pub(super) fn answer_episode(&mut self, answer: Completion) {
        let call = answer.id();
        let id = call.with_call(0);
        let Some(episode) = self.episodes.get_mut(&id) else {
            panic!("an answer to an episode that is over");
        };
        assert_eq!(
            answer.wire().prompt_key,
            key_of(call, &episode.tokens),
            "an answer to an earlier question"
        );
        let before = episode.asked.insert(call, Some(answer));
        assert_matches!(before, Some(None), "{call:?} is answered twice");
        if episode.asked.values().any(Option::is_none) {
            return;
        }
        for answer in std::mem::take(&mut episode.asked).into_values().flatten() {
            let begin = episode.tokens.len() as u32;
            let spans = answer.wire().versions.iter().cloned();
            episode.versions.extend(spans.map(|mut span| {
                span.start += begin;
                span
            }));
            episode.tokens.extend(answer.tokens());
            episode.turns.push(v1::Turn {
                context_tokens: vec![1],
                sampled_tokens: answer.tokens().len() as u32,
                form: String::new(),
            });
        }
        self.goes_on(id);
    }
}
