//! Computes log-probs in this process, from files that the test itself has chosen.

use std::path::Path;

use serde_json::{Map, json};
use tina_model::{
    Adapter, AdapterFolder, Decoder, Device, Distribution, LoadOptions, ModelSource, TextModel,
};

pub(super) struct Reference {
    text: TextModel,
    decoder: Decoder,
    adapter: Option<Adapter>,
}

impl Reference {
    pub(super) fn new(model: &Path, adapter: Option<&Path>) -> Self {
        let model = tina_model::open(&ModelSource::Folder(model.to_owned())).unwrap();
        let load = |folder| {
            let folder = AdapterFolder::open(folder).unwrap();
            folder.load(&model.text.config, &Device::Cpu).unwrap()
        };
        Self {
            adapter: adapter.map(load),
            decoder: Decoder::load_verified(&model, &LoadOptions::for_sampling(Device::Cpu))
                .unwrap(),
            text: model.text,
        }
    }

    pub(super) fn encode(&self, text: &str) -> Vec<u32> {
        self.text.tokenizer.encode(text).unwrap()
    }

    /// Renders a question with the model folder's own chat template.
    pub(super) fn render(&self, question: &str) -> String {
        let messages = [json!({"role": "user", "content": question})];
        let template = self.text.chat.as_ref().unwrap();
        template.render_json(&messages, &Map::new(), true).unwrap()
    }

    /// Returns the log-probs of all tokens but the first.
    pub(super) fn log_probs(&self, tokens: &[u32]) -> Vec<f32> {
        let adapter = self.adapter.as_ref();
        let log_probs = self
            .decoder
            .sequence_log_probs(tokens, adapter, &Distribution::FULL);
        log_probs.unwrap()
    }

    /// Asserts that the last tokens of `tokens` have these log-probs.
    pub(super) fn assert_gives(&self, tokens: &[u32], found: &[f32]) {
        let all = self.log_probs(tokens);
        let expected = &all[all.len() - found.len()..];
        let is_close = |(a, b): (&f32, &f32)| (a - b).abs() < 1e-3;
        assert!(
            !found.is_empty() && expected.iter().zip(found).all(is_close),
            "the log-probs are {found:?}, but the adapter gives {expected:?}"
        );
    }
}
