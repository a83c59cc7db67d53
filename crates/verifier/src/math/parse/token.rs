//! The tokens of an answer's text.

use super::{BigRational, Constant, Function, Relation, SetOperation};

/// Where a token stands.
pub(super) struct Location {
    /// Its first byte, counted from 0 in the text that was given.
    pub(super) at: usize,
    /// Whether space stands before it.
    pub(super) spaced: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    /// Digits alone; their separators are gone. Kept as text, as `\frac12` takes it apart.
    Digits(String),
    Decimal(BigRational),
    /// A repeating decimal: exact, and no integer.
    Exact(BigRational),
    /// A variable, lower-cased, with subscript and primes.
    Symbol {
        name: String,
        capital: bool,
    },
    Constant(Constant),
    /// Words, lower-cased, without spaces. After an operand they are a unit.
    Text(String),
    Function(Function),
    /// `\operatorname{name}`.
    Operator(String),
    /// A sum, product, integral or limit by its name.
    Big(&'static str),
    /// An overline over more than a name.
    Overline,
    Fraction,
    /// `\sqrt`, which takes its arguments as LaTeX does, or `√`.
    Root {
        latex: bool,
    },
    Binomial,
    Choose,
    Over,
    Plus,
    Minus,
    /// `±` (true), `∓` (false).
    PlusMinus(bool),
    Times,
    Divide,
    Colon,
    Modulo,
    ParenthesisedModulo,
    Caret,
    /// `_` after something that takes no subscript into its name.
    Underscore,
    Bang,
    Percent,
    Degree,
    /// `\circ`: a degree sign when raised.
    Circle,
    /// `'` after what has no name.
    Prime,
    Transpose,
    Comma,
    Semicolon,
    And,
    Or,
    /// `if`, `where` and the like (true: `for all`, after which nothing counts).
    Where(bool),
    /// `|` whose side is open.
    Bar,
    /// `\left|`.
    BarOpen,
    /// `\right|`.
    BarClose,
    RoundOpen,
    RoundClose,
    SquareOpen,
    SquareClose,
    BraceOpen,
    BraceClose,
    SetOpen,
    SetClose,
    AngleOpen,
    AngleClose,
    FloorOpen,
    FloorClose,
    CeilOpen,
    CeilClose,
    /// `\left.` or `\right.`.
    NoDelimiter,
    /// `=`, `<`, `\in`, ….
    Relation(Relation),
    /// A relation that has only a name: `\subset`, `\to`.
    NamedRelation(&'static str),
    Mid,
    /// `\cup`, `\cap`, `\setminus`.
    Set(SetOperation),
    Empty,
    Begin(String),
    End(String),
    Ampersand,
    Newline,
    Dots,
}

impl Token {
    pub(super) fn is_number(&self) -> bool {
        matches!(self, Token::Digits(_) | Token::Decimal(_) | Token::Exact(_))
    }

    /// Whether an operand may end with it, so that a word after it is a unit.
    pub(super) fn ends_operand(&self) -> bool {
        use Token::*;
        match self {
            Symbol { .. } => true,
            Constant(_) | Text(_) | Bang | Percent | Degree | RoundClose | SquareClose
            | BraceClose | BarClose | FloorClose | CeilClose => true,
            other => other.is_number(),
        }
    }
}
