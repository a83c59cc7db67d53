//! Evaluates an expression at a sample point for its variables. Arithmetic is exact while values
//! are rational and small enough, and otherwise uses `f64`.

use super::{
    BigRational, CompareError, Constant, Expr, Fuel, Function, Result, complex::Complex, shape,
};
use crate::hash;
use num_bigint::BigInt;
use num_integer::Integer;
use num_traits::{One, Signed, ToPrimitive, Zero};
use std::{cmp::Ordering, hash::Hash};

/// The maximum size of an exact numerator or denominator in bits, about 12,000 digits.
const BITS: u64 = 40_000;
/// The most that one exact operation on fractions may take from the verifier's work budget. The
/// limit allows about 5,000 digits in the numerator and denominator.
const MAX_EXACT_COST: u64 = 9_000;
#[derive(Clone, Debug)]
pub(super) enum Number {
    Exact(BigRational),
    Near(Complex),
}

pub(super) type Value = Result<Number>;

/// The range from which the values of variables are sampled.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) enum SamplePoint {
    Between(i64, i64),
    /// `Whole(n)` samples an integer from `2..2+n`. Factorials need integer arguments.
    Whole(u64),
}

/// Evaluates an expression with exact rational arithmetic. Returns `None` if the value is not known
/// to be rational, is undefined, or is too large.
pub(crate) fn rational(expression: &Expr, fuel: &mut Fuel) -> Result<Option<BigRational>> {
    let mut evaluator = Evaluator::new(SamplePoint::Whole(1), fuel);
    evaluator.rational = true;
    match evaluator.value(expression) {
        Ok(Number::Exact(value)) => Ok(Some(value)),
        Err(stop @ CompareError::OutOfFuel(_)) => Err(stop),
        _ => Ok(None),
    }
}

/// Returns how much of the verifier's work budget one operation on a rational uses. The GCD
/// computation dominates the cost.
pub(super) fn cost(value: &BigRational) -> u64 {
    let words = (value.numer().bits() + value.denom().bits()) / 64;
    2 + words * words / 16
}

pub(super) fn exact(value: impl Into<BigInt>) -> Number {
    Number::Exact(BigRational::from_integer(value.into()))
}

impl Number {
    pub(super) fn is_real(&self) -> bool {
        match self {
            Self::Exact(_) => true,
            Self::Near(value) => value.is_real(),
        }
    }

    /// Returns the sign of a real number. A value within the error bound of zero counts as zero.
    pub(super) fn sign(&self) -> Ordering {
        match self {
            Self::Exact(value) => value.cmp(&BigRational::zero()),
            Self::Near(value) if value.may_be_zero() => Ordering::Equal,
            Self::Near(value) => value.sign(),
        }
    }

    /// Converts the number to an integer, if it is one within the error bound.
    pub(super) fn to_integer(&self) -> Result<BigInt> {
        let whole = match self {
            Self::Exact(value) => value.is_integer().then(|| value.to_integer()),
            Self::Near(value) => value.to_integer(),
        };
        whole.ok_or(CompareError::Undefined)
    }

    pub(super) fn count(&self) -> Result<u64> {
        let whole = self.to_integer()?;
        if whole.is_negative() {
            return Err(CompareError::Undefined);
        }
        whole.to_u64().ok_or(CompareError::TooLarge)
    }
}
#[derive(Debug)]
pub(super) struct Evaluator<'a> {
    /// If true, evaluation fails on any value that is not exactly rational.
    rational: bool,
    point: SamplePoint,
    /// If true, odd roots of negative numbers are real: ∛−8 = −2.
    pub(super) real_roots: bool,
    /// Set once a non-real value occurs. Results may then depend on the branch cuts of roots and
    /// logarithms.
    pub(super) left_reals: bool,
    /// Set once an odd root of a negative number occurs.
    pub(super) odd_root: bool,
    pub(super) fuel: &'a mut Fuel,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(point: SamplePoint, fuel: &'a mut Fuel) -> Self {
        Self {
            rational: false,
            point,
            real_roots: false,
            left_reals: false,
            odd_root: false,
            fuel,
        }
    }
    pub(super) fn value(&mut self, expression: &Expr) -> Value {
        self.fuel.spend(1)?;
        let value = match expression {
            Expr::Number(value) | Expr::Decimal(value) => self.kept(value.clone())?,
            Expr::Constant(Constant::Pi) => {
                self.leave_fractions()?;
                Number::Near(Complex::pi())
            }
            Expr::Constant(Constant::E) => self.unary(Function::Exp, &exact(1))?,
            Expr::Constant(Constant::I) => {
                self.leave_fractions()?;
                Number::Near(Complex::integer(1).times_i())
            }
            Expr::Symbol(name) => self.variable(name)?,
            Expr::Call(Function::Named, _) | Expr::Text(_) => {
                self.leave_fractions()?;
                let code = self.code(expression)?;
                self.variable(code)?
            }
            Expr::Sum(items) => self.joined(items, 0, Self::plus)?,
            Expr::Product(items) => self.joined(items, 1, Self::times)?,
            Expr::Quotient(above, below) => {
                let (above, below) = (self.value(above)?, self.value(below)?);
                self.over(above, below)?
            }
            Expr::Negated(inner) => {
                let inner = self.value(inner)?;
                self.times(exact(-1), inner)?
            }
            Expr::Percent(inner) => {
                let inner = self.value(inner)?;
                self.over(inner, exact(100))?
            }
            Expr::Power(base, exponent) => {
                let exponent = self.value(exponent)?;
                if **base == Expr::Constant(Constant::E) {
                    self.unary(Function::Exp, &exponent)?
                } else {
                    let base = self.value(base)?;
                    self.power(base, exponent)?
                }
            }
            Expr::Call(function, items) => {
                let values = items.iter().map(|item| self.value(item));
                let values = values.collect::<Result<Vec<Number>>>()?;
                self.call(*function, &values)?
            }
            // Sets, relations and matrices have no numeric value.
            _ => return Err(CompareError::Undefined),
        };
        self.left_reals |= !value.is_real();
        Ok(value)
    }

    /// Returns whether two values are equal, or `None` if the error is too large to decide.
    pub(super) fn same(&mut self, one: &Number, other: &Number) -> Result<Option<bool>> {
        if let (Number::Exact(one), Number::Exact(other)) = (one, other) {
            return Ok(Some(one == other));
        }
        let (one, other) = (self.near(one)?, self.near(other)?);
        Ok(one.minus(&other)?.is_negligible(&one))
    }

    /// Deducts the cost of a floating-point operation from the work budget. Fails if the evaluation
    /// must stay exactly rational.
    fn leave_fractions(&mut self) -> Result<()> {
        if self.rational {
            return Err(CompareError::Undefined);
        }
        Ok(self.fuel.spend(4)?)
    }

    pub(super) fn near(&mut self, value: &Number) -> Result<Complex> {
        self.leave_fractions()?;
        match value {
            Number::Exact(value) => Complex::rational(value),
            Number::Near(value) => Ok(*value),
        }
    }

    /// Returns a deterministic pseudo-random value for a variable at the current sample point.
    fn variable(&mut self, name: impl Hash) -> Value {
        self.leave_fractions()?;
        let random = hash((name, self.point));
        Ok(match self.point {
            SamplePoint::Whole(count) => exact(2 + random % count),
            // An odd numerator over a power of two avoids special values such as integers.
            SamplePoint::Between(low, high) => {
                let part = BigInt::from((random >> 48) | 1) * (high - low);
                let value = BigRational::new(part + (BigInt::from(low) << 16), BigInt::one() << 16);
                Number::Exact(value)
            }
        })
    }

    /// Hashes an expression that has no numeric value (text, lists, unknown functions), so that
    /// equal expressions get the same pseudo-random value.
    fn code(&mut self, expression: &Expr) -> Result<u64> {
        if !matches!(expression, Expr::Text(_) | Expr::Call(Function::Named, _)) {
            match self.value(expression) {
                // The value is rounded, so that the hash doesn't depend on how it was computed.
                Ok(value) => return Ok(hash(self.near(&value)?.code())),
                Err(stop @ CompareError::OutOfFuel(_)) => return Err(stop),
                Err(_) => {}
            }
        }
        // Hash the node without its children first, and then the children.
        let mut node = expression.clone();
        for part in shape::children_mut(&mut node) {
            *part = Expr::default();
        }
        let mut codes = vec![hash(format!("{node:?}"))];
        for child in shape::children(expression) {
            codes.push(self.code(child)?);
        }
        Ok(hash(codes))
    }

    /// Combines the operands pairwise, as a balanced tree, because each level of operations may
    /// double the error bound.
    fn joined(
        &mut self,
        items: &[Expr],
        neutral: i64,
        join: fn(&mut Self, Number, Number) -> Value,
    ) -> Value {
        match items {
            [] => Ok(exact(neutral)),
            [one] => self.value(one),
            several => {
                let (left, right) = several.split_at(several.len() / 2);
                let left = self.joined(left, neutral, join)?;
                let right = self.joined(right, neutral, join)?;
                join(self, left, right)
            }
        }
    }

    pub(super) fn plus(&mut self, a: Number, b: Number) -> Value {
        self.both(a, b, |a, b| a + b, |a, b| a + b, Complex::plus)
    }

    pub(super) fn minus(&mut self, a: Number, b: Number) -> Value {
        self.both(a, b, |a, b| a - b, |a, b| a - b, Complex::minus)
    }

    pub(super) fn times(&mut self, a: Number, b: Number) -> Value {
        self.both(a, b, |a, b| a * b, |a, b| a * b, Complex::times)
    }

    pub(super) fn over(&mut self, a: Number, b: Number) -> Value {
        match &b {
            Number::Exact(below) if below.is_zero() => Err(CompareError::Undefined),
            Number::Exact(below) => self.times(a, Number::Exact(below.recip())),
            Number::Near(below) => Ok(Number::Near(self.near(&a)?.over(below)?)),
        }
    }

    /// Applies a binary operation with integer, rational or floating-point arithmetic. Integers
    /// have a separate code path, which avoids the expensive GCD computation of rationals.
    fn both(
        &mut self,
        a: Number,
        b: Number,
        whole: fn(&BigInt, &BigInt) -> BigInt,
        exactly: fn(&BigRational, &BigRational) -> BigRational,
        nearly: fn(&Complex, &Complex) -> Result<Complex>,
    ) -> Value {
        match (&a, &b) {
            (Number::Exact(a), Number::Exact(b)) if a.is_integer() && b.is_integer() => {
                self.fuel
                    .spend(2 + a.numer().bits() * b.numer().bits() / (64 * 64 * 64))?;
                self.kept(whole(a.numer(), b.numer()).into())
            }
            (Number::Exact(a), Number::Exact(b)) if cost(a) + cost(b) <= MAX_EXACT_COST => {
                self.fuel.spend(cost(a) + cost(b))?;
                self.kept(exactly(a, b))
            }
            _ => {
                let (a, b) = (self.near(&a)?, self.near(&b)?);
                Ok(Number::Near(nearly(&a, &b)?))
            }
        }
    }

    /// Returns a rational as an exact value, or as a floating-point approximation if it has too
    /// many digits.
    pub(super) fn kept(&mut self, value: BigRational) -> Value {
        let is_long = value.numer().bits().max(value.denom().bits()) > BITS;
        let value = Number::Exact(value);
        if is_long {
            return self.near(&value).map(Number::Near);
        }
        Ok(value)
    }

    pub(super) fn power(&mut self, base: Number, exponent: Number) -> Value {
        if let Number::Exact(times) = &exponent {
            if let Number::Exact(base) = &base
                && let Some(value) = self.exact_power(base, times)?
            {
                return Ok(Number::Exact(value));
            }
            if times.is_integer() && times.numer().bits() <= 6 {
                let power =
                    self.multiplied(&base, times.numer().iter_u64_digits().next().unwrap_or(0))?;
                if times.is_negative() {
                    return self.over(exact(1), power);
                }
                return Ok(power);
            }
            let odd = times.denom().is_odd() && !times.is_integer();
            if odd && base.is_real() && base.sign().is_lt() {
                self.odd_root = true;
                if self.real_roots {
                    let sign = if times.numer().is_odd() { -1 } else { 1 };
                    let base = self.times(exact(-1), base)?;
                    let value = self.power(base, exponent)?;
                    return self.times(exact(sign), value);
                }
            }
        }
        let size = self.unary(Function::Ln, &base)?;
        let size = self.times(size, exponent)?;
        self.unary(Function::Exp, &size)
    }

    /// Computes a power exactly if the result is rational and small enough.
    fn exact_power(
        &mut self,
        base: &BigRational,
        exponent: &BigRational,
    ) -> Result<Option<BigRational>> {
        if base.is_one() || exponent.is_zero() {
            return Ok(Some(BigRational::one()));
        }
        if base.is_zero() {
            return Ok(exponent.is_positive().then(BigRational::zero));
        }
        let (Some(times), Some(degree)) = (exponent.numer().to_i32(), exponent.denom().to_i32())
        else {
            return Ok(None);
        };
        let mut base = base.clone();
        if degree > 1 {
            // Roots of negative numbers are ambiguous, and are left to the caller.
            if base.is_negative() || degree as u64 > BITS || cost(&base) > MAX_EXACT_COST / 2 {
                return Ok(None);
            }
            self.fuel.spend(20 + 4 * cost(&base))?;
            let of = |part: &BigInt| part.nth_root(degree as u32);
            let root = BigRational::new_raw(of(base.numer()), of(base.denom()));
            if root.pow(degree) != base {
                return Ok(None);
            }
            base = root;
        }
        // Subtract one from the bit length, so that the estimated size of the result is exact when
        // the base is a power of two.
        let bits = base.numer().bits().max(base.denom().bits()) - 1;
        let bits = bits * u64::from(times.unsigned_abs());
        if bits > BITS {
            return Ok(None);
        }
        self.fuel.spend(4 + (bits / 64).pow(2) / 200)?;
        Ok(Some(base.pow(times)))
    }

    fn multiplied(&mut self, base: &Number, times: u64) -> Value {
        if times == 0 {
            return Ok(exact(1));
        }
        let half = self.multiplied(base, times / 2)?;
        let square = self.times(half.clone(), half)?;
        if times.is_odd() {
            return self.times(square, base.clone());
        }
        Ok(square)
    }
}
