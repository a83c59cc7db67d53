//! Evaluates mathematical functions.

use super::{
    CompareError, Function, Result,
    complex::Complex,
    evaluate::{Evaluator, Number, Value, cost, exact},
};
use num_bigint::BigInt;
use num_integer::Integer;

/// The maximum number of factors when evaluating a factorial or a binomial coefficient.
const LONGEST_PRODUCT: u64 = 5_000;

impl Evaluator<'_> {
    /// Computes first · (first − step) · … with `count` factors.
    fn product(&mut self, first: u64, step: u64, count: u64) -> Value {
        fn multiplied(first: u64, step: u64, count: u64) -> BigInt {
            if count <= 2 {
                let factors = (0..count).map(|at| u128::from(first - at * step));
                return factors.product::<u128>().into();
            }
            let half = count / 2;
            multiplied(first, step, half) * multiplied(first - half * step, step, count - half)
        }
        if count > LONGEST_PRODUCT {
            return Err(CompareError::TooLarge);
        }
        let words = count * u64::from(first.max(1).ilog2() + 1) / 64;
        self.fuel.spend(4 + count / 4 + words * words / 200)?;
        self.kept(multiplied(first, step, count).into())
    }

    pub(super) fn call(&mut self, function: Function, values: &[Number]) -> Value {
        match (function, values) {
            (Function::Root, [x]) => self.root(x.clone(), exact(2)),
            (Function::Root, [x, degree]) => self.root(x.clone(), degree.clone()),
            (Function::Log, [x, base]) => {
                let above = self.unary(Function::Ln, x)?;
                let below = self.unary(Function::Ln, base)?;
                self.over(above, below)
            }
            (Function::Factorial, [n]) => {
                let n = n.count()?;
                self.product(n, 1, n)
            }
            (Function::DoubleFactorial, [n]) => {
                let n = n.count()?;
                self.product(n, 2, n.div_ceil(2))
            }
            (Function::Binomial, [n, k]) => {
                let (n, k) = (n.count()?, k.count()?);
                if k > n {
                    return Ok(exact(0));
                }
                let k = k.min(n - k);
                let (above, below) = (self.product(n, 1, k)?, self.product(k, 1, k)?);
                self.over(above, below)
            }
            (Function::Gcd | Function::Lcm, several) => {
                let whole = several.iter().map(Number::to_integer);
                let whole = whole.collect::<Result<Vec<BigInt>>>()?;
                for value in &whole {
                    self.fuel.spend(2 * cost(&value.clone().into()))?;
                }
                let join = match function {
                    Function::Gcd => |a: BigInt, b: BigInt| a.gcd(&b),
                    _ => |a: BigInt, b: BigInt| a.lcm(&b),
                };
                let joined = whole.into_iter().reduce(join);
                joined.map(exact).ok_or(CompareError::Undefined)
            }
            (Function::Min | Function::Max, [first, rest @ ..]) => {
                let mut best = first.clone();
                for value in rest {
                    let less = self.minus(value.clone(), best.clone())?.sign().is_lt();
                    if less == (function == Function::Min) {
                        best = value.clone();
                    }
                }
                Ok(best)
            }
            (Function::Mod, [a, n]) => {
                let times = self.over(a.clone(), n.clone())?;
                let times = self.unary(Function::Floor, &times)?;
                let whole = self.times(times, n.clone())?;
                self.minus(a.clone(), whole)
            }
            (_, [x]) => self.unary(function, x),
            _ => Err(CompareError::Undefined),
        }
    }

    fn root(&mut self, of: Number, degree: Number) -> Value {
        let exponent = self.over(exact(1), degree)?;
        self.power(of, exponent)
    }

    pub(super) fn unary(&mut self, function: Function, x: &Number) -> Value {
        match function {
            Function::Floor => {
                return match x {
                    Number::Exact(value) => Ok(Number::Exact(value.floor())),
                    Number::Near(value) => value.floor().map(exact).ok_or(CompareError::TooLarge),
                };
            }
            Function::Ceil => {
                let below = self.times(exact(-1), x.clone())?;
                let below = self.unary(Function::Floor, &below)?;
                return self.times(exact(-1), below);
            }
            Function::Abs if !x.is_real() => {
                let conjugate = self.unary(Function::Conjugate, x)?;
                let square = self.times(x.clone(), conjugate)?;
                return self.root(square, exact(2));
            }
            Function::Abs if x.sign().is_lt() => return self.times(exact(-1), x.clone()),
            Function::Abs => return Ok(x.clone()),
            Function::Conjugate if x.is_real() => return Ok(x.clone()),
            Function::Asin | Function::Acos | Function::Atan => return self.angle(function, x),
            _ => {}
        }
        self.fuel.spend(10)?;
        let x = self.near(x)?;
        Ok(Number::Near(match function {
            Function::Conjugate => x.conjugate(),
            Function::Ln => x.ln()?,
            Function::Exp => x.exp()?,
            _ => {
                let (sin, cos) = match function {
                    Function::Sinh | Function::Cosh | Function::Tanh => x.sinh_cosh()?,
                    _ => x.sin_cos()?,
                };
                let one = Complex::integer(1);
                let (above, below) = match function {
                    Function::Sin | Function::Sinh => (sin, one),
                    Function::Cos | Function::Cosh => (cos, one),
                    Function::Tan | Function::Tanh => (sin, cos),
                    Function::Cot => (cos, sin),
                    Function::Sec => (one, cos),
                    Function::Csc => (one, sin),
                    _ => return Err(CompareError::Undefined),
                };
                above.over(&below)?
            }
        }))
    }

    /// Computes arcsin, arccos or arctan.
    fn angle(&mut self, function: Function, x: &Number) -> Value {
        let other = if function == Function::Atan {
            exact(1)
        } else {
            let square = self.times(x.clone(), x.clone())?;
            let rest = self.minus(exact(1), square)?;
            self.root(rest, exact(2))?
        };
        if !x.is_real() || !other.is_real() {
            return Err(CompareError::Undefined);
        }
        let (x, other) = (self.near(x)?, self.near(&other)?);
        let (cos, sin) = match function {
            Function::Acos => (x, other),
            _ => (other, x),
        };
        let ends = cos.plus(&sin.times_i())?;
        Ok(Number::Near(ends.ln()?.imaginary()))
    }
}
