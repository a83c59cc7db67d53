//! An expression's value: exactly while it is rational and not too long, else in `f64`, at a
//! point where its variables have numbers.

use super::{BigRational, Constant, Expr, Fuel, Function, Result, Stop, complex::Complex, shape};
use crate::hash;
use num_bigint::BigInt;
use num_integer::Integer;
use num_traits::{One, Signed, ToPrimitive, Zero};
use std::{cmp::Ordering, hash::Hash};

/// Bits of a numerator or denominator that is kept exactly: some 12,000 digits.
const BITS: u64 = 40_000;
/// Work of an operation on fractions that is done exactly: some 5,000 digits above and below.
const DEAREST: u64 = 9_000;
#[derive(Clone, Debug)]
pub(super) enum Number {
    Exact(BigRational),
    Near(Complex),
}

pub(super) type Value = Result<Number>;

/// Where variables lie.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) enum Point {
    Between(i64, i64),
    /// At a whole number from 2 on, one of so many: for factorials.
    Whole(u64),
}

/// The value of an expression that is a rational number by arithmetic alone; None where it is not,
/// is not known to be, is undefined, or is too long.
pub(crate) fn rational(expression: &Expr, fuel: &mut Fuel) -> Result<Option<BigRational>> {
    let mut evaluator = Evaluator::new(Point::Whole(1), fuel);
    evaluator.rational = true;
    match evaluator.value(expression) {
        Ok(Number::Exact(value)) => Ok(Some(value)),
        Err(stop @ Stop::OutOfFuel(_)) => Err(stop),
        _ => Ok(None),
    }
}

/// Work of one operation on rationals: the greatest common divisor's steps are what costs.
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

    /// The sign of a real number, as far as the error tells.
    pub(super) fn sign(&self) -> Ordering {
        match self {
            Self::Exact(value) => value.cmp(&BigRational::zero()),
            Self::Near(value) if value.may_be_zero() => Ordering::Equal,
            Self::Near(value) => value.sign(),
        }
    }

    /// A whole number, as far as the error tells.
    pub(super) fn whole(&self) -> Result<BigInt> {
        let whole = match self {
            Self::Exact(value) => value.is_integer().then(|| value.to_integer()),
            Self::Near(value) => value.whole(),
        };
        whole.ok_or(Stop::Undefined)
    }

    pub(super) fn count(&self) -> Result<u64> {
        let whole = self.whole()?;
        if whole.is_negative() {
            return Err(Stop::Undefined);
        }
        whole.to_u64().ok_or(Stop::TooLarge)
    }
}
#[derive(Debug)]
pub(super) struct Evaluator<'a> {
    /// Numbers that are not rational have no value.
    rational: bool,
    point: Point,
    /// Odd roots of negative numbers are real: ∛−8 = −2.
    pub(super) real_roots: bool,
    /// A number that isn't real was met: branches of roots and logarithms are a convention then.
    pub(super) left_reals: bool,
    /// An odd root of a negative number was met.
    pub(super) odd_root: bool,
    pub(super) fuel: &'a mut Fuel,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(point: Point, fuel: &'a mut Fuel) -> Self {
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
            Expr::Constant(Constant::E) => self.of_one(Function::Exp, &exact(1))?,
            Expr::Constant(Constant::I) => {
                self.leave_fractions()?;
                Number::Near(Complex::integer(1).turned())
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
                    self.of_one(Function::Exp, &exponent)?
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
            // Not a number.
            _ => return Err(Stop::Undefined),
        };
        self.left_reals |= !value.is_real();
        Ok(value)
    }

    /// Whether two values are the same; None where too little of them is known.
    pub(super) fn same(&mut self, one: &Number, other: &Number) -> Result<Option<bool>> {
        if let (Number::Exact(one), Number::Exact(other)) = (one, other) {
            return Ok(Some(one == other));
        }
        let (one, other) = (self.near(one)?, self.near(other)?);
        Ok(one.minus(&other)?.vanishes_beside(&one))
    }

    /// Goes on with numbers that are not rational, where these are wanted.
    fn leave_fractions(&mut self) -> Result<()> {
        if self.rational {
            return Err(Stop::Undefined);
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

    /// A number that looks random.
    fn variable(&mut self, name: impl Hash) -> Value {
        self.leave_fractions()?;
        let random = hash((name, self.point));
        Ok(match self.point {
            Point::Whole(count) => exact(2 + random % count),
            // Odd over a power of two: no accident makes it special.
            Point::Between(low, high) => {
                let part = BigInt::from((random >> 48) | 1) * (high - low);
                let value = BigRational::new(part + (BigInt::from(low) << 16), BigInt::one() << 16);
                Number::Exact(value)
            }
        })
    }

    /// What has no value (words, lists, functions of which only the name is known) as a number that
    /// looks random: the same for what is the same.
    fn code(&mut self, expression: &Expr) -> Result<u64> {
        if !matches!(expression, Expr::Text(_) | Expr::Call(Function::Named, _)) {
            match self.value(expression) {
                // Rounded, so that how it was computed says nothing.
                Ok(value) => return Ok(hash(self.near(&value)?.code())),
                Err(stop @ Stop::OutOfFuel(_)) => return Err(stop),
                Err(_) => {}
            }
        }
        // The node without its parts, then these.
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

    /// Values two by two, then these, and so on: each step may double the error's bound.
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
            Number::Exact(below) if below.is_zero() => Err(Stop::Undefined),
            Number::Exact(below) => self.times(a, Number::Exact(below.recip())),
            Number::Near(below) => Ok(Number::Near(self.near(&a)?.over(below)?)),
        }
    }

    /// An operation on whole numbers, on rational and on others. The first need no common divisor,
    /// which is what costs.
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
            (Number::Exact(a), Number::Exact(b)) if cost(a) + cost(b) <= DEAREST => {
                self.fuel.spend(cost(a) + cost(b))?;
                self.kept(exactly(a, b))
            }
            _ => {
                let (a, b) = (self.near(&a)?, self.near(&b)?);
                Ok(Number::Near(nearly(&a, &b)?))
            }
        }
    }

    /// Exactly, while it is not too long.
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
        let size = self.of_one(Function::Ln, &base)?;
        let size = self.times(size, exponent)?;
        self.of_one(Function::Exp, &size)
    }

    /// A power that is rational and not too long.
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
            // A negative number's root has several readings; those are not for here.
            if base.is_negative() || degree as u64 > BITS || cost(&base) > DEAREST / 2 {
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
        // One bit less: a power of two grows by its exponent alone.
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
