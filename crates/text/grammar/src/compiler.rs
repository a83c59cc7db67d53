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
use tina_model_files::{ModelError, TextModel, Tokenizer};

use crate::{
    Delimiter, Grammar, GrammarError, GrammarState,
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
        let start = self.start_rule(prompt).map_err(GrammarError::new)?;
        let lark = format!("{start}\nform: {}", grammar.as_str());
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
    fn start_rule(&self, prompt: &[u32]) -> Result<String, ModelError> {
        // A tool call has no delimiters of an answer, so they are optional.
        let answer = self.tokenizer.reply_format().answer();
        let [open, close] = [&answer.open, &answer.close].map(|text| self.optional(text));
        let form = format!("{}form{}", open?, close?);

        let Some(block) = ReasoningBlock::after(prompt, &self.tokenizer)? else {
            return Ok(format!("start: {form}"));
        };
        let ReasoningBlock { tags, is_open } = block;
        let text = match token(tags.close, &self.tokenizer) {
            Some(close) => Grammar::text_up_to(tags.close, Some(close)),
            None => Delimiter::new(tags.close, &self.tokenizer)?.after_any_text(),
        };

        let mut reasoning = format!("{} SPACE", text.as_str());
        if !is_open {
            reasoning = format!("({} {reasoning})?", self.opening_tag(tags.open)?.as_str());
        }
        let close = &self.tokenizer.reply_format().reasoning().close;
        let space = if close.ends_with(' ') { " " } else { "\\n" };
        Ok(format!(
            "start: {reasoning} {form}\nSPACE: /{space}{{0,2}}/"
        ))
    }

    fn opening_tag(&self, tag: &str) -> Result<Grammar, ModelError> {
        if let Some(token) = token(tag, &self.tokenizer) {
            return Ok(Grammar::token(token));
        }
        // The whitespace after the tag is part of the free text, but that before it is not.
        let written = self.tokenizer.reply_format().reasoning().open.trim_end();
        let parts = Delimiter::new(written, &self.tokenizer)?.parts();
        Ok(Grammar::sequence(&parts))
    }

    /// Returns the part of a rule that allows a fixed text.
    fn optional(&self, text: &str) -> Result<String, ModelError> {
        let parts = Delimiter::new(text, &self.tokenizer)?.parts();
        if parts.is_empty() {
            return Ok(String::new());
        }
        Ok(format!(
            " {} ",
            Grammar::sequence(&parts).optional().as_str()
        ))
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
