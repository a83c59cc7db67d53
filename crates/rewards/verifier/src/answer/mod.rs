//! The general answer verifier, which aims to grade an answer as a human would.
//!
//! - [`ReferenceAnswer`] is an example's target, parsed once. [`ReferenceAnswer::verify`] checks a
//!   completion against it.
//! - `rules` defines what an answer is, where it is found and what ends it. **Start reading
//!   there.**
//! - `accents` allows names without their accents.
//! - `find` extracts the answer, with `sentence` for words, `figure` for numbers and `layout` for
//!   structured answers. `read` parses it, and `compare` compares it, with `nouns` for what it counts.
//! - `question` uses the labels and context in the question, and `code` compares SQL and shell
//!   commands.
//! - `text`, `formula`, `numerals` and `datetime` are helpers for normalization and parsing.
//!   Mathematical expressions are parsed and compared by [`crate::math`].

mod accents;
mod code;
mod compare;
mod datetime;
mod figure;
mod find;
mod formula;
mod layout;
mod nouns;
mod numerals;
mod question;
mod rating;
mod read;
mod rules;
mod sentence;
mod several;
mod text;

use std::{
    borrow::Cow,
    fmt,
    sync::{Arc, OnceLock},
};

use tina_reply::{ParsedReply, tags::reasoning_tag};

use crate::math::{
    Difference, UnscoredReason, Verification, VerifyOutcome,
    equal::evaluate::rational,
    expr::{Delimiter, Expr, Relation},
    fuel::{self, Fuel},
};
use crate::number::{self, BigRational};
use crate::pattern::patterns;
pub use numerals::CommaStyle;
use read::ParsedAnswer;

/// The maximum number of words in a reference answer. A longer text is treated as a worked
/// solution, not as an answer.
const MAX_WORDS: usize = 12;

patterns! {
    /// Matches a conjunction, a comma, `^` or `_` at the end of a text.
    /// Example: `3 or`.
    TRAILING_CONNECTIVE = r"(?: or| and|[,^_])$";
}

/// The reference answer (ground truth) of an example. It is parsed lazily, and is cheap to clone.
#[derive(Clone, Debug)]
pub struct ReferenceAnswer(Arc<ReferenceText>);

#[derive(Debug)]
struct ReferenceText {
    text: String,
    comma: CommaStyle,
    /// The accepted alternatives, if several answers are correct. The first alternative determines
    /// the [`ReferenceAnswerKind`].
    several: Vec<ReferenceAnswer>,
    meaning: OnceLock<ReferenceMeaning>,
}

#[derive(Debug)]
struct ReferenceMeaning {
    answer: ParsedAnswer,
    kind: ReferenceAnswerKind,
    number: Option<BigRational>,
}

impl Default for ReferenceAnswer {
    fn default() -> Self {
        Self::read("")
    }
}

impl PartialEq for ReferenceAnswer {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
    }
}

impl Eq for ReferenceAnswer {}

/// The kind of a reference answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReferenceAnswerKind {
    /// A number, a percentage, a quantity: `1,250`, `\frac{1}{2}`, `1e-7`, `5 cm`.
    Number,
    /// Any other expression, such as `3\sqrt{13}` or `2x + 3`.
    Expression,
    /// Several answers, in any order.
    List,
    /// A point, a vector or a matrix, in which order matters.
    Point,
    /// A set of numbers: an interval, a union, an inequality.
    Interval,
    Equation,
    Letter,
    Text,
    /// The answer could not be parsed, so it only matches identical text. The string says why
    /// parsing failed.
    Unparsable(String),
}

impl fmt::Display for ReferenceAnswerKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Number => "number",
            Self::Expression => "expression",
            Self::List => "list",
            Self::Point => "point or matrix",
            Self::Interval => "interval",
            Self::Equation => "equation",
            Self::Letter => "letter",
            Self::Text => "text",
            Self::Unparsable(_) => "not understood",
        })
    }
}

impl ReferenceAnswer {
    /// Creates a reference answer from the whole text. If the text contains `####` or a
    /// `\boxed{…}`, only the marked part is used. A compact JSON list of strings gives several
    /// answers, any of which is correct.
    pub fn read(text: &str) -> Self {
        Self::read_with(text, CommaStyle::Unknown)
    }

    fn new(text: &str, comma: CommaStyle, several: Vec<Self>) -> Self {
        Self(Arc::new(ReferenceText {
            text: text.to_owned(),
            comma,
            several,
            meaning: OnceLock::new(),
        }))
    }

    fn meaning(&self) -> &ReferenceMeaning {
        let ReferenceText { text, comma, .. } = &*self.0;
        match self.0.several.first() {
            Some(first) => first.meaning(),
            None => self
                .0
                .meaning
                .get_or_init(|| ReferenceMeaning::parse(text, *comma)),
        }
    }

    /// Returns the answer as it is written in the dataset.
    pub fn text(&self) -> &str {
        &self.0.text
    }

    /// Returns how commas between digits are interpreted.
    pub fn comma(&self) -> CommaStyle {
        self.0.comma
    }

    pub fn kind(&self) -> &ReferenceAnswerKind {
        &self.meaning().kind
    }

    /// Like [`Self::verify_reply`], for a completion whose reasoning is optional.
    pub fn verify(&self, completion: &str, question: Option<&str>) -> Verification {
        let prompt = question.unwrap_or_default();
        self.verify_reply(&ParsedReply::without_template(completion, prompt))
    }

    /// Verifies a reply. Neither its reasoning nor text that is merely copied from its prompt counts
    /// as an answer.
    ///
    /// Extraction takes time linear in the completion's length, and the comparison takes bounded
    /// time. This never panics.
    pub fn verify_reply(&self, reply: &ParsedReply<'_>) -> Verification {
        let Some(answer) = self.text_to_verify(reply) else {
            return self.unanswered();
        };
        let question = (!reply.prompt().is_empty()).then(|| text::in_ascii(reply.prompt()));
        let question = question.as_deref();
        let text = text::in_ascii(&answer);
        let name = &self.meaning().answer.text;
        let text = accents::in_name_spelling(&text, name, question.unwrap_or_default());
        let verification = self.verify_extracted(question, |reference, fuel| {
            find::AnswerExtractor {
                reference,
                question,
                fuel,
            }
            .answer(&text)
        });
        // A grid of numbers may have been misread as a mathematical expression, so also try
        // comparing it as text with one line per row.
        let is_open = verification.outcome != VerifyOutcome::Equal && !text.contains('[');
        if is_open && let Some(lines) = layout::grid_in_lines(self.text()) {
            let in_lines = Self::read(&lines).verify_reply(reply);
            if in_lines.outcome == VerifyOutcome::Equal {
                return in_lines;
            }
        }
        verification
    }

    /// Verifies only the content of the last `\boxed{…}` outside the completion's reasoning.
    pub fn verify_boxed(&self, reply: &ParsedReply<'_>) -> Verification {
        let Some(answer) = self.text_to_verify(reply) else {
            return self.unanswered();
        };
        let text = text::in_ascii(&answer);
        let text = accents::in_name_spelling(&text, &self.meaning().answer.text, reply.prompt());
        self.verify_extracted(None, |_, fuel| {
            Some(ParsedAnswer::read(&find::last_box(&text)?.0, false, fuel))
        })
    }

    /// Verifies the last number outside the completion's reasoning, which must equal this answer
    /// exactly.
    pub fn verify_last_number(&self, reply: &ParsedReply<'_>) -> Verification {
        let answer = self
            .text_to_verify(reply)
            .and_then(|answer| number::last(&answer));
        let outcome = match &self.meaning().number {
            None => VerifyOutcome::Unscored(UnscoredReason::NotANumber(self.text().to_owned())),
            Some(reference) if answer.as_ref() == Some(reference) => VerifyOutcome::Equal,
            Some(_) if answer.is_none() => VerifyOutcome::Different(Difference::NoAnswer),
            Some(_) => VerifyOutcome::Different(Difference::Unequal),
        };
        let answer = answer.map(|number| number.to_string());
        Verification { outcome, answer }
    }

    /// Returns the completion without its reasoning, or `None` if that leaves no answer.
    fn text_to_verify<'t>(&self, reply: &ParsedReply<'t>) -> Option<Cow<'t, str>> {
        // If the reference answer has reasoning tags itself, a copy of it must still be correct.
        if reasoning_tag().is_match(&self.meaning().answer.written) {
            return Some(reply.text().into());
        }
        reply.answer_from_last_tags()
    }

    /// Scores a completion without a reply. It is incorrect even if the reference answer can't be
    /// parsed, because no reading of the reference answer would match it.
    fn unanswered(&self) -> Verification {
        let outcome = if self.meaning().answer.key.is_empty() {
            VerifyOutcome::Unscored(UnscoredReason::NoReference)
        } else {
            VerifyOutcome::Different(Difference::NoAnswer)
        };
        Verification {
            outcome,
            answer: None,
        }
    }

    fn verify_extracted(
        &self,
        question: Option<&str>,
        find: impl FnOnce(&ParsedAnswer, &mut Fuel) -> Option<ParsedAnswer>,
    ) -> Verification {
        let (reference, mut fuel) = (&self.meaning().answer, Fuel::new(fuel::WORK_BUDGET));
        let found = find(reference, &mut fuel);
        let outcome = match &found {
            None => VerifyOutcome::Different(Difference::NoAnswer),
            Some(answer) => {
                let why = match (&answer.tree, &answer.parse_error) {
                    (None, Some(error)) => Difference::Unparsable(error.clone()),
                    _ => Difference::Unequal,
                };
                VerifyOutcome::from_comparison(
                    compare::same(reference, answer, question, &mut fuel),
                    why,
                )
            }
        };
        let outcome = match self.kind() {
            _ if outcome == VerifyOutcome::Equal => outcome,
            ReferenceAnswerKind::Unparsable(_) if reference.key.is_empty() => {
                VerifyOutcome::Unscored(UnscoredReason::NoReference)
            }
            ReferenceAnswerKind::Unparsable(why) => {
                VerifyOutcome::Unscored(UnscoredReason::ReferenceAnswer(why.clone()))
            }
            _ => outcome,
        };
        let answer = found.map(|answer| answer.written);
        Verification { outcome, answer }
    }
}

impl ReferenceMeaning {
    fn parse(text: &str, comma: CommaStyle) -> Self {
        let mut fuel = Fuel::new(fuel::WORK_BUDGET);
        // A reference answer may be a whole reply, whose reasoning has drafts of the result.
        let plain = text::in_ascii(ParsedReply::without_prompt(text).answer().unwrap_or(text));
        // GSM8K's answer marker `####` only counts with a space after it, because an ASCII grid may
        // also contain `####`.
        let marked = plain.rsplit_once("#### ").map(|(_, answer)| answer.into());
        let written = marked
            .or_else(|| find::last_box(&plain).map(|(content, _)| content))
            .unwrap_or_else(|| plain.to_string());
        let answer = ParsedAnswer::read(&comma.in_english(&written), false, &mut fuel);
        let tree = answer.tree.as_ref();
        let number = tree.and_then(|tree| rational(tree, &mut fuel).ok()?);
        let answer = answer.into_reference();
        Self {
            kind: kind(&answer, number.is_some()),
            answer,
            number,
        }
    }
}

fn kind(answer: &ParsedAnswer, number: bool) -> ReferenceAnswerKind {
    let Some(tree) = &answer.tree else {
        // Languages such as Chinese don't separate words with spaces, so also estimate the word
        // count from the number of characters.
        let spaced = answer.text.split_whitespace().count();
        let words = spaced.max(answer.text.chars().count() / 12);
        return match &answer.parse_error {
            _ if answer.letter.is_some() => ReferenceAnswerKind::Letter,
            _ if answer.language.is_some() => ReferenceAnswerKind::Text,
            _ if words == 0 => ReferenceAnswerKind::Unparsable("it is empty".to_owned()),
            _ if words > MAX_WORDS && !answer.is_data() => {
                ReferenceAnswerKind::Unparsable(format!("it is a text of {words} words"))
            }
            Some(parse_error) if is_cut_off(&answer.text) && !answer.is_data() => {
                ReferenceAnswerKind::Unparsable(parse_error.to_string())
            }
            _ => ReferenceAnswerKind::Text,
        };
    };
    match tree {
        _ if number => ReferenceAnswerKind::Number,
        Expr::Percent(_) => ReferenceAnswerKind::Number,
        Expr::Text(_) => ReferenceAnswerKind::Text,
        Expr::Set(_) | Expr::PlusMinus { .. } => ReferenceAnswerKind::List,
        Expr::Matrix(_) => ReferenceAnswerKind::Point,
        Expr::Delimited { open, close, .. } if open == close && *open != Delimiter::Square => {
            ReferenceAnswerKind::Point
        }
        Expr::Delimited { .. } | Expr::SetOperation(..) | Expr::SetBuilder { .. } => {
            ReferenceAnswerKind::Interval
        }
        Expr::Relation { operators, .. } if operators.iter().all(|o| *o == Relation::Equal) => {
            ReferenceAnswerKind::Equation
        }
        Expr::Relation { .. } | Expr::And(_) | Expr::Or(_) => ReferenceAnswerKind::Interval,
        _ => ReferenceAnswerKind::Expression,
    }
}

/// Returns whether an unparsable text looks like broken mathematics: it has a LaTeX command,
/// unbalanced brackets or a dangling operator.
fn is_cut_off(text: &str) -> bool {
    let count = |brackets: &str| text.chars().filter(|c| brackets.contains(*c)).count();
    text.contains('\\') || count("([{") != count(")]}") || TRAILING_CONNECTIVE.is_match(text)
}

#[cfg(test)]
mod tests;
