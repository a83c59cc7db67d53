//! The tokens of an answer's text.

use super::{BigRational, Constant, Function, Relation, SetOperation};

/// The position of a token.
pub(super) struct Location {
    /// The offset of the token's first byte in the original text.
    pub(super) at: usize,
    /// True if whitespace precedes the token.
    pub(super) spaced: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    /// Digits without separators. They are kept as a string, because `\frac12` splits them.
    Digits(String),
    Decimal(BigRational),
    /// The exact value of a repeating decimal.
    Exact(BigRational),
    /// A variable, lower-cased, with subscript and primes.
    Symbol {
        name: String,
        capital: bool,
    },
    Constant(Constant),
    /// Plain words, in lowercase and without spaces. Words that follow an operand, as in `5
    /// \text{cm}`, are treated as a unit.
    Text(String),
    Function(Function),
    /// An uninterpreted function, `\operatorname{name}`.
    Operator(String),
    /// A sum, product, integral or limit. The string is the LaTeX command's name, such as `sum`.
    Big(&'static str),
    /// An overline over an expression rather than a name.
    Overline,
    Fraction,
    /// A root sign. `latex` is true for `\sqrt`, which follows LaTeX's rules for arguments, and
    /// false for `√`.
    Root {
        latex: bool,
    },
    Binomial,
    Choose,
    Over,
    Plus,
    Minus,
    /// `±` if true, and `∓` if false.
    PlusMinus(bool),
    Times,
    Divide,
    Colon,
    Modulo,
    ParenthesisedModulo,
    Caret,
    /// A `_` after a token that is not a name.
    Underscore,
    Bang,
    Percent,
    Degree,
    /// `\circ`, which is a degree sign when it is a superscript.
    Circle,
    /// A `'` after a token that is not a name.
    Prime,
    Transpose,
    Comma,
    Semicolon,
    And,
    Or,
    /// A word such as `if` or `where` that starts a condition. The flag is true if the condition is
    /// ignored, as after `for all`.
    Where(bool),
    /// A `|` that may either open or close.
    Bar,
    /// An opening bar, `\left|`.
    BarOpen,
    /// A closing bar, `\right|`.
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
    /// An invisible delimiter, `\left.` or `\right.`.
    NoDelimiter,
    /// A relational operator such as `=`, `<` or `\in`.
    Relation(Relation),
    /// An uninterpreted relation, such as `\subset` or `\to`.
    NamedRelation(&'static str),
    Mid,
    /// A set operator: `\cup`, `\cap` or `\setminus`.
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

    /// Returns whether the token can end an operand, in which case a following word is a unit.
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
