//! A Pratt parser for sums, products, quotients, powers and set operations.

use super::{Expr, Fuel, Function, Location, ParseError, Repairs, SetOperation, Token};
use num_traits::Zero;

/// The maximum nesting depth of brackets, powers and functions.
const MAX_NESTING: u32 = 128;

/// The maximum length of a left-nested chain, such as `a/b/c` or `n!!!`.
pub(super) const MAX_CHAIN: u32 = 16;

/// The binding powers of the operators. As in math-verify, implicit multiplication binds more
/// tightly than `/`, so `1/2x` is `1/(2x)`.
pub(super) mod power {
    pub(in super::super) const ANY: u8 = 0;
    pub(in super::super) const DIFFERENCE: u8 = 1;
    pub(in super::super) const UNION: u8 = 2;
    pub(in super::super) const INTERSECTION: u8 = 3;
    pub(in super::super) const SUM: u8 = 4;
    pub(in super::super) const PRODUCT: u8 = 6;
    pub(in super::super) const JUXTAPOSITION: u8 = 8;
    pub(in super::super) const POWER: u8 = 10;
}

/// The kind of the innermost open bracket.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Inside {
    /// No bracket is open, so commas may separate thousands.
    Top,
    /// A command's argument, which is treated like the top level.
    Argument,
    /// Braces that may be a set.
    Brace,
    /// Inside a set `\{ … \}`, before any `|` that starts a condition.
    Set,
    /// Round, square or angle brackets, or the condition of a set after its bar.
    Bracket,
    /// An interval that opens with `]`.
    Reversed,
    Bars,
    Cell,
}

pub(super) struct Parser<'a> {
    pub(super) tokens: Vec<Token>,
    /// The location of each token, followed by that of the end of the text.
    pub(super) locations: Vec<Location>,
    pub(super) pos: usize,
    pub(super) nesting: u32,
    pub(super) inside: Inside,
    /// True inside a trigonometric function, where degrees are converted to radians.
    pub(super) angles: bool,
    pub(super) repairs: Repairs,
    pub(super) fuel: &'a mut Fuel,
}

impl Parser<'_> {
    /// Returns the tokens that have not been consumed yet.
    pub(super) fn rest(&self) -> &[Token] {
        self.tokens.get(self.pos..).unwrap_or_default()
    }
    pub(super) fn peek(&self, ahead: usize) -> Option<&Token> {
        self.rest().get(ahead)
    }

    /// Returns whether whitespace precedes the token at offset `ahead`.
    pub(super) fn spaced(&self, ahead: usize) -> bool {
        let location = self.locations.get(self.pos + ahead);
        location.is_some_and(|location| location.spaced)
    }
    pub(super) fn skip(&mut self) {
        self.pos += 1;
    }
    pub(super) fn take(&mut self, token: &Token) -> bool {
        let here = self.peek(0) == Some(token);
        self.pos += usize::from(here);
        here
    }
    pub(super) fn error(&self, message: &str) -> ParseError {
        let location = self.locations.get(self.pos).or(self.locations.last());
        let at = location.map_or(0, |location| location.at);
        let message = message.to_owned();
        ParseError::Malformed { at, message }
    }

    /// Consumes one of the given closing tokens, or fails with `message`.
    pub(super) fn close(&mut self, closes: &[Token], message: &str) -> Result<(), ParseError> {
        let is_closed = closes.iter().any(|close| self.take(close));
        is_closed.then_some(()).ok_or_else(|| self.error(message))
    }

    /// Runs `read` one nesting level deeper, inside the given kind of bracket.
    pub(super) fn within<T>(
        &mut self,
        inside: Inside,
        read: impl FnOnce(&mut Self) -> Result<T, ParseError>,
    ) -> Result<T, ParseError> {
        if self.nesting >= MAX_NESTING {
            return Err(ParseError::TooDeep);
        }
        self.nesting += 1;
        let outside = std::mem::replace(&mut self.inside, inside);
        let result = read(self);
        self.inside = outside;
        self.nesting -= 1;
        result
    }

    /// Runs `read` one nesting level deeper, without opening a new bracket.
    pub(super) fn deeper<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, ParseError>,
    ) -> Result<T, ParseError> {
        self.within(self.inside, read)
    }

    /// Parses an expression whose operators have a binding power of at least `least`.
    pub(super) fn expr(&mut self, least: u8) -> Result<Expr, ParseError> {
        self.deeper(|parser| parser.climb(least))
    }

    fn climb(&mut self, least: u8) -> Result<Expr, ParseError> {
        self.fuel.spend(4)?;
        let mut left = self.prefix()?;
        // `before` is the operator that the previous iteration applied to build `left`, so that
        // `a+b+c` becomes one flat sum. It starts as `None`, so a bracketed group such as `(a+b)`
        // is never flattened.
        let mut before = None;
        let mut nested = 0;
        loop {
            if self.peek(0) == Some(&Token::Dots) && self.dots_end() {
                self.skip();
                continue;
            }
            if let [Token::BraceOpen, Token::BraceClose, ..] = self.rest() {
                self.pos += 2;
                continue;
            }
            let Some((operator, binds)) = self.infix().filter(|(_, binds)| *binds >= least) else {
                return Ok(left);
            };
            let minus = self.peek(0) == Some(&Token::Minus);
            self.pos += usize::from(binds != power::JUXTAPOSITION);
            nested += u32::from(operator.nests());
            if nested > MAX_CHAIN {
                return Err(ParseError::TooDeep);
            }
            let right = self.expr(binds + 1)?;
            let right = if minus { negated(right) } else { right };
            let chained = before.replace(operator) == Some(operator) && !operator.nests();
            left = match (operator, right) {
                // A minus between sets is a set difference, as in `\mathbb{R} - \{0\}`.
                (Operator::Sum, Expr::Negated(set)) if is_set(&left) && is_set(&set) => {
                    before = None;
                    Expr::SetOperation(SetOperation::Difference, vec![left, *set])
                }
                (operator, right) => operator.joined(left, right, chained),
            };
        }
    }

    /// Returns the next infix operator, which may be an implicit multiplication, and its binding
    /// power.
    fn infix(&self) -> Option<(Operator, u8)> {
        Some(match self.peek(0)? {
            Token::Plus | Token::Minus => (Operator::Sum, power::SUM),
            Token::PlusMinus(plus_first) => (Operator::PlusMinus(*plus_first), power::SUM),
            Token::Times => (Operator::Product, power::PRODUCT),
            Token::Colon if matches!(self.inside, Inside::Set | Inside::Brace) => return None,
            Token::Divide | Token::Colon => (Operator::Quotient, power::PRODUCT),
            Token::Modulo => (Operator::Modulo, power::PRODUCT),
            Token::Set(operation) => {
                let binds = match operation {
                    SetOperation::Difference => power::DIFFERENCE,
                    SetOperation::Union => power::UNION,
                    SetOperation::Intersection => power::INTERSECTION,
                };
                (Operator::Set(*operation), binds)
            }
            token if self.starts_factor(token) => (Operator::Product, power::JUXTAPOSITION),
            _ => return None,
        })
    }

    /// Returns whether the ellipsis ends the expression, as in `2015.318 \ldots`.
    fn dots_end(&self) -> bool {
        use Token::*;
        !matches!(
            self.peek(1),
            Some(Plus | Minus | Times | Digits(_) | Symbol { .. } | RoundOpen)
        )
    }

    /// Returns whether the token can start a factor of an implicit multiplication.
    fn starts_factor(&self, token: &Token) -> bool {
        use Token::*;
        match token {
            // `3 4` is not a multiplication.
            number if number.is_number() => {
                !self.tokens[..self.pos].last().is_some_and(Token::is_number)
            }
            Symbol { .. } | Root { .. } => true,
            Constant(_) | Text(_) | Function(_) | Operator(_) | Big(_) | Overline | Fraction
            | Binomial | BarOpen | BraceOpen | FloorOpen | CeilOpen | Dots => true,
            RoundOpen => self.peek(1) != Some(&Modulo),
            SquareOpen => self.inside != Inside::Reversed,
            // A bar opens an absolute value only if another bar closes it. A lone bar means
            // "divides".
            Bar => {
                let mut ahead = self.rest().iter().take(64).skip(1);
                !matches!(self.inside, Inside::Bars | Inside::Set | Inside::Brace)
                    && ahead.any(|token| *token == Bar)
            }
            Begin(name) => name != "cases",
            _ => false,
        }
    }

    fn prefix(&mut self) -> Result<Expr, ParseError> {
        if let Some(&Token::PlusMinus(plus_first)) = self.peek(0) {
            self.skip();
            let right = self.expr(power::SUM + 1)?;
            return Ok(Operator::PlusMinus(plus_first).joined(Expr::integer(0), right, false));
        }
        if self.take(&Token::Minus) {
            return Ok(negated(self.expr(power::PRODUCT + 1)?));
        }
        if self.take(&Token::Plus) {
            return self.expr(power::PRODUCT + 1);
        }
        self.postfix()
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Operator {
    Sum,
    PlusMinus(bool),
    Product,
    Quotient,
    Modulo,
    Set(SetOperation),
}

impl Operator {
    /// Returns whether repeated uses of the operator nest to the left, like `(a/b)/c`, instead of
    /// forming a flat list like `a+b+c`.
    fn nests(self) -> bool {
        let difference = Self::Set(SetOperation::Difference);
        self == difference || matches!(self, Self::PlusMinus(_) | Self::Quotient | Self::Modulo)
    }

    /// Combines two operands. If `chained` is true, `left` already uses this operator, and `right`
    /// is appended to it.
    fn joined(self, left: Expr, right: Expr, chained: bool) -> Expr {
        let list = |left, right| match left {
            Expr::Sum(mut items) | Expr::Product(mut items) | Expr::SetOperation(_, mut items)
                if chained =>
            {
                items.push(right);
                items
            }
            left => vec![left, right],
        };
        match self {
            Self::Sum => Expr::Sum(list(left, right)),
            Self::Product => Expr::Product(list(left, right)),
            Self::Set(operation) => Expr::SetOperation(operation, list(left, right)),
            Self::Quotient => quotient(left, right),
            Self::Modulo => Expr::Call(Function::Mod, vec![left, right]),
            Self::PlusMinus(plus_first) => Expr::PlusMinus {
                left: Box::new(left),
                right: Box::new(right),
                plus_first,
            },
        }
    }
}

fn is_set(expr: &Expr) -> bool {
    match expr {
        Expr::Set(_) | Expr::SetOperation(..) | Expr::SetBuilder { .. } => true,
        Expr::Symbol(name) => name.starts_with("mathbb{"),
        _ => false,
    }
}

/// Negates an expression, and folds the sign into a number literal.
pub(super) fn negated(expr: Expr) -> Expr {
    match expr {
        Expr::Number(value) if !value.is_zero() => Expr::Number(-value),
        Expr::Decimal(value) if !value.is_zero() => Expr::Decimal(-value),
        // `-5\%` is parsed as `(-5)\%`.
        Expr::Percent(inner) if matches!(*inner, Expr::Number(_) | Expr::Decimal(_)) => {
            Expr::Percent(Box::new(negated(*inner)))
        }
        other => Expr::Negated(Box::new(other)),
    }
}

/// Builds `a / b`. Two integers are folded into a rational, unless the denominator is zero.
pub(super) fn quotient(upper: Expr, lower: Expr) -> Expr {
    match (&upper, &lower) {
        (Expr::Number(a), Expr::Number(b)) if a.is_integer() && b.is_integer() && !b.is_zero() => {
            Expr::Number(a / b)
        }
        _ => Expr::Quotient(Box::new(upper), Box::new(lower)),
    }
}
