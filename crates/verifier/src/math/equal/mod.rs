//! Whether two answers are the same.
//!
//! Which module compares depends on the answers' kinds (a number, a set, a relation …). [`compare`]
//! unwraps equations and pairs kinds up, as the reference's `sympy_expr_eq` does; `list` compares
//! sets, points and intervals item by item; `line` compares sets of reals by which numbers they hold;
//! `relation` equations and inequalities; `matrix` entry by entry. All end at `scalar`: `evaluate` and
//! `functions` give a value, exactly or in `f64` (`complex`), `numeric` compares
//! values at random points.

mod compare;
mod complex;
pub(crate) mod evaluate;
mod functions;
mod line;
mod list;
mod matrix;
mod numeric;
mod relation;
mod scalar;
pub(crate) mod shape;
#[cfg(test)]
mod tests;

use super::{
    expr::{Constant, Delimiter, Expr, Function, Relation, SetOperation},
    fuel::{Fuel, OutOfFuel},
};
use crate::number::BigRational;
use evaluate::rational;

/// How strictly answers are compared: the reference's parameters of `verify`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// Decimals at which numbers compare when one side is a decimal.
    pub float_rounding: u32,
    /// An interval gold accepts an inequality.
    pub set_relation: bool,
}

/// Why two answers can't be compared, or an expression has no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Stop {
    /// Division by zero, the logarithm of zero and so on; or the error hides whether it is that.
    #[error("a value is undefined")]
    Undefined,
    #[error("a number is too large")]
    TooLarge,
    #[error(transparent)]
    OutOfFuel(#[from] OutOfFuel),
}

type Result<T, E = Stop> = std::result::Result<T, E>;

/// Whether `answer` is what `reference` asks for. Not symmetric where the reference is not: a set gold
/// takes any order, an inequality gold an interval.
pub(crate) fn equal(
    reference: &Expr,
    answer: &Expr,
    comparison: Comparison,
    fuel: &mut Fuel,
) -> Result<bool> {
    Comparer { comparison, fuel }.answers(reference, answer)
}

#[derive(Debug)]
struct Comparer<'a> {
    comparison: Comparison,
    fuel: &'a mut Fuel,
}

/// [`Iterator::any`] for a test that may fail.
pub(crate) fn try_any<T, E>(
    items: impl IntoIterator<Item = T>,
    mut test: impl FnMut(T) -> Result<bool, E>,
) -> Result<bool, E> {
    for item in items {
        if test(item)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// [`Iterator::all`] for a test that may fail.
fn try_all<T>(
    items: impl IntoIterator<Item = T>,
    mut test: impl FnMut(T) -> Result<bool>,
) -> Result<bool> {
    try_any(items, |item| Ok(!test(item)?)).map(|any_fails| !any_fails)
}
