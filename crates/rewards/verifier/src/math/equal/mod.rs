//! Decides whether two mathematical answers are equivalent.
//!
//! [`compare`] unwraps equations and dispatches on the answers' kinds, like math-verify's
//! `sympy_expr_eq`. `list` compares sets, points and intervals item by item, `line` compares sets
//! of reals by membership, `relation` compares equations and inequalities, and `matrix` compares
//! entry by entry. All of them end in `scalar`. There, `evaluate` and `functions` compute values,
//! exactly or in `f64` (`complex`), and `numeric` compares them at random points.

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

/// The strictness of the comparison. The fields are the parameters of math-verify's `verify`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// The number of decimal places that are compared when one side is a decimal.
    pub float_rounding: u32,
    /// If true, a reference answer that is an interval also accepts an inequality.
    pub set_relation: bool,
}

/// Why two answers can't be compared, or an expression has no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum CompareError {
    /// The value is undefined, as in a division by zero, or the rounding error is too large to tell
    /// whether it is defined.
    #[error("a value is undefined")]
    Undefined,
    #[error("a number is too large")]
    TooLarge,
    #[error(transparent)]
    OutOfFuel(#[from] OutOfFuel),
}

type Result<T, E = CompareError> = std::result::Result<T, E>;

/// Returns whether `answer` is equivalent to `reference`. As in math-verify, this is not symmetric:
/// a set as the reference answer accepts a tuple in any order, and an inequality accepts an
/// interval.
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
