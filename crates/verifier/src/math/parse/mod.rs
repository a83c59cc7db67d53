//! From an answer's text to its tree.
//!
//! - `normalise`: what stands around an answer and says nothing. `lexer` (with `numbers`, `words`
//!   and `commands`): characters to tokens, LaTeX, Unicode and typed text alike.
//! - `list`, `pratt`, `atoms`, `functions`, `environments`: tokens to a tree, in one pass without
//!   going back, so that the work is linear in the text.
//!
//! What the reference understands by an answer is `latex2sympy2-extended`'s grammar behind
//! `math_normalization.py`; where it misreads (`1 1/4`, `7.02e5`, `12\,345`, `0.\overline{3}`), this
//! reads what was meant.

mod atoms;
mod commands;
mod environments;
mod functions;
mod lexer;
mod list;
mod names;
mod normalise;
mod numbers;
mod postfix;
mod pratt;
mod reader;
mod token;
mod words;

#[cfg(test)]
mod tests;

use super::{
    equal::shape,
    expr::{Constant, Delimiter, Expr, Function, Relation, SetOperation},
    fuel::{Fuel, OutOfFuel},
};
use crate::number::BigRational;
use list::{List, bare};
use pratt::{Inside, Parser, negated, power, quotient};
use token::{Location, Token};

/// In which language an answer is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// LaTeX, without its `$`.
    Latex,
    /// As typed: `3/4`, `2^10`, `1,000`.
    Plain,
}

/// Which slips are mended: the reference's `NormalizationConfig`. Where the reference needs a flag to
/// understand what this parser understands anyway, the flag changes nothing; `malformed_operators`
/// does, as the paper's configuration refuses `\frac12`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Repairs {
    /// Units and `\text` suffixes go.
    pub units: bool,
    /// `\frac12`, `\sqrt3` and the like are given their braces.
    pub malformed_operators: bool,
    /// Small slips: `x =` and `= x` with nothing on the other side. (`.5` and closing punctuation are
    /// read without it.)
    pub nits: bool,
    /// `a = b = c` keeps only the last side.
    pub equations: bool,
}

impl Repairs {
    /// All slips are mended, and all sides of an equation stay.
    pub(crate) const SLIPS: Self = Self {
        units: true,
        malformed_operators: true,
        nits: true,
        equations: false,
    };
}

/// Why a text has no tree.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("there is nothing to read")]
    Empty,
    #[error("not understood at character {at}: {message}")]
    Malformed { at: usize, message: String },
    #[error("nested too deeply")]
    TooDeep,
    #[error("a number with too many digits")]
    TooLarge,
    #[error(transparent)]
    OutOfFuel(#[from] OutOfFuel),
}

/// Whether a word is the name of a function: `sin`, `gcd`.
pub(crate) fn is_function(word: &str) -> bool {
    commands::function(word).is_some()
}

/// The digit that is written raised or lowered.
pub(crate) fn raised_digit(c: char) -> Option<char> {
    let (_, plain) = commands::script(c)?;
    Some(plain).filter(char::is_ascii_digit)
}

/// The value of the unsigned number that a text begins with, and its length. Thousands may be
/// set apart by commas too, but not by spaces, which in a text are more than that.
pub(crate) fn number(text: &str) -> Option<(BigRational, usize)> {
    let (token, length) = numbers::number(text, ',').ok()??;
    match token {
        Token::Digits(digits) => Some((numbers::integer(&digits).into(), length)),
        Token::Decimal(value) | Token::Exact(value) => Some((value, length)),
        _ => None,
    }
}

/// Levels that a tree may have.
const MAX_LEVELS: usize = 100;

pub(crate) fn parse(
    text: &str,
    syntax: Syntax,
    repairs: Repairs,
    fuel: &mut Fuel,
) -> Result<Expr, ParseError> {
    fuel.spend(text.len() as u64)?;
    let inside = normalise::inside(text);
    if inside.is_empty() {
        return Err(ParseError::Empty);
    }
    if words::is_prose(inside) {
        return Ok(Expr::Text(normalise::words(inside)));
    }
    if syntax == Syntax::Plain
        && let Some(decimal) = normalise::decimal_comma(inside)
    {
        return Ok(decimal);
    }
    let mut read = |part: &str| {
        read(part, repairs, fuel).map_err(|parse_error| match parse_error {
            ParseError::Malformed { at, message } => {
                // The character of the whole text, for a byte of its part.
                let at = part.as_ptr() as usize - text.as_ptr() as usize + at;
                let at = text.get(..at).map_or(0, |before| before.chars().count());
                ParseError::Malformed { at, message }
            }
            other => other,
        })
    };
    let last = normalise::last_side(inside);
    if let Some(last) = last.filter(|_| repairs.equations) {
        return read(last);
    }
    match (read(inside), last) {
        // As the reference does: what can't be read is not needed when only the last side counts.
        (Err(parse_error @ ParseError::Malformed { .. }), Some(last)) => {
            read(last).map_err(|_| parse_error)
        }
        (read, _) => read,
    }
}

/// An error names the byte where it is.
fn read(text: &str, repairs: Repairs, fuel: &mut Fuel) -> Result<Expr, ParseError> {
    let (tokens, locations) = lexer::tokens(text, fuel)?;
    let parser = Parser {
        tokens,
        locations,
        pos: 0,
        nesting: 0,
        inside: Inside::Top,
        angles: false,
        repairs,
        fuel: &mut *fuel,
    };
    let expr = parser.answer()?;
    // The parser bounds them to a few thousand on its own (nesting times chains).
    if shape::deeper_than(&expr, MAX_LEVELS, fuel)? {
        return Err(ParseError::TooDeep);
    }
    Ok(expr)
}
