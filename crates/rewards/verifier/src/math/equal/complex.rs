//! Complex numbers in `f64` with an error bound. Two values differ only if their difference exceeds
//! the bound.

use std::{
    cmp::Ordering,
    f64::consts::{LN_2, PI},
};

use num_bigint::BigInt;
use num_traits::{FromPrimitive, One, ToPrimitive};

use super::{CompareError, Result};
use crate::number::BigRational;

/// The largest binary exponent. Larger numbers are reported as too large.
const LARGEST: i64 = 1 << 40;
/// The relative rounding error that one operation may add.
const ROUNDING: f64 = 4.0 * f64::EPSILON;

/// A complex number with the value `(re+im·i)·2^exponent`. The real and imaginary parts each have
/// an error of at most `error·2^exponent`. The exponent is stored separately, because answers such
/// as `2^20000·π` overflow `f64`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Complex {
    re: f64,
    im: f64,
    error: f64,
    exponent: i64,
}

/// Returns 2^exponent. Very small results underflow to 0.
fn power_of_two(exponent: i64) -> f64 {
    (exponent.clamp(-2000, 1000) as f64).exp2()
}

impl Complex {
    /// Creates a number, and rescales it so that the larger of `|re|` and `|im|` is between 1 and
    /// 2.
    fn new(re: f64, im: f64, error: f64, exponent: i64) -> Result<Self> {
        // An imaginary part within the error bound is treated as 0, so that real numbers stay real.
        let im = if im.abs() <= error { 0.0 } else { im };
        let size = re.abs().max(im.abs());
        let up = size.max(error).log2().floor();
        if size == 0.0 && error == 0.0 {
            return Ok(Self::integer(0));
        }
        let scale = (-up).exp2();
        let exponent = exponent + up as i64;
        let value = Self {
            re: re * scale,
            im: im * scale,
            error: (error + size * ROUNDING) * scale,
            exponent,
        };
        if !up.is_finite() || exponent.abs() > LARGEST {
            return Err(CompareError::TooLarge);
        }
        Ok(value)
    }

    pub(super) fn integer(value: i32) -> Self {
        Self {
            re: value.into(),
            ..Self::default()
        }
    }

    pub(super) fn rational(value: &BigRational) -> Result<Self> {
        // Use the leading 60 bits of the numerator and of the denominator.
        let leading = |part: &BigInt| {
            let surplus = part.bits().saturating_sub(60);
            let bits = (part >> surplus).to_f64();
            (bits.unwrap_or(f64::NAN), surplus as i64)
        };
        let (above, up) = leading(value.numer());
        let (below, down) = leading(value.denom());
        Self::new(above / below, 0.0, 0.0, up - down)
    }

    /// Multiplies the real or imaginary part by `2^exponent`. The result may underflow or overflow.
    fn part(&self, part: f64) -> f64 {
        part * power_of_two(self.exponent)
    }

    pub(super) fn pi() -> Self {
        Self {
            re: PI,
            error: f64::EPSILON,
            ..Self::integer(0)
        }
    }

    pub(super) fn is_real(&self) -> bool {
        self.im == 0.0
    }

    fn size(&self) -> f64 {
        self.re.hypot(self.im)
    }

    /// Returns whether zero is within the error bound.
    pub(super) fn may_be_zero(&self) -> bool {
        self.size() <= 2.0 * self.error
    }

    /// Returns whether this value is negligible compared with `other`, or `None` if the error is
    /// too large to decide.
    pub(super) fn is_negligible(&self, other: &Self) -> Option<bool> {
        let share = power_of_two(self.exponent - other.exponent.max(0));
        if !self.may_be_zero() {
            return Some(false);
        }
        (self.error * share < 1e-7).then_some(true)
    }

    /// Returns the sign of the real part, ignoring the error bound.
    pub(super) fn sign(&self) -> Ordering {
        self.re.total_cmp(&0.0)
    }

    /// Converts a real number to a rational, ignoring the error bound. Returns `None` if it is not
    /// real or its exponent is too large.
    pub(super) fn to_rational(self) -> Option<BigRational> {
        const BITS: i64 = 60;
        let digits = BigInt::from((self.re * power_of_two(BITS)) as i64);
        match self.exponent - BITS {
            _ if !self.is_real() => None,
            up @ 0..=10_000 => Some(BigRational::from_integer(digits << up)),
            down @ -10_000..0 => Some(BigRational::new(digits, BigInt::one() << -down)),
            _ => None,
        }
    }

    /// Returns the integer that this value equals within the error bound, if any.
    pub(super) fn to_integer(self) -> Option<BigInt> {
        let value = self.part(self.re);
        let is_whole = (value - value.round()).abs() <= 2.0 * self.part(self.error);
        if is_whole { self.floor() } else { None }
    }

    /// Returns the floor of a real number, or `None` if the error is 1e-6 or more.
    pub(super) fn floor(&self) -> Option<BigInt> {
        let (value, error) = (self.part(self.re), 2.0 * self.part(self.error));
        let near = value.round();
        let is_near = (value - near).abs() <= error;
        let floor = if is_near { near } else { value.floor() };
        if self.is_real() && error < 1e-6 {
            BigInt::from_f64(floor)
        } else {
            None
        }
    }

    /// Formats the number with rounding, so that equal values give the same string even if they
    /// were computed with different rounding errors.
    pub(super) fn code(&self) -> String {
        // If the real or imaginary part is negligible compared with the other part, treat it as 0.
        let digits = |part: f64| if part.abs() < 1e-9 { 0.0 } else { part };
        let [re, im] = [self.re, self.im].map(|part| self.part(digits(part)));
        format!("{re:.8e} {im:.8e}")
    }

    /// Returns a copy with new real and imaginary parts, and the same exponent and error bound. The
    /// new parts must have the same magnitude as the old ones.
    fn with(&self, re: f64, im: f64) -> Self {
        Self { re, im, ..*self }
    }

    pub(super) fn conjugate(&self) -> Self {
        self.with(self.re, 0.0 - self.im)
    }

    /// Multiplies by i.
    pub(super) fn times_i(&self) -> Self {
        self.with(0.0 - self.im, self.re)
    }

    pub(super) fn imaginary(&self) -> Self {
        self.with(self.im, 0.0)
    }

    pub(super) fn plus(&self, other: &Self) -> Result<Self> {
        let exponent = self.exponent.max(other.exponent);
        let [a, b] = [self, other].map(|z| power_of_two(z.exponent - exponent));
        let (re, im) = (a * self.re + b * other.re, a * self.im + b * other.im);
        // Account for cancellation when the terms nearly sum to zero.
        let lost = ROUNDING * (a * self.size()).max(b * other.size());
        Self::new(re, im, a * self.error + b * other.error + lost, exponent)
    }

    pub(super) fn minus(&self, other: &Self) -> Result<Self> {
        self.plus(&other.with(-other.re, -other.im))
    }

    pub(super) fn times(&self, other: &Self) -> Result<Self> {
        let re = self.re * other.re - self.im * other.im;
        let im = self.re * other.im + self.im * other.re;
        let [ours, theirs] = [self, other].map(|z| z.size() + z.error);
        let error = ours * other.error + theirs * self.error + ROUNDING * ours * theirs;
        Self::new(re, im, error, self.exponent + other.exponent)
    }

    pub(super) fn over(&self, other: &Self) -> Result<Self> {
        if other.may_be_zero() {
            return Err(CompareError::Undefined);
        }
        let norm = other.re * other.re + other.im * other.im;
        let size = norm.sqrt();
        let error = other.error / (norm - other.error * size) + ROUNDING / size;
        let (re, im) = (other.re / norm, -other.im / norm);
        self.times(&Self::new(re, im, error, -other.exponent)?)
    }

    pub(super) fn exp(&self) -> Result<Self> {
        let (re, im) = (self.part(self.re), self.part(self.im));
        let error = self.part(self.error) + ROUNDING * (re.abs() + im.abs() + 1.0);
        if re.abs() > LARGEST as f64 || error > 0.01 {
            return Err(CompareError::TooLarge);
        }
        let twos = (re / LN_2).round();
        let size = (re - twos * LN_2).exp();
        let (re, im, error) = (size * im.cos(), size * im.sin(), size * error.exp_m1());
        Self::new(re, im, error, twos as i64)
    }

    /// Returns the principal value of the natural logarithm.
    pub(super) fn ln(&self) -> Result<Self> {
        if self.may_be_zero() {
            return Err(CompareError::Undefined);
        }
        let twos = self.exponent as f64 * LN_2;
        let error = 2.0 * self.error / self.size() + ROUNDING * (twos.abs() + 1.0);
        Self::new(self.size().ln() + twos, self.im.atan2(self.re), error, 0)
    }

    /// Returns the sine and cosine, using sin z = −i sinh iz and cos z = cosh iz.
    pub(super) fn sin_cos(&self) -> Result<(Self, Self)> {
        let (sinh, cosh) = self.times_i().sinh_cosh()?;
        Ok((Self::integer(0).minus(&sinh.times_i())?, cosh))
    }

    /// Returns the hyperbolic sine and cosine, which are (eᶻ ∓ e⁻ᶻ) / 2.
    pub(super) fn sinh_cosh(&self) -> Result<(Self, Self)> {
        let up = self.exp()?;
        let down = Self::integer(1).over(&up)?;
        let half = |sum: Self| Self {
            exponent: sum.exponent - 1,
            ..sum
        };
        Ok((half(up.minus(&down)?), half(up.plus(&down)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn close(value: &Complex, expected: f64) {
        let far = (value.part(value.re) - expected).abs();
        assert!(
            value.is_real() && far <= 1e-13 * expected.abs().max(1.0),
            "{value:?} is not {expected}"
        );
    }

    fn real(value: f64) -> Complex {
        Complex::new(value, 0.0, 0.0, 0).unwrap()
    }

    /// Computes 2^exponent through the logarithm.
    fn power(exponent: f64) -> Complex {
        let logarithm = real(2.0).ln().unwrap().times(&real(exponent));
        logarithm.unwrap().exp().unwrap()
    }

    #[test]
    fn elementary_functions_agree_with_f64() {
        for x in [
            -30.5, -2.0, -0.75, -1e-9, 0.0, 1e-12, 0.3, 0.9, 1.0, 2.5, 17.0, 300.25,
        ] {
            let value = real(x);
            close(&value.exp().unwrap(), x.exp());
            let (sin, cos) = value.sin_cos().unwrap();
            close(&sin, x.sin());
            close(&cos, x.cos());
            let slope = Complex::integer(1).plus(&value.times_i()).unwrap();
            close(&slope.ln().unwrap().imaginary(), x.atan());
            if x > 0.0 {
                close(&value.ln().unwrap(), x.ln());
            }
        }
        close(&Complex::pi(), PI);
    }

    #[test]
    fn identities_hold_within_the_bound_and_the_bound_is_small() {
        let vanishes = |value: Complex| value.is_negligible(&Complex::integer(1)) == Some(true);
        for x in [0.1, 0.7, 1.3, 5.0, 123.456] {
            let value = real(x);
            let (sin, cos) = value.sin_cos().unwrap();
            let squares = [&sin, &cos].map(|part| part.times(part).unwrap());
            let one = squares[0].plus(&squares[1]).unwrap();
            assert!(vanishes(one.minus(&Complex::integer(1)).unwrap()), "{x}");
            let back = value.ln().unwrap().exp().unwrap();
            assert!(vanishes(back.minus(&value).unwrap()), "{x}");
        }
    }

    #[test]
    fn sizes_beyond_f64_are_told_apart() {
        for exponent in [-100_000.0, -99.0, 99.0, 100_000.0] {
            let difference = power(exponent).minus(&power(exponent + 1.0)).unwrap();
            assert!(
                !difference.may_be_zero() && difference.sign().is_lt(),
                "{exponent}"
            );
        }
        assert!(real(1e18).exp().is_err());
    }

    #[test]
    fn integer_values_are_recognised() {
        let root = power(0.5);
        let two = root.times(&root).unwrap();
        assert_eq!(two.to_integer(), Some(BigInt::from(2)));
        assert_eq!(root.to_integer(), None);
    }
}
