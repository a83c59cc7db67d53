//! Expressions by binding power: sums, products, quotients, powers, operations on sets.

use super::{Expr, Fuel, Function, Location, ParseError, Repairs, SetOperation, Token};
use num_traits::Zero;

/// Levels that brackets, powers and functions may be nested.
const MAX_NESTING: u32 = 128;

/// Steps of a chain that nests to the left (`a/b/c`, `n!!!`).
pub(super) const MAX_CHAIN: u32 = 16;

/// How tightly operators bind. What is written without an operator binds tighter than `/`, as in
/// the reference: `1/2x` is `1/(2x)`.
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

/// What the innermost bracket is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Inside {
    /// None: commas may separate thousands.
    Top,
    /// A command's argument: as none.
    Argument,
    /// Braces that may be a set.
    Brace,
    /// `\{`, before its bar.
    Set,
    /// Round, square or angle brackets, or a set behind its bar.
    Bracket,
    /// `]` that opens.
    Reversed,
    Bars,
    Cell,
}

pub(super) struct Parser<'a> {
    pub(super) tokens: Vec<Token>,
    /// One more than tokens: the last is the text's end.
    pub(super) locations: Vec<Location>,
    pub(super) pos: usize,
    pub(super) nesting: u32,
    pub(super) inside: Inside,
    /// Whether degrees are angles here, to become radians.
    pub(super) angles: bool,
    pub(super) repairs: Repairs,
    pub(super) fuel: &'a mut Fuel,
}

impl Parser<'_> {
    /// The tokens that are not read yet.
    pub(super) fn rest(&self) -> &[Token] {
        self.tokens.get(self.pos..).unwrap_or_default()
    }
    pub(super) fn peek(&self, ahead: usize) -> Option<&Token> {
        self.rest().get(ahead)
    }

    /// Whether space stands before the token `ahead`.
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

    /// Takes one of the tokens that close a bracket. `message` is the error if none stands here.
    pub(super) fn close(&mut self, closes: &[Token], message: &str) -> Result<(), ParseError> {
        let is_closed = closes.iter().any(|close| self.take(close));
        is_closed.then_some(()).ok_or_else(|| self.error(message))
    }

    /// Runs `read` one level deeper, inside of a bracket.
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

    /// Runs `read` one level deeper in the same bracket.
    pub(super) fn deeper<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, ParseError>,
    ) -> Result<T, ParseError> {
        self.within(self.inside, read)
    }

    /// An expression whose operators bind at least as tightly as `least`.
    pub(super) fn expr(&mut self, least: u8) -> Result<Expr, ParseError> {
        self.deeper(|parser| parser.climb(least))
    }

    fn climb(&mut self, least: u8) -> Result<Expr, ParseError> {
        self.fuel.spend(4)?;
        let mut left = self.prefix()?;
        // The operator that this loop made `left` with; of a group that follows it is none.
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
                // `\mathbb{R} - \{0\}`.
                (Operator::Sum, Expr::Negated(set)) if is_set(&left) && is_set(&set) => {
                    before = None;
                    Expr::SetOperation(SetOperation::Difference, vec![left, *set])
                }
                (operator, right) => operator.joined(left, right, chained),
            };
        }
    }

    /// The operator that stands here, perhaps without a sign, and how tightly it binds.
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

    /// Whether dots end what stands here: `2015.318 \ldots`.
    fn dots_end(&self) -> bool {
        use Token::*;
        !matches!(
            self.peek(1),
            Some(Plus | Minus | Times | Digits(_) | Symbol { .. } | RoundOpen)
        )
    }

    /// Whether the token that stands here can be a factor with no sign before it.
    fn starts_factor(&self, token: &Token) -> bool {
        use Token::*;
        match token {
            // `3 4` is no product.
            number if number.is_number() => {
                !self.tokens[..self.pos].last().is_some_and(Token::is_number)
            }
            Symbol { .. } | Root { .. } => true,
            Constant(_) | Text(_) | Function(_) | Operator(_) | Big(_) | Overline | Fraction
            | Binomial | BarOpen | BraceOpen | FloorOpen | CeilOpen | Dots => true,
            RoundOpen => self.peek(1) != Some(&Modulo),
            SquareOpen => self.inside != Inside::Reversed,
            // Another bar closes this one: alone it says `divides`.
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
    /// Whether a chain of these nests to the left, instead of being one list.
    fn nests(self) -> bool {
        let difference = Self::Set(SetOperation::Difference);
        self == difference || matches!(self, Self::PlusMinus(_) | Self::Quotient | Self::Modulo)
    }

    /// Two operands as one; `chained`: the left one is of this operator, and takes the right in.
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

/// `-a`; a number takes its sign.
pub(super) fn negated(expr: Expr) -> Expr {
    match expr {
        Expr::Number(value) if !value.is_zero() => Expr::Number(-value),
        Expr::Decimal(value) if !value.is_zero() => Expr::Decimal(-value),
        // `-5\%` is minus five, in percent.
        Expr::Percent(inner) if matches!(*inner, Expr::Number(_) | Expr::Decimal(_)) => {
            Expr::Percent(Box::new(negated(*inner)))
        }
        other => Expr::Negated(Box::new(other)),
    }
}

/// `a / b`; of two integers their number, unless the lower one is zero.
pub(super) fn quotient(upper: Expr, lower: Expr) -> Expr {
    match (&upper, &lower) {
        (Expr::Number(a), Expr::Number(b)) if a.is_integer() && b.is_integer() && !b.is_zero() => {
            Expr::Number(a / b)
        }
        _ => Expr::Quotient(Box::new(upper), Box::new(lower)),
    }
}
