//! Provides the prompts of each round (a training step or an evaluation). The choice of prompts
//! depends only on the seed and the step.

use std::{collections::BTreeMap, sync::Arc};

use tina_base::{
    GroupId, Purpose, RoundId,
    digest::{Digest, Sha256},
};
use tina_config::RunConfig;
use tina_data::{Dataset, Prompt};
use tina_proto::v1;
use tina_results::Group;
use tina_run::{
    journal::PromptRow,
    sampling::{eval_sampling_params, sampling_params, with_grammar},
};
use tina_scheduler::Assignment;

/// The number of training steps or evaluations whose prompts are cached, not counting the future
/// steps that asynchronous training is already sampling.
const KEPT: usize = 4;

pub(super) struct Prompts {
    data: Dataset,
    eval_problems: usize,
    train: v1::SamplingParams,
    eval: v1::SamplingParams,
    model_stop_ids: Vec<u32>,
    /// The prompts of each training step or evaluation, keyed by group number. Groups added by
    /// dynamic sampling are numbered after the original groups.
    rounds: BTreeMap<RoundId, BTreeMap<u32, Arc<Prompt>>>,
    kept: usize,
    /// Writes new prompts to the journal.
    write: Box<dyn Fn(Vec<PromptRow>) + Send>,
}

fn planned(data: &Dataset, round: RoundId, eval_problems: usize) -> Vec<Arc<Prompt>> {
    match round.purpose() {
        Purpose::Train => data.prompts_of_step(round.step()),
        Purpose::Eval => data.eval_prompts(eval_problems),
    }
}

impl Prompts {
    pub(super) fn new(
        config: &RunConfig,
        data: Dataset,
        model_stop_ids: &[u32],
        write: impl Fn(Vec<PromptRow>) + Send + 'static,
    ) -> Self {
        Self {
            data,
            eval_problems: config.eval_examples(),
            train: sampling_params(config, model_stop_ids),
            eval: eval_sampling_params(config, model_stop_ids),
            model_stop_ids: model_stop_ids.to_vec(),
            rounds: BTreeMap::new(),
            kept: KEPT + config.algorithm.max_staleness as usize,
            write: Box::new(write),
        }
    }

    pub(super) fn dataset(&self) -> &Dataset {
        &self.data
    }

    /// Returns the parameters with which a step of `config` is sampled.
    pub(super) fn params_of(&self, config: &RunConfig) -> v1::SamplingParams {
        sampling_params(config, &self.model_stop_ids)
    }

    /// Returns the sampling parameters for a prompt, including its grammar for constrained
    /// decoding. `prompt` is `None` for episodes.
    pub(super) fn params(&self, round: RoundId, prompt: Option<&Prompt>) -> v1::SamplingParams {
        let params = match round.purpose() {
            Purpose::Train => &self.train,
            Purpose::Eval => &self.eval,
        };
        with_grammar(params, prompt)
    }

    /// Drops the cached prompts of everything after `step` when the run is rolled back, as the
    /// run's database does. The prompts are rebuilt on demand.
    pub(super) fn roll_back(&mut self, step: u64) {
        self.rounds.split_off(&RoundId::eval(step));
    }

    /// Returns the prompts that a round starts with, without writing them to the journal.
    pub(super) fn planned(&self, round: RoundId) -> Vec<Arc<Prompt>> {
        planned(&self.data, round, self.eval_problems)
    }

    /// Returns the prompt of a group. The first lookup for a training step or evaluation writes all
    /// of its prompts to the run's database.
    pub(super) fn get(&mut self, group: GroupId) -> Option<Arc<Prompt>> {
        let id = group.round();
        let number = group.number();
        let round = self.rounds.entry(id).or_insert_with(|| {
            let first = planned(&self.data, id, self.eval_problems);
            let rows = first
                .iter()
                .zip(0..)
                .map(|(prompt, number)| row(id.group(number), prompt));
            (self.write)(rows.collect());
            (0..).zip(first).collect()
        });
        if id.purpose() == Purpose::Train
            && !round.contains_key(&number)
            && let Some(prompt) = self.data.replacement(id.step(), number)
        {
            (self.write)(vec![row(group, &prompt)]);
            round.insert(number, prompt);
        }
        let prompt = round.get(&number).cloned();
        // Never evict the prompts that were just requested, even if they are the oldest (as when a
        // step is replayed), because the other prompts of the same step are needed next.
        while self.rounds.len() > self.kept
            && let Some(oldest) = self.rounds.first_entry().filter(|round| *round.key() != id)
        {
            oldest.remove();
        }
        prompt
    }

    /// Returns the prompts of a step or evaluation by their group's number, with the replacements
    /// that it has used.
    pub(super) fn of_round(&mut self, round: RoundId) -> BTreeMap<u32, Arc<Prompt>> {
        self.get(round.group(0));
        self.rounds.get(&round).cloned().unwrap_or_default()
    }

    /// Replaces the prompts of a step or evaluation, also in the run's database.
    pub(super) fn replace(&mut self, round: RoundId, prompts: Vec<Prompt>) {
        let numbered = || (0..).zip(&prompts);
        let rows = numbered().map(|(number, prompt)| row(round.group(number), prompt));
        (self.write)(rows.collect());
        let shared = (0..).zip(prompts.into_iter().map(Arc::new));
        self.rounds.insert(round, shared.collect());
    }

    pub(super) fn for_groups(&mut self, groups: &[Group]) -> Vec<Arc<Prompt>> {
        let prompts = groups
            .iter()
            .map(|group| self.get(group.first()?.id().group));
        prompts.collect::<Option<_>>().unwrap_or_default()
    }

    /// Returns a group's position within its suite, if it belongs to one of `eval.suites`.
    fn row_in_suite(&self, group: GroupId) -> Option<u32> {
        if group.round().purpose() == Purpose::Train {
            return None;
        }
        let mut row = (group.number() as usize).checked_sub(self.eval_problems)?;
        for suite in self.data.suites() {
            if row < suite.prompts.len() {
                return Some(row as u32);
            }
            row -= suite.prompts.len();
        }
        None
    }

    /// Builds a sampling request for a worker, or returns `None` if the group has no prompt.
    pub(super) fn sample(&mut self, assignment: &Assignment) -> Option<v1::Sample> {
        let group = assignment.group;
        let prompt = self.get(group)?;
        // When only a subset of the examples is evaluated, derive the sampling seed from the
        // prompt's position in the full set. The subset then gets the same completions as a full
        // evaluation.
        let mut place = match group.round().purpose() {
            Purpose::Train => group,
            Purpose::Eval => group.round().group(self.data.place(group.number())),
        };
        let mut params = self.params(group.round(), Some(&prompt));
        if let Some(row) = self.row_in_suite(group) {
            // A suite's completions don't depend on the other suites, nor on the run's constraints.
            place = group.round().group(row);
            params.form.clear();
        }

        Some(v1::Sample {
            group_id: group.to_wire(),
            prompt_tokens: prompt.tokens.clone(),
            sample_indices: assignment.indices.clone(),
            prompt_key: key(place, &prompt.tokens).to_vec(),
            params: Some(params),
            version: Some(assignment.version.into()),
            exact: assignment.exact,
        })
    }
}

fn row(group: GroupId, prompt: &Prompt) -> PromptRow {
    PromptRow {
        group,
        example_id: prompt.id.clone(),
        text: prompt.text.clone(),
        reference: prompt.reference.text().to_owned(),
        tokens: prompt.tokens.clone(),
    }
}

/// Hashes a prompt and its position in the run. Sampling seeds are derived from this key, so an
/// example that repeats in a later epoch gets new samples.
pub(super) fn key(group: GroupId, tokens: &[u32]) -> Digest {
    let (purpose, step) = match group.round().purpose() {
        Purpose::Train => (&b"train"[..], group.round().step()),
        // The step isn't needed here, because seeds also depend on the policy version.
        Purpose::Eval => (&b"eval"[..], 0),
    };
    let mut hash = Sha256::default();
    hash.update(b"tina prompt ");
    hash.update(purpose);
    hash.update(step.to_le_bytes());
    hash.update(group.number().to_le_bytes());
    for token in tokens {
        hash.update(token.to_le_bytes());
    }
    hash.finish()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::{Map, Value, json};
    use tina_data::PromptRenderer;
    use tina_model::{ModelConfig, TextModel, Tokenizer};

    use super::*;

    /// Builds a model with a character-level tokenizer.
    fn model() -> TextModel {
        let config = json!({
            "model_type": "llama", "vocab_size": 95, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1,
            "num_attention_heads": 1, "max_position_embeddings": 1000, "rms_norm_eps": 1e-5,
        });
        let ids: Map<String, Value> = (' '..='~')
            .map(String::from)
            .zip((0..).map(Value::from))
            .collect();
        let tokenizer =
            json!({"version": "1.0", "model": {"type": "BPE", "vocab": ids, "merges": []}});
        TextModel {
            config: ModelConfig::from_hf_json(&config.to_string()).unwrap(),
            tokenizer: Tokenizer::from_json(tokenizer.to_string().as_bytes()).unwrap(),
            chat: None,
            dialect: tina_model::TemplateDialect::Transformers,
            special_tokens: Vec::new(),
            stop_token_ids: Vec::new(),
            end_token: None,
        }
    }

    #[test]
    fn an_old_step_that_is_replayed_is_made_and_journaled_once() {
        let text = "[run]\nname = \"t\"\n[model]\nsource = \"hf:a/b\"\n[data]\nsource = \"arithmetic:addmix\"\n\
                    chat = false\n[[reward]]\nkind = \"numeric\"\n[algorithm]\nprompts_per_step = 4\n";
        let config = tina_run::open::parse_config(text, "t.toml", Path::new("/"), &[]).unwrap();
        let mut model = model();
        let renderer = PromptRenderer::new(&config, &mut model).unwrap();
        let data = Dataset::load(&config, &renderer).unwrap();
        let (journal, rows) = std::sync::mpsc::channel();
        let write =
            move |new: Vec<PromptRow>| new.into_iter().for_each(|row| journal.send(row).unwrap());
        let mut prompts = Prompts::new(&config, data, &[], write);
        let mut journaled = |step: u64| -> usize {
            let groups = (0..4).map(|group| RoundId::train(step).group(group));
            groups.for_each(|group| assert!(prompts.get(group).is_some()));
            rows.try_iter().count()
        };
        (10..20).for_each(|step| assert_eq!(journaled(step), 4));
        for step in 1..4 {
            assert_eq!(journaled(step), 4, "step {step}");
        }
        assert_eq!(journaled(19), 0, "the newest are still there");
    }
}
