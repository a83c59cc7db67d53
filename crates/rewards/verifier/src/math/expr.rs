//! The syntax tree of a mathematical answer.

use num_bigint::BigInt;

use crate::number::BigRational;

/// A parsed mathematical answer.
///
/// The parser records the syntax and interprets little. For example, `(1, 2)` is
/// [`Expr::Delimited`], and the comparison, which sees both answers, decides whether it is a point
/// or an interval.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expr {
    /// An exact number, such as `7` or a constant that the parser folds (`2 1/3`).
    Number(BigRational),
    /// The exact value of a number written with a decimal point or an exponent (`0.5`, `7.02e5`).
    /// It is compared to six decimal places, like a float in math-verify.
    Decimal(BigRational),
    Constant(Constant),
    /// A variable, lower-cased, subscript included (`x`, `x_1`, `theta`).
    Symbol(String),
    /// A sum `a + b + …`. A difference is a sum with an [`Expr::Negated`] term.
    Sum(Vec<Expr>),
    /// A multiplication `a b …`.
    Product(Vec<Expr>),
    /// A division: `a / b`, `\frac{a}{b}` or `a : b`.
    Quotient(Box<Expr>, Box<Expr>),
    /// A power `a^b`. Roots use [`Function::Root`].
    Power(Box<Expr>, Box<Expr>),
    /// A negation `-a`.
    Negated(Box<Expr>),
    Call(Function, Vec<Expr>),
    /// A percentage `a%`. As in math-verify, it matches both `a` and `a / 100`.
    Percent(Box<Expr>),
    /// `a ± b` or `a ∓ b`. For a bare `±b`, the left side is `Number(0)`.
    PlusMinus {
        left: Box<Expr>,
        right: Box<Expr>,
        /// True for `±`, false for `∓`.
        plus_first: bool,
    },
    /// An unordered set: `{a, b}`, or several answers as in `a and b` or `a, b`. The empty set is
    /// `∅`.
    Set(Vec<Expr>),
    /// A point, vector, list or interval: `(a, b)`, `[a, b]`, `(a, b]`, `[a, b, c]` or `<a, b>`. It
    /// has at least one item if `open` or `close` is square, and at least two if both are round.
    Delimited {
        open: Delimiter,
        close: Delimiter,
        items: Vec<Expr>,
    },
    SetOperation(SetOperation, Vec<Expr>),
    /// A chain of relations, such as `a < b <= c`, `x = 3` or `x ∈ S`. A chain with n sides has n-1
    /// operators.
    Relation {
        sides: Vec<Expr>,
        operators: Vec<Relation>,
    },
    /// Set-builder notation: `{x | condition}`, `{x : condition}` or `{x ∈ S : condition}`.
    SetBuilder {
        element: Box<Expr>,
        condition: Box<Expr>,
    },
    /// A conjunction of relations.
    And(Vec<Expr>),
    /// A disjunction of relations.
    Or(Vec<Expr>),
    /// The rows of a matrix, which all have the same length. A column vector has one entry per row.
    Matrix(Vec<Vec<Expr>>),
    /// Text such as `\text{east}`, lowercased and without spaces.
    Text(String),
}

impl Expr {
    pub(crate) fn integer(value: impl Into<BigInt>) -> Self {
        Self::Number(BigRational::from_integer(value.into()))
    }

    /// Creates an ordered tuple in round brackets.
    pub(crate) fn point(items: Vec<Self>) -> Self {
        let (open, close) = (Delimiter::Round, Delimiter::Round);
        Self::Delimited { open, close, items }
    }

    /// Creates a call of a [`Function::Named`] with these arguments.
    pub(super) fn named(name: &str, arguments: impl IntoIterator<Item = Self>) -> Self {
        let parts = std::iter::once(Self::Text(name.to_owned())).chain(arguments);
        Self::Call(Function::Named, parts.collect())
    }
}

impl Default for Expr {
    /// The default is the empty set.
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

/// A standard mathematical function. Angles are in radians. The parser converts a degree sign to
/// π/180 inside the argument of a trigonometric function, and drops it elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Function {
    /// `Root(x)` is the square root, and `Root(x, n)` is the n-th root.
    Root,
    Abs,
    Factorial,
    DoubleFactorial,
    /// `Binomial(n, k)` is n choose k.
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
    /// `Mod(a, n)` is the remainder of a divided by n.
    Mod,
    /// A function that is never evaluated, such as `f(x)`, a derivative, a sum or an integral. The
    /// first argument is an [`Expr::Text`] with the function's name. Such a call only matches the
    /// same call.
    Named,
}

/// The kind of bracket around a list.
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

/// A relational operator. `≡` is also parsed as [`Relation::Equal`].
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
