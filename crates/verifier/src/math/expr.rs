//! The tree of an answer: the parser makes it, the comparison reads it.

use num_bigint::BigInt;

use crate::number::BigRational;

/// An answer.
///
/// The parser writes down what stands there and decides little: `(1, 2)` is [`Expr::Delimited`],
/// whether it means a point or an interval is decided by the comparison, which has the other side too.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expr {
    /// An exact number: `7`, and what the parser folds at once (`2 1/3`).
    Number(BigRational),
    /// A number written with a decimal point or an exponent (`0.5`, `7.02e5`): its exact value. It
    /// compares at six decimals, as a float does in the reference.
    Decimal(BigRational),
    Constant(Constant),
    /// A variable, lower-cased, subscript included (`x`, `x_1`, `theta`).
    Symbol(String),
    /// `a + b + …`; a difference is a sum with a [`Expr::Negated`].
    Sum(Vec<Expr>),
    /// `a b …`.
    Product(Vec<Expr>),
    /// `a / b`, `\frac{a}{b}`, `a : b`.
    Quotient(Box<Expr>, Box<Expr>),
    /// `a^b`; roots are [`Function::Root`].
    Power(Box<Expr>, Box<Expr>),
    /// `-a`.
    Negated(Box<Expr>),
    Call(Function, Vec<Expr>),
    /// `a%`: equal to `a` and to `a / 100`, as the reference has it.
    Percent(Box<Expr>),
    /// `a ± b` (`upper` first sign +), `a ∓ b`, and with no left side `±b` (`Number(0)` on the left).
    PlusMinus {
        left: Box<Expr>,
        right: Box<Expr>,
        /// True for `±`, false for `∓`.
        plus_first: bool,
    },
    /// `{a, b}`, several answers joined (`a and b`, `a, b` bare): order does not matter. Empty: `∅`.
    Set(Vec<Expr>),
    /// `(a, b)`, `[a, b]`, `(a, b]`, `[a, b, c]`, `<a, b>`: point, vector, list or interval. At least
    /// one item when `open` or `close` is square, at least two when both are round.
    Delimited {
        open: Delimiter,
        close: Delimiter,
        items: Vec<Expr>,
    },
    SetOperation(SetOperation, Vec<Expr>),
    /// `a < b <= c`, `x = 3`, `x ∈ S`: one operator fewer than sides.
    Relation {
        sides: Vec<Expr>,
        operators: Vec<Relation>,
    },
    /// `{x | condition}`, `{x : condition}`, `{x ∈ S : condition}`.
    SetBuilder {
        element: Box<Expr>,
        condition: Box<Expr>,
    },
    /// `a and b` of relations.
    And(Vec<Expr>),
    /// `a or b` of relations.
    Or(Vec<Expr>),
    /// Rows of a matrix; a column vector has rows of one. All rows have the same length.
    Matrix(Vec<Vec<Expr>>),
    /// Words: `\text{east}`. Lower-cased, spaces removed.
    Text(String),
}

impl Expr {
    pub(crate) fn integer(value: impl Into<BigInt>) -> Self {
        Self::Number(BigRational::from_integer(value.into()))
    }

    /// Items in round brackets, whose order counts.
    pub(crate) fn point(items: Vec<Self>) -> Self {
        let (open, close) = (Delimiter::Round, Delimiter::Round);
        Self::Delimited { open, close, items }
    }

    /// A [`Function::Named`] of these arguments.
    pub(super) fn named(name: &str, arguments: impl IntoIterator<Item = Self>) -> Self {
        let parts = std::iter::once(Self::Text(name.to_owned())).chain(arguments);
        Self::Call(Function::Named, parts.collect())
    }
}

impl Default for Expr {
    /// Nothing: `∅`.
    fn default() -> Self {
        Self::Set(Vec::new())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Constant {
    Pi,
    E,
    I,
    Infinity,
}

/// A function by its standard meaning. Angles are in radians; a degree sign multiplies by π/180
/// inside a trigonometric function's argument and is a unit (dropped) elsewhere: the parser does it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Function {
    /// `Root(x)` square root; `Root(x, n)` the n-th.
    Root,
    Abs,
    Factorial,
    DoubleFactorial,
    /// `Binomial(n, k)`.
    Binomial,
    Ln,
    /// `Log(x, base)`. A bare `\log x` and `\lg x` have base 10.
    Log,
    Exp,
    Floor,
    Ceil,
    Sin,
    Cos,
    Tan,
    Cot,
    Sec,
    Csc,
    Asin,
    Acos,
    Atan,
    Sinh,
    Cosh,
    Tanh,
    Gcd,
    Lcm,
    Min,
    Max,
    Conjugate,
    /// Remainder: `Mod(a, n)`.
    Mod,
    /// A function that has only a name (`f(x)`, derivatives, sums and integrals that stay as they
    /// are): the first argument is an [`Expr::Text`] with its name, and it equals itself alone.
    Named,
}

/// What surrounds a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Delimiter {
    Round,
    Square,
    Angle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SetOperation {
    Union,
    Intersection,
    Difference,
}

/// What stands between two sides; [`Relation::Equal`] is also `≡`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Relation {
    Equal,
    NotEqual,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    In,
    NotIn,
    Approximate,
}
