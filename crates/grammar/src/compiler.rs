//! Compiles grammars against a model's vocabulary.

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
    reasoning::{ReasoningBlock, token},
};

/// The size of the LRU cache of compiled grammars. Each example of a dataset may have its own
/// grammar.
const MAX_CACHED_GRAMMARS: usize = 128;

/// Compiles and caches grammars for one model's vocabulary.
pub struct GrammarCompiler {
    tokenizer: Tokenizer,
    /// The number of logits.
    vocab: usize,
    /// The end-of-sequence token ids.
    eos_token_ids: Vec<u32>,
    /// llguidance's parser factory. It is created on first use, because building it reads the whole
    /// vocabulary.
    factory: OnceLock<Result<ParserFactory, GrammarError>>,
    /// The cache of compiled grammars, most recently used last.
    compiled: Mutex<Vec<(String, Matcher)>>,
}

impl fmt::Debug for GrammarCompiler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrammarCompiler").finish_non_exhaustive()
    }
}

impl GrammarCompiler {
    /// Creates a compiler for this model. The vocabulary is read when the first grammar is
    /// compiled.
    pub fn new(model: &TextModel) -> Self {
        Self {
            tokenizer: model.tokenizer.clone(),
            vocab: model.config.vocab_size,
            eos_token_ids: model.stop_token_ids.clone(),
            factory: OnceLock::new(),
            compiled: Mutex::default(),
        }
    }

    /// Returns the initial decoding state for a completion of this prompt. A reasoning model may
    /// first generate an unconstrained reasoning block.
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
        if compiled.len() > MAX_CACHED_GRAMMARS {
            compiled.remove(0);
        }
        Ok(state)
    }

    /// Returns the token mask that applied at each position of a completion. Fails if the
    /// completion doesn't match the grammar.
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

    /// Builds the Lark start rule: the grammar, preceded by a reasoning block for reasoning models.
    fn start_rule(&self, prompt: &[u32]) -> Result<String, GrammarError> {
        let thoughts = ReasoningBlock::after(prompt, &self.tokenizer).map_err(GrammarError::new)?;
        let Some(ReasoningBlock { tags, is_open }) = thoughts else {
            return Ok("start: form".to_owned());
        };
        let [open, close] = [tags.open, tags.close].map(|marker| token(marker, &self.tokenizer));
        let text = Grammar::text_up_to(tags.close, close);
        let text = text.as_str();
        Ok(match open {
            Some(open) if !is_open => {
                format!("start: (<[{open}]> {text} SPACE)? form\nSPACE: /\\n{{0,2}}/")
            }
            _ => format!("start: {text} SPACE form\nSPACE: /\\n{{0,2}}/"),
        })
    }

    fn factory(&self) -> Result<ParserFactory, GrammarError> {
        let mut words = self.tokenizer.token_bytes().map_err(GrammarError::new)?;
        words.resize(self.vocab, Vec::new());
        let no_end = || GrammarError::new("the model has no end-of-sequence token");
        let first_end = self.eos_token_ids.first().ok_or_else(no_end)?;
        let info = TokRxInfo::new(self.vocab as u32, *first_end);
        let trie = TokTrie::from(&info, &words).with_eos_tokens(&self.eos_token_ids);
        let env: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
        let mut factory = ParserFactory::new_simple(&env).map_err(GrammarError::new)?;
        factory.quiet().limits_mut().verbose_errors = false;
        Ok(factory)
    }
}
