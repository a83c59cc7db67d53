//! What follows an atom: powers, `!`, `%`, degrees, units, a number's base.

use super::{
    BigRational, Constant, Expr, Function, ParseError, Parser, Token, negated, pratt::MAX_CHAIN,
    quotient,
};
use num_bigint::BigInt;
use num_traits::One;

impl Parser<'_> {
    /// An atom with what follows it: powers, `!`, `%`, degrees, units.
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
                let function = match !self.spaced(0) && self.take(&Token::Bang) {
                    true => Function::DoubleFactorial,
                    false => Function::Factorial,
                };
                base = Expr::Call(function, vec![base]);
            } else if self.take(&Token::Percent) {
                base = Expr::Percent(Box::new(base));
            } else if self.take(&Token::Degree) {
                base = self.degrees(base);
            } else if self.take(&Token::Prime) {
                // `15'`: feet or minutes of arc.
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

    /// `\frac{1}{2}`, `\frac12`, `½`.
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

    /// `12 m`: as the reference has it, a lone number's letter for metres, seconds or grams is its
    /// unit. Other letters, and these beside anything else, are variables.
    pub(super) fn drop_bare_unit(&mut self) {
        let ([Token::Minus | Token::Plus, unsigned @ ..] | unsigned) = self.rest();
        if let [number, Token::Symbol { name, capital }] = unsigned
            && matches!(number, Token::Digits(_) | Token::Decimal(_))
            && (!capital && ["m", "s", "g"].contains(&name.as_str()))
        {
            self.tokens.pop();
        }
    }

    /// Passes a unit: words, their powers, and what they are divided by.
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

    /// What is raised, `^` passed: a power, degrees, an ordinal (`5^{th}`) or a transposed matrix.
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

    /// What stands behind `^`: a group, or what binds tighter than any operator.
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

    /// A number's subscript is the base of its digits; any other subscript stays by name.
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
        // No base, or digits that it has not: no number, and not the plain one.
        Ok(Expr::named("subscript", [digits, subscript]))
    }
}

fn is_ordinal(word: &str) -> bool {
    matches!(word, "th" | "st" | "nd" | "rd")
}

/// `\top`, and `T`.
fn transposes(sign: &Token) -> bool {
    *sign == Token::Transpose
        || matches!(sign, Token::Symbol { name, capital: true } if name == "t")
}

fn transposed(rows: &[Vec<Expr>]) -> Expr {
    let width = rows.first().map_or(0, Vec::len);
    let column = |at| rows.iter().filter_map(|row| row.get(at).cloned()).collect();
    Expr::Matrix((0..width).map(column).collect())
}
