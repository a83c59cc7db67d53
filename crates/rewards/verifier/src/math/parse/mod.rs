//! Parses the text of a mathematical answer into an expression tree.
//!
//! - `normalise` strips the decoration around an answer. `lexer`, with `numbers`, `words` and
//!   `commands`, tokenizes LaTeX, Unicode and plain text.
//! - `list`, `pratt`, `atoms`, `functions` and `environments` build the tree in one pass without
//!   backtracking, so the work is linear in the text.
//!
//! math-verify parses answers with `math_normalization.py` and the grammar of
//! `latex2sympy2-extended`. Where that grammar misreads an answer (`1 1/4`, `7.02e5`, `12\,345`,
//! `0.\overline{3}`), this parser gives the intended meaning.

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
use list::{List, unbracketed_list};
use pratt::{Inside, Parser, negated, power, quotient};
use token::{Location, Token};

/// The notation of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// LaTeX, without the `$` delimiters.
    Latex,
    /// Plain text, such as `3/4`, `2^10` or `1,000`.
    Plain,
}

/// Selects which mistakes in LaTeX are repaired, like math-verify's `NormalizationConfig`. The
/// parser accepts some mistakes even if their flag is off. It does obey `malformed_operators`,
/// because the Tina paper's configuration must reject `\frac12`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Repairs {
    /// Drops units and `\text` suffixes.
    pub units: bool,
    /// Accepts arguments without braces, as in `\frac12` or `\sqrt3`.
    pub malformed_operators: bool,
    /// Accepts a dangling `=`, as in `x =` or `= x`. (`.5` and trailing punctuation are always
    /// accepted.)
    pub nits: bool,
    /// Keeps only the last side of `a = b = c`.
    pub equations: bool,
}

impl Repairs {
    /// Enables all repairs, but keeps all sides of an equation.
    pub(crate) const DEFAULT: Self = Self {
        units: true,
        malformed_operators: true,
        nits: true,
        equations: false,
    };
}

/// The reason why a text could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("the text is empty")]
    Empty,
    #[error("syntax error at character {at}: {message}")]
    Malformed { at: usize, message: String },
    #[error("nested too deeply")]
    TooDeep,
    #[error("a number with too many digits")]
    TooLarge,
    #[error(transparent)]
    OutOfFuel(#[from] OutOfFuel),
}

/// Returns whether a word is a function name, such as `sin` or `gcd`.
pub(crate) fn is_function(word: &str) -> bool {
    commands::function(word).is_some()
}

/// Converts a superscript or subscript digit to ASCII.
pub(crate) fn raised_digit(c: char) -> Option<char> {
    let (_, plain) = commands::script(c)?;
    Some(plain).filter(char::is_ascii_digit)
}

/// Parses the unsigned number at the start of a text, and returns its value and length. Commas may
/// separate thousands, but spaces may not, because in prose they separate numbers.
pub(crate) fn number(text: &str) -> Option<(BigRational, usize)> {
    let (token, length) = numbers::number(text, ',').ok()??;
    match token {
        Token::Digits(digits) => Some((numbers::integer(&digits).into(), length)),
        Token::Decimal(value) | Token::Exact(value) => Some((value, length)),
        _ => None,
    }
}

/// The maximum depth of an expression tree.
const MAX_LEVELS: usize = 100;

pub(crate) fn parse(
    text: &str,
    syntax: Syntax,
    repairs: Repairs,
    fuel: &mut Fuel,
) -> Result<Expr, ParseError> {
    fuel.spend(text.len() as u64)?;
    let inside = normalise::strip_delimiters(text);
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
                // Convert the error's byte offset in the substring `part` to a character offset in
                // the whole text.
                let at = part.as_ptr() as usize - text.as_ptr() as usize + at;
                let at = text.get(..at).map_or(0, |before| before.chars().count());
                ParseError::Malformed { at, message }
            }
            other => other,
        })
    };
    let last = normalise::last_side(inside);
    if repairs.equations
        && let Some(last) = last
    {
        return read(last);
    }
    match (read(inside), last) {
        // As in math-verify, if a chain such as `a = b = c` doesn't parse, fall back to its last
        // side, `c`.
        (Err(parse_error @ ParseError::Malformed { .. }), Some(last)) => {
            read(last).map_err(|_| parse_error)
        }
        (read, _) => read,
    }
}

/// Parses a normalized text. Error positions are byte offsets.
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
    // Check the tree's depth separately, because the parser's own limits still allow a few thousand
    // levels (the nesting limit times the operator chain limit).
    if shape::deeper_than(&expr, MAX_LEVELS, fuel)? {
        return Err(ParseError::TooDeep);
    }
    Ok(expr)
}
