//! The `regex` reward: 1 if a regular expression matches anywhere in the completion. The engine
//! doesn't backtrack, so matching takes linear time.

use regex::RegexBuilder;
use tina_config_schema::{ConfigReader, FromNode, section, toml, tree::Node};

use crate::{CompletionView, RewardScore, Rule, RuleOutput};

/// The size limit of a compiled pattern in bytes. It rejects patterns such as `(a{1000}){1000}`.
const SIZE_LIMIT: usize = 1 << 20;

section! {
    /// 1 if a regular expression matches anywhere in the completion, else 0. Matching takes linear time.
    Regex {
        /// The regular expression, in the syntax of Rust's regex crate.
        #[public = Text]
        pattern: Pattern;
    }
}

impl Rule for Regex {
    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        score(&self.pattern.0, completion.reply.text()).into()
    }
}

fn score(regex: &regex::Regex, completion: &str) -> RewardScore {
    RewardScore::Scored(f64::from(regex.is_match(completion)))
}

/// A compiled regular expression from a config.
#[derive(Clone, Debug)]
pub struct Pattern(pub(crate) regex::Regex);

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl FromNode for Pattern {
    fn kind() -> String {
        "a regular expression".to_owned()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        match compile(&String::read(node, path, reader)?) {
            Ok(regex) => Some(Self(regex)),
            Err(error) => {
                let message = format!("the pattern can't be used: {error}");
                reader.report_error(path, Some(node.place), message);
                None
            }
        }
    }
    fn to_toml(&self) -> Option<toml::Value> {
        Some(self.0.as_str().into())
    }
}

fn compile(pattern: &str) -> Result<regex::Regex, regex::Error> {
    RegexBuilder::new(pattern)
        .size_limit(SIZE_LIMIT)
        .dfa_size_limit(SIZE_LIMIT)
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_match_anywhere_scores_one() {
        let regex = compile(r"(?s)<think>.*</think>\s*<answer>.*</answer>").expect("compiles");
        let good = "<think>\nhm\n</think>\n<answer>4</answer>";
        assert_eq!(score(&regex, good), RewardScore::Scored(1.0));
        assert_eq!(
            score(&regex, "<answer>4</answer>"),
            RewardScore::Scored(0.0)
        );
    }

    #[test]
    fn a_huge_pattern_is_refused() {
        assert!(compile("((a{500}){500}){500}").is_err());
        assert!(compile("(").is_err());
    }

    #[test]
    fn a_pathological_pattern_does_not_backtrack() {
        let regex = compile(r"(a+)+$").expect("compiles");
        let text = format!("{}b", "a".repeat(200_000));
        assert_eq!(score(&regex, &text), RewardScore::Scored(0.0));
    }
}
