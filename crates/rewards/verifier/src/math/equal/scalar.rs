//! Compares two numbers, or two expressions in variables.

use super::{
    BigRational, CompareError, Comparer, Constant, Expr, Function, Result, evaluate::cost, numeric,
    rational, shape, try_all,
};
use num_bigint::BigInt;
use num_traits::Signed;

impl Comparer<'_> {
    /// Compares numbers, expressions and words.
    pub(super) fn scalars(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        self.fuel.spend(2)?;
        if reference == answer {
            return Ok(true);
        }
        match (
            without_percent_sign(reference),
            without_percent_sign(answer),
        ) {
            (Some(a), Some(b)) => return self.scalars(&a, &b),
            // 9% also matches 9.
            (Some(a), None) if self.same_value(&a, answer)? => return Ok(true),
            (None, Some(b)) if self.same_value(&b, reference)? => return Ok(true),
            _ => {}
        }
        let are_words = |kind: fn(&Expr) -> bool| kind(reference) || kind(answer);
        if are_words(|side| matches!(side, Expr::Text(_) | Expr::Symbol(_)))
            && let (Some(ours), Some(theirs)) = (shape::word(reference), shape::word(answer))
            && ours == theirs
        {
            return Ok(true);
        }
        if are_words(|side| matches!(side, Expr::Text(_))) {
            return Ok(false);
        }
        if (shape::is_decimal(reference) || shape::is_decimal(answer))
            && shape::is_constant(reference)
            && shape::is_constant(answer)
        {
            return self.rounded(reference, answer);
        }
        self.same_value(reference, answer)
    }

    /// Compares two values without the special rules for decimals and percentages.
    pub(super) fn same_value(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        if reference == answer {
            return Ok(true);
        }
        if let (Some(a), Some(b)) = (
            rational(reference, self.fuel)?,
            rational(answer, self.fuel)?,
        ) {
            return Ok(a == b);
        }
        if infinity(reference).is_some() || infinity(answer).is_some() {
            return Ok(infinity(reference) == infinity(answer));
        }
        match numeric::same(reference, answer, self.fuel) {
            Err(CompareError::TooLarge) => self.compare_huge_values(reference, answer),
            same => same,
        }
    }

    /// Compares values of which one is too large to compute, such as `9^(9^(9^9))` and 7.
    fn compare_huge_values(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        if let (Expr::Power(base, exponent), Expr::Power(other, another)) = (reference, answer)
            && base == other
        {
            return self.same_value(exponent, another);
        }
        for (tower, other) in [(reference, answer), (answer, reference)] {
            if self.is_tower(tower)? && numeric::constant(other, self.fuel).is_ok() {
                return Ok(false);
            }
        }
        Err(CompareError::TooLarge)
    }

    /// Returns whether a constant is a power tower or a factorial that is too large to compute.
    fn is_tower(&mut self, constant: &Expr) -> Result<bool> {
        self.fuel.spend(1)?;
        if !matches!(
            numeric::constant(constant, self.fuel),
            Err(CompareError::TooLarge)
        ) {
            return Ok(false);
        }
        match constant {
            Expr::Power(..) | Expr::Negated(_) | Expr::Call(Function::Factorial, _) => {
                try_all(shape::children(constant), |part| {
                    Ok(numeric::constant(part, self.fuel).is_ok() || self.is_tower(part)?)
                })
            }
            _ => Ok(false),
        }
    }

    /// Compares two constants, one of them a decimal, to `float_rounding` decimal places. Tiny
    /// values must also agree in their leading digits, so 0.0000001 doesn't match 0.0000002.
    fn rounded(&mut self, reference: &Expr, answer: &Expr) -> Result<bool> {
        let reference = numeric::real(reference, self.fuel)?;
        let Some((a, b)) = reference.zip(numeric::real(answer, self.fuel)?) else {
            return Ok(false);
        };
        self.fuel.spend(2 * (cost(&a) + cost(&b)))?;
        let apart = (&a - &b).abs() * BigInt::from(2);
        let unit = last_decimal(self.comparison.float_rounding);
        let size = a.abs().max(b.abs());
        let is_tiny = &size * &size < unit;
        Ok(apart <= unit && !(is_tiny && apart * BigInt::from(200) > size))
    }
}

/// Returns 10^-decimals.
pub(super) fn last_decimal(decimals: u32) -> BigRational {
    BigRational::new(1.into(), BigInt::from(10).pow(decimals))
}

/// Removes the percent sign from a percentage, so `-9%` gives -9. Returns `None` for any other
/// expression.
fn without_percent_sign(expression: &Expr) -> Option<Expr> {
    match expression {
        Expr::Percent(inner) => Some((**inner).clone()),
        Expr::Negated(inner) => {
            without_percent_sign(inner).map(|inner| Expr::Negated(Box::new(inner)))
        }
        _ => None,
    }
}

/// Returns `Some(true)` for plus infinity and `Some(false)` for minus infinity.
pub(super) fn infinity(expression: &Expr) -> Option<bool> {
    match expression {
        Expr::Constant(Constant::Infinity) => Some(true),
        Expr::Negated(inner) => infinity(inner).map(|plus| !plus),
        _ => None,
    }
}
