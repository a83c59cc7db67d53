//! Compiles forms for the tokens of a model.

use std::{
    fmt,
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use llguidance::{
    Matcher, ParserFactory,
    api::TopLevelGrammar,
    toktrie::{ApproximateTokEnv, TokEnv, TokRxInfo, TokTrie},
};
use tina_kernels::distribution::AllowedTokens;
use tina_model_files::{TextModel, Tokenizer};

use crate::{
    Grammar, GrammarError, GrammarState,
    thoughts::{ReasoningBlock, token},
};

/// Compiled forms that are kept. Each problem of a run may have its own.
const KEPT: usize = 128;

/// Compiles forms for the tokens of one model.
pub struct GrammarCompiler {
    tokenizer: Tokenizer,
    /// The number of logits.
    vocab: usize,
    /// The tokens that end an answer.
    ends: Vec<u32>,
    /// Made for the first form, because it reads the whole vocabulary.
    factory: OnceLock<Result<ParserFactory, GrammarError>>,
    /// Compiled grammars, the latest at the end.
    compiled: Mutex<Vec<(String, Matcher)>>,
}

impl fmt::Debug for GrammarCompiler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FormCompiler").finish_non_exhaustive()
    }
}

impl GrammarCompiler {
    /// A compiler for this model. It reads the vocabulary with the first form.
    pub fn new(model: &TextModel) -> Self {
        Self {
            tokenizer: model.tokenizer.clone(),
            vocab: model.config.vocab_size,
            ends: model.stop_token_ids.clone(),
            factory: OnceLock::new(),
            compiled: Mutex::default(),
        }
    }

    /// The state of an answer to this prompt before its first token. If the model thinks, it does so freely first.
    pub fn start(&self, grammar: &Grammar, prompt: &[u32]) -> Result<GrammarState, GrammarError> {
        let lark = format!("{}\nform: {}", self.start_rule(prompt)?, grammar.as_str());
        let mut compiled = self.compiled.lock().unwrap_or_else(PoisonError::into_inner);
        let known = compiled.iter().position(|(known, _)| *known == lark);
        let known = match known {
            Some(at) => compiled.remove(at),
            None => {
                let factory = self.factory.get_or_init(|| self.factory());
                let factory = factory.as_ref().map_err(Clone::clone)?;
                let parser = factory.create_parser(TopLevelGrammar::from_lark(lark.clone()));
                (lark, Matcher::new(Ok(parser.map_err(GrammarError::new)?)))
            }
        };
        let state = GrammarState(known.1.clone());
        compiled.push(known);
        if compiled.len() > KEPT {
            compiled.remove(0);
        }
        Ok(state)
    }

    /// The tokens among which each token of an answer was chosen. An error says that the answer doesn't have the form.
    pub fn allowed(
        &self,
        grammar: &Grammar,
        prompt: &[u32],
        answer: &[u32],
    ) -> Result<Vec<AllowedTokens>, GrammarError> {
        let mut state = self.start(grammar, prompt)?;
        let next = |token: &u32| {
            let allowed = state.allowed()?;
            state.push(*token)?;
            Ok(allowed)
        };
        answer.iter().map(next).collect()
    }

    /// The rule for the whole answer: the form, and thoughts before it if the model thinks.
    fn start_rule(&self, prompt: &[u32]) -> Result<String, GrammarError> {
        let thoughts = ReasoningBlock::after(prompt, &self.tokenizer).map_err(GrammarError::new)?;
        let Some(ReasoningBlock { markers, is_open }) = thoughts else {
            return Ok("start: form".to_owned());
        };
        let [open, close] = markers.map(|marker| token(marker, &self.tokenizer));
        let text = Grammar::text_up_to(markers[1], close);
        let text = text.as_str();
        Ok(match open.filter(|_| !is_open) {
            Some(open) => format!("start: (<[{open}]> {text} SPACE)? form\nSPACE: /\\n{{0,2}}/"),
            None => format!("start: {text} SPACE form\nSPACE: /\\n{{0,2}}/"),
        })
    }

    fn factory(&self) -> Result<ParserFactory, GrammarError> {
        let mut words = self.tokenizer.token_bytes().map_err(GrammarError::new)?;
        words.resize(self.vocab, Vec::new());
        let no_end = || GrammarError::new("the model has no token that ends an answer");
        let first_end = self.ends.first().ok_or_else(no_end)?;
        let info = TokRxInfo::new(self.vocab as u32, *first_end);
        let trie = TokTrie::from(&info, &words).with_eos_tokens(&self.ends);
        let env: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
        let mut factory = ParserFactory::new_simple(&env).map_err(GrammarError::new)?;
        factory.quiet().limits_mut().verbose_errors = false;
        Ok(factory)
    }
}
