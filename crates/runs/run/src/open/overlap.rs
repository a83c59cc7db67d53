//! Finds the prompts of an evaluation that an adapter was trained on, and words the caveats.

use std::collections::BTreeSet;

use tina_data::PromptFrame;

use crate::{
    open::{Run, origin::find_initial_adapter},
    provenance::{PromptHash, Provenance},
};

/// What a caveat calls the prompts of a run's own evaluations.
pub const HELD_OUT: &str = "held-out examples";

/// The distinct prompts of an evaluation.
#[derive(Clone, Debug)]
pub struct EvaluatedPrompts {
    /// What a caveat calls them.
    name: String,
    /// The hash of each prompt's question, and that of its whole text, which is all that a
    /// reconstructed provenance has.
    hashes: BTreeSet<[PromptHash; 2]>,
}

impl EvaluatedPrompts {
    pub fn new<'a>(name: &str, frame: &PromptFrame, texts: impl Iterator<Item = &'a str>) -> Self {
        let hashes = texts.map(|text| [frame.question(text), text].map(PromptHash::new));
        Self {
            name: name.to_owned(),
            hashes: hashes.collect(),
        }
    }

    fn count_trained(&self, adapter: &Provenance) -> usize {
        let is_trained =
            |hashes: &&[PromptHash; 2]| hashes.iter().any(|hash| adapter.prompts.contains(*hash));
        self.hashes.iter().filter(is_trained).count()
    }

    /// Returns a caveat if the adapter, which the sentence calls `adapter_name`, was trained on some.
    pub fn caveat(&self, adapter_name: &str, adapter: &Provenance) -> Option<String> {
        let (trained, total) = (self.count_trained(adapter), self.hashes.len());
        (trained > 0).then(|| {
            format!(
                "The adapter {adapter_name} was trained on {trained} of the {total} {}, so the results \
                 there are optimistic. Evaluate on examples that no stage trains on.",
                self.name
            )
        })
    }

    pub fn initial_adapter_caveat(&self, initial: Option<&Provenance>) -> Option<String> {
        self.caveat("of lora.init_from", initial?)
    }
}

impl Run {
    /// Returns a caveat if the adapter of `lora.init_from` was trained on some of the prompts.
    pub fn initial_adapter_caveat(&self, prompts: &EvaluatedPrompts) -> Option<String> {
        if let Some(origin) = &self.origin {
            return prompts.initial_adapter_caveat(origin.initial_adapter.as_ref());
        }
        match find_initial_adapter(&self.stored_config) {
            Ok(initial) => prompts.initial_adapter_caveat(initial.as_ref()),
            // The error has a local path, which must not get into a model card.
            Err(_) => Some(format!(
                "Whether the adapter of lora.init_from was trained on {} is unknown, because its \
                 records can't be read.",
                prompts.name
            )),
        }
    }
}
