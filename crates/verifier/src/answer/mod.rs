//! Whether a completion's answer is right, as a person would say.
//!
//! - [`ReferenceAnswer`]: a problem's answer, read once. [`ReferenceAnswer::judge`] looks at a completion.
//! - `rules`: what an answer is, where it stands and what ends it. **Begin there.**
//! - `find` finds it (`sentence`: in words, `figure`: a number, `layout`: in several lines), `read` reads it,
//!   `compare` compares it.
//! - `question` knows what the question offers, and `code` how SQL and shell commands are compared.
//! - `text` (characters and words), `formula` (where mathematics ends and words begin), `numerals` and
//!   `moment` serve these. Mathematics is read and compared by [`crate::math`].

mod code;
mod compare;
mod figure;
mod find;
mod formula;
mod layout;
mod moment;
mod numerals;
mod question;
mod read;
mod rules;
mod sentence;
mod several;
mod text;

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use regex::regex;

use crate::math::{
    Difference, Judgement, Outcome, Unjudged,
    equal::evaluate::rational,
    expr::{Delimiter, Expr, Relation},
    fuel::{self, Fuel},
};
use crate::number::{self, BigRational};
pub use numerals::Comma;
use read::Answer;

/// Words of the longest answer in words; more are a solution.
const MAX_WORDS: usize = 12;

/// A problem's answer, read once, when it is first asked for. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ReferenceAnswer(Arc<ReferenceText>);

#[derive(Debug)]
struct ReferenceText {
    text: String,
    comma: Comma,
    /// The answers, if several are right. The first of them then gives the meaning.
    several: Vec<ReferenceAnswer>,
    meaning: OnceLock<ReferenceMeaning>,
}

#[derive(Debug)]
struct ReferenceMeaning {
    answer: Answer,
    kind: Kind,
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

/// What a gold answer is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A number, a percentage, a quantity: `1,250`, `\frac{1}{2}`, `1e-7`, `5 cm`.
    Number,
    /// Any other expression: `3\sqrt{13}`, `2x + 3`.
    Expression,
    /// Several answers, in any order.
    List,
    /// A point, a vector or a matrix: the order counts.
    Point,
    /// A set of numbers: an interval, a union, an inequality.
    Interval,
    Equation,
    Letter,
    Text,
    /// It can't be compared, but with the same text; why.
    NotUnderstood(String),
}

impl fmt::Display for Kind {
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
            Self::NotUnderstood(_) => "not understood",
        })
    }
}

impl ReferenceAnswer {
    /// Reads a gold answer as the whole that it is. Only of a text with `####` or a box in it what
    /// these mark counts. A JSON list of texts has several answers, any of which is right.
    pub fn read(text: &str) -> Self {
        Self::read_with(text, Comma::Unknown)
    }

    fn new(text: &str, comma: Comma, several: Vec<Self>) -> Self {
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
                .get_or_init(|| ReferenceMeaning::of(text, *comma)),
        }
    }

    /// The answer as the data set has it.
    pub fn text(&self) -> &str {
        &self.0.text
    }

    /// What its commas were read as.
    pub fn comma(&self) -> Comma {
        self.0.comma
    }

    pub fn kind(&self) -> &Kind {
        &self.meaning().kind
    }

    /// Judges a completion. With its `question`, what was only copied from there is no answer.
    ///
    /// Time is linear in the completion's length to find its answer, and bounded from there on. Never
    /// panics.
    pub fn judge(&self, completion: &str, question: Option<&str>) -> Judgement {
        let (text, question) = (text::in_ascii(completion), question.map(text::in_ascii));
        let question = question.as_deref();
        let verification = self.judge_found(question, |reference, fuel| {
            find::Search {
                reference,
                question,
                fuel,
            }
            .answer(&text)
        });
        // A grid of numbers reads as mathematics, which has no lines.
        let is_open = verification.outcome != Outcome::Equal && !text.contains('[');
        let lines = is_open
            .then(|| layout::grid_in_lines(self.text()))
            .flatten();
        let in_lines = lines.map(|lines| Self::read(&lines).judge(completion, question));
        in_lines
            .filter(|other| other.outcome == Outcome::Equal)
            .unwrap_or(verification)
    }

    /// Judges what the last box of a completion holds, and nothing else.
    pub fn judge_box(&self, completion: &str) -> Judgement {
        let text = text::in_ascii(completion);
        self.judge_found(None, |_, fuel| {
            Some(Answer::read(&find::last_box(&text)?.0, false, fuel))
        })
    }

    /// Judges the last number of a completion, which must be exactly this answer.
    pub fn judge_last_number(&self, completion: &str) -> Judgement {
        let answer = number::last(completion);
        let outcome = match &self.meaning().number {
            None => Outcome::NotJudged(Unjudged::NotANumber(self.text().to_owned())),
            Some(reference) if answer.as_ref() == Some(reference) => Outcome::Equal,
            Some(_) if answer.is_none() => Outcome::Different(Difference::NoAnswer),
            Some(_) => Outcome::Different(Difference::Unequal),
        };
        let answer = answer.map(|number| number.to_string());
        Judgement { outcome, answer }
    }

    fn judge_found(
        &self,
        question: Option<&str>,
        find: impl FnOnce(&Answer, &mut Fuel) -> Option<Answer>,
    ) -> Judgement {
        let (reference, mut fuel) = (&self.meaning().answer, Fuel::new(fuel::VERDICT));
        let found = find(reference, &mut fuel);
        let outcome = match &found {
            None => Outcome::Different(Difference::NoAnswer),
            Some(answer) => {
                let parse_error = answer.parse_error.clone().filter(|_| answer.tree.is_none());
                let why = parse_error.map_or(Difference::Unequal, Difference::NotUnderstood);
                Outcome::of(compare::same(reference, answer, question, &mut fuel), why)
            }
        };
        let outcome = match self.kind() {
            _ if outcome == Outcome::Equal => outcome,
            Kind::NotUnderstood(_) if reference.key.is_empty() => {
                Outcome::NotJudged(Unjudged::NoReference)
            }
            Kind::NotUnderstood(why) => Outcome::NotJudged(Unjudged::ReferenceAnswer(why.clone())),
            _ => outcome,
        };
        let answer = found.map(|answer| answer.written);
        Judgement { outcome, answer }
    }
}

impl ReferenceMeaning {
    fn of(text: &str, comma: Comma) -> Self {
        let mut fuel = Fuel::new(fuel::VERDICT);
        let plain = text::in_ascii(text);
        // Grids may have the sign, too.
        let marked = plain.rsplit_once("#### ").map(|(_, answer)| answer.into());
        let written = marked
            .or_else(|| find::last_box(&plain).map(|(content, _)| content))
            .unwrap_or_else(|| plain.to_string());
        let answer = Answer::read(&comma.in_english(&written), false, &mut fuel);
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

fn kind(answer: &Answer, number: bool) -> Kind {
    let Some(tree) = &answer.tree else {
        // Other scripts set no spaces between words.
        let spaced = answer.text.split_whitespace().count();
        let words = spaced.max(answer.text.chars().count() / 12);
        return match &answer.parse_error {
            _ if answer.letter.is_some() => Kind::Letter,
            _ if answer.language.is_some() => Kind::Text,
            _ if words == 0 => Kind::NotUnderstood("it is empty".to_owned()),
            _ if words > MAX_WORDS && !answer.is_data() => {
                Kind::NotUnderstood(format!("it is a text of {words} words"))
            }
            Some(parse_error) if is_cut_off(&answer.text) && !answer.is_data() => {
                Kind::NotUnderstood(parse_error.to_string())
            }
            _ => Kind::Text,
        };
    };
    match tree {
        _ if number => Kind::Number,
        Expr::Percent(_) => Kind::Number,
        Expr::Text(_) => Kind::Text,
        Expr::Set(_) | Expr::PlusMinus { .. } => Kind::List,
        Expr::Matrix(_) => Kind::Point,
        Expr::Delimited { open, close, .. } if open == close && *open != Delimiter::Square => {
            Kind::Point
        }
        Expr::Delimited { .. } | Expr::SetOperation(..) | Expr::SetBuilder { .. } => Kind::Interval,
        Expr::Relation { operators, .. } if operators.iter().all(|o| *o == Relation::Equal) => {
            Kind::Equation
        }
        Expr::Relation { .. } | Expr::And(_) | Expr::Or(_) => Kind::Interval,
        _ => Kind::Expression,
    }
}

/// Whether a text that is no mathematics was meant to be: it has a command, or goes on behind its end.
fn is_cut_off(text: &str) -> bool {
    let count = |brackets: &str| text.chars().filter(|c| brackets.contains(*c)).count();
    text.contains('\\')
        || count("([{") != count(")]}")
        || regex!(r"(?: or| and|[,^_])$").is_match(text)
}

#[cfg(test)]
mod tests;
