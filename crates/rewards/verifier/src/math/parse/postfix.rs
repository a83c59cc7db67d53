//! Parses postfix operators: powers, `!`, `%`, degrees, units and a number's base.

use super::{
    BigRational, Constant, Expr, Function, ParseError, Parser, Token, negated, pratt::MAX_CHAIN,
    quotient,
};
use num_bigint::BigInt;
use num_traits::One;

impl Parser<'_> {
    /// Parses an atom and its postfix operators.
    pub(super) fn postfix(&mut self) -> Result<Expr, ParseError> {
        let literal = matches!(self.peek(0), Some(Token::Digits(_)));
        let mut base = self.atom()?;
        if literal && self.is_fraction_of_digits() {
            // An integer before a proper fraction makes a mixed number.
            let part = self.atom()?;
            base = match (base, part) {
                (Expr::Number(whole), Expr::Number(part)) if part < BigRational::one() => {
                    Expr::Number(whole + part)
                }
                (base, part) => Expr::Product(vec![base, part]),
            };
        }
        for _ in 0..MAX_CHAIN {
            if self.take(&Token::Bang) {
                let function = if !self.spaced(0) && self.take(&Token::Bang) {
                    Function::DoubleFactorial
                } else {
                    Function::Factorial
                };
                base = Expr::Call(function, vec![base]);
            } else if self.take(&Token::Percent) {
                base = Expr::Percent(Box::new(base));
            } else if self.take(&Token::Degree) {
                base = self.degrees(base);
            } else if self.take(&Token::Prime) {
                // The prime in `15'` means feet or arcminutes, and is dropped.
                if !matches!(base, Expr::Number(_) | Expr::Decimal(_)) {
                    base = Expr::named("prime", [base]);
                }
            } else if self.take(&Token::Caret) {
                base = self.power(base)?;
            } else if self.take(&Token::Underscore) {
                base = self.based(base)?;
            } else if self.repairs.units && matches!(self.peek(0), Some(Token::Text(_))) {
                self.unit();
            } else {
                return Ok(base);
            }
        }
        Err(ParseError::TooDeep)
    }

    /// Returns whether a fraction of two integers is next, such as `\frac{1}{2}`, `\frac12` or `½`.
    fn is_fraction_of_digits(&self) -> bool {
        use Token::{BraceClose, BraceOpen, Digits, Fraction};
        let lower = match self.rest() {
            [Fraction, BraceOpen, Digits(_), BraceClose, lower @ ..] => lower,
            [Fraction, Digits(both), ..] if both.len() > 1 => return true,
            [Fraction, Digits(_), lower @ ..] => lower,
            _ => return false,
        };
        matches!(
            lower,
            [Digits(_), ..] | [BraceOpen, Digits(_), BraceClose, ..]
        )
    }

    fn degrees(&self, base: Expr) -> Expr {
        if !self.angles {
            return base;
        }
        let radian = quotient(Expr::Constant(Constant::Pi), Expr::integer(180));
        Expr::Product(vec![base, radian])
    }

    /// Drops the unit from an answer such as `12 m`. As in math-verify, `m`, `s` and `g` count as
    /// units only if the rest of the answer is a single number. Elsewhere they are variables.
    pub(super) fn drop_bare_unit(&mut self) {
        let ([Token::Minus | Token::Plus, unsigned @ ..] | unsigned) = self.rest();
        if let [number, Token::Symbol { name, capital }] = unsigned
            && matches!(number, Token::Digits(_) | Token::Decimal(_))
            && (!capital && ["m", "s", "g"].contains(&name.as_str()))
        {
            self.tokens.pop();
        }
    }

    /// Skips a unit, including its exponents and divisors.
    fn unit(&mut self) {
        use Token::*;
        loop {
            self.skip();
            self.pos += match self.rest() {
                [Caret, Digits(_), ..] => 2,
                [Caret, Minus, Digits(_), ..] => 3,
                [Caret, BraceOpen, Digits(_), BraceClose, ..] => 4,
                [Caret, BraceOpen, Minus, Digits(_), BraceClose, ..] => 5,
                _ => 0,
            };
            match self.rest() {
                [Text(_), ..] => {}
                [Divide | Times, Text(_), ..] => self.skip(),
                _ => return,
            }
        }
    }

    /// Parses what follows a consumed `^`: a power, degrees, an ordinal (`5^{th}`) or a matrix
    /// transpose.
    fn power(&mut self, base: Expr) -> Result<Expr, ParseError> {
        let (script, length) = match self.rest() {
            [Token::BraceOpen, script, Token::BraceClose, ..] => (Some(script), 3),
            all => (all.first(), 1),
        };
        let letter = |token: &Token| match token {
            Token::Symbol { name, .. } => name.clone(),
            _ => String::new(),
        };
        let spells_ordinal = match self.rest() {
            [_, a, b, Token::BraceClose, ..] => is_ordinal(&(letter(a) + &letter(b))),
            _ => false,
        };
        let (value, length) = match (script, base) {
            (Some(Token::Circle | Token::Degree), base) => (self.degrees(base), length),
            (Some(Token::Text(word)), base) if is_ordinal(word) => (base, length),
            (_, base) if spells_ordinal => (base, 4),
            (Some(sign), Expr::Matrix(rows)) if transposes(sign) => (transposed(&rows), length),
            (_, base) => return Ok(Expr::Power(Box::new(base), Box::new(self.exponent()?))),
        };
        self.pos += length;
        Ok(value)
    }

    /// Parses an exponent: a braced group, or an operand that binds more tightly than any operator.
    pub(super) fn exponent(&mut self) -> Result<Expr, ParseError> {
        if self.peek(0) == Some(&Token::BraceOpen) {
            return self.argument();
        }
        self.deeper(|parser| {
            if parser.take(&Token::Minus) {
                return Ok(negated(parser.exponent()?));
            }
            parser.take(&Token::Plus);
            let base = parser.atom()?;
            if parser.take(&Token::Caret) {
                return parser.power(base);
            }
            Ok(base)
        })
    }

    /// Parses a number's subscript as its radix, so `101_2` is 5. A subscript that is not a radix
    /// is kept without being evaluated.
    fn based(&mut self, digits: Expr) -> Result<Expr, ParseError> {
        let subscript = if self.peek(0) == Some(&Token::BraceOpen) {
            self.argument()?
        } else {
            self.atom()?
        };
        if let (Expr::Number(written), Expr::Number(base)) = (&digits, &subscript)
            && (written.is_integer() && base.is_integer())
            && let Ok(base @ 2..=36) = u32::try_from(base.to_integer())
        {
            let written = written.to_integer().to_string();
            self.fuel.spend((written.len().pow(2) / 64) as u64)?;
            if let Some(value) = BigInt::parse_bytes(written.as_bytes(), base) {
                return Ok(Expr::integer(value));
            }
        }
        // The base or the digits are invalid, so the result must not equal the number without its
        // subscript.
        Ok(Expr::named("subscript", [digits, subscript]))
    }
}

fn is_ordinal(word: &str) -> bool {
    matches!(word, "th" | "st" | "nd" | "rd")
}

/// Returns whether a superscript is `\top` or `T`.
fn transposes(sign: &Token) -> bool {
    *sign == Token::Transpose
        || matches!(sign, Token::Symbol { name, capital: true } if name == "t")
}

fn transposed(rows: &[Vec<Expr>]) -> Expr {
    let width = rows.first().map_or(0, Vec::len);
    let column = |at| rows.iter().filter_map(|row| row.get(at).cloned()).collect();
    Expr::Matrix((0..width).map(column).collect())
}
