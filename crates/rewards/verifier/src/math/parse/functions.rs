//! Parses function calls and their arguments.

use super::{
    Constant, Expr, Function, Inside, ParseError, Parser, Token, negated, power, quotient,
};

impl Parser<'_> {
    /// Parses a call of a function whose name has been consumed.
    pub(super) fn function(&mut self, function: Function) -> Result<Expr, ParseError> {
        let (mut raised, mut base) = (None, None);
        // The base and the exponent may come in either order: `\log_2^3 x` or `\log^3_2 x`.
        for _ in 0..2 {
            if raised.is_none() && self.take(&Token::Caret) {
                raised = Some(self.exponent()?);
            } else if base.is_none() && self.take(&Token::Underscore) {
                // As in LaTeX, the base in `\log_28` is a single digit.
                base = Some(match self.digits(false) {
                    Some(digit) => digit,
                    None => self.bound()?,
                });
            }
        }
        let call = match (function, base) {
            (Function::Gcd | Function::Lcm | Function::Min | Function::Max, None) => {
                Expr::Call(function, self.arguments()?)
            }
            // The subscript in `\max_{x} f(x)` is a bound variable, so the call stays
            // uninterpreted.
            (Function::Gcd | Function::Lcm | Function::Min | Function::Max, Some(over)) => {
                let name = format!("{function:?} over");
                Expr::named(&name, std::iter::once(over).chain(self.arguments()?))
            }
            (Function::Log, base) => {
                // As in math-verify, a bare `\log` has base 10.
                let base = base.unwrap_or(Expr::integer(10));
                Expr::Call(Function::Log, vec![self.function_argument(false)?, base])
            }
            (_, Some(_)) => return Err(self.error("this function takes no subscript")),
            (_, None) => {
                let inverted = raised == Some(Expr::integer(-1));
                let inverse = if inverted { inverse(function) } else { None };
                if inverse.is_some() {
                    raised = None;
                }
                let function = inverse.unwrap_or(function);
                let argument = self.function_argument(is_trigonometric(function))?;
                Expr::Call(function, vec![argument])
            }
        };
        Ok(raised_to(call, raised))
    }

    /// Parses a function's argument: a bracketed expression, or else the factors up to the next
    /// function.
    fn function_argument(&mut self, angle: bool) -> Result<Expr, ParseError> {
        use Token::{BraceOpen, Minus, RoundOpen, SquareOpen};
        let outside = std::mem::replace(&mut self.angles, angle);
        let argument = match self.peek(0) {
            Some(RoundOpen | SquareOpen | BraceOpen) => self.deeper(Parser::atom),
            Some(Minus) => {
                self.skip();
                self.deeper(|parser| parser.factors(angle)).map(negated)
            }
            _ => self.deeper(|parser| parser.factors(angle)),
        };
        self.angles = outside;
        match argument? {
            Expr::Delimited { .. } | Expr::Set(_) => {
                Err(self.error("expected one argument, found a list"))
            }
            argument => Ok(argument),
        }
    }

    fn factors(&mut self, angle: bool) -> Result<Expr, ParseError> {
        let mut factors = vec![self.postfix()?];
        while self.peek(0).is_some_and(continues_argument) {
            factors.push(self.postfix()?);
        }
        let turns = factors.contains(&Expr::Constant(Constant::Pi));
        let argument = match factors.len() {
            1 => factors.remove(0),
            _ => Expr::Product(factors),
        };
        // In `\sin \pi / 4`, the divisor is part of the angle.
        if angle
            && turns
            && matches!(self.peek(1), Some(Token::Digits(_)))
            && self.take(&Token::Divide)
        {
            return Ok(quotient(argument, self.postfix()?));
        }
        Ok(argument)
    }

    /// Parses a list of arguments such as `(a, b)` or `\{a, b\}`, or a single unbracketed argument.
    fn arguments(&mut self) -> Result<Vec<Expr>, ParseError> {
        match self.peek(0) {
            Some(Token::RoundOpen | Token::SetOpen | Token::BraceOpen | Token::SquareOpen) => {
                self.bracketed_arguments()
            }
            _ => Ok(vec![self.function_argument(false)?]),
        }
    }

    /// Parses the list inside the bracket at the current position, which may be of any kind.
    fn bracketed_arguments(&mut self) -> Result<Vec<Expr>, ParseError> {
        use Token::{BraceClose, RoundClose, SetClose, SquareClose};
        self.skip();
        let list = self.within(Inside::Bracket, Parser::list)?;
        let closes = [RoundClose, SetClose, BraceClose, SquareClose];
        self.close(&closes, "a function's bracket is not closed here")?;
        Ok(list.items)
    }

    /// Parses a variable, or a call of a function with that name if an argument list follows.
    pub(super) fn symbol(&mut self, name: String, capital: bool) -> Result<Expr, ParseError> {
        use Token::{BraceClose, BraceOpen, Caret, Digits, Minus, RoundOpen};
        let letter = name.trim_end_matches('\'').split('_').next();
        let usual = matches!(letter, Some("f" | "g" | "h" | "phi" | "psi"));
        if let [Caret, BraceOpen, Minus, Digits(one), remainder @ ..] = self.rest()
            && (usual && one == "1" && remainder.starts_with(&[BraceClose, RoundOpen]))
        {
            self.pos += 5;
            return self.named(format!("{name}^-1"));
        }
        // Computer algebra systems print calls as `f{\left(t\right)}`.
        let braces = usize::from(self.peek(0) == Some(&BraceOpen));
        if self.peek(braces) == Some(&RoundOpen) && self.applies(braces, usual, capital) {
            self.pos += braces;
            let call = self.named(name)?;
            self.pos += usize::from(braces > 0 && self.peek(0) == Some(&BraceClose));
            return Ok(call);
        }
        Ok(Expr::Symbol(name))
    }

    /// Returns whether the bracket after a letter is a function's argument list rather than a
    /// factor. As in math-verify, a bracket with one letter or a list is an argument list (`x(t)`,
    /// `P(1, 2)`). A bracket with a sum is a factor (`n(n-1)`), except after conventional function
    /// names such as `f`.
    fn applies(&self, bracket: usize, usual: bool, capital: bool) -> bool {
        use Token::*;
        let inside = &self.rest()[bracket + 1..];
        match inside {
            _ if usual => return true,
            [Symbol { .. }, RoundClose, ..] => return true,
            [Digits(_), RoundClose, ..] => return capital,
            _ => {}
        }
        let mut depth = 0;
        for token in inside.iter().take(31) {
            match token {
                RoundOpen | BraceOpen | SquareOpen | SetOpen | Begin(_) => depth += 1,
                RoundClose if depth == 0 => return false,
                RoundClose | BraceClose | SquareClose | SetClose | End(_) => depth -= 1,
                Comma if depth == 0 => return true,
                _ => {}
            }
        }
        false
    }

    fn named(&mut self, name: String) -> Result<Expr, ParseError> {
        let name = name.replace(['{', '}'], "");
        Ok(Expr::named(&name, self.bracketed_arguments()?))
    }

    /// Parses `\operatorname{name}`, with or without arguments.
    pub(super) fn operator(&mut self, name: String) -> Result<Expr, ParseError> {
        let is_raised = self.take(&Token::Caret);
        let raised = is_raised.then(|| self.exponent()).transpose()?;
        let arguments = match self.peek(0) {
            Some(Token::RoundOpen | Token::SetOpen) => self.bracketed_arguments()?,
            Some(Token::Symbol { .. } | Token::Digits(_) | Token::Begin(_) | Token::BraceOpen)
            | Some(Token::Fraction | Token::Root { .. } | Token::Constant(_)) => {
                vec![self.function_argument(false)?]
            }
            _ => return Ok(raised_to(Expr::Text(name), raised)),
        };
        let call = match (name.as_str(), arguments.len()) {
            ("mod", 2) => Expr::Call(Function::Mod, arguments),
            ("conj", 1) => Expr::Call(Function::Conjugate, arguments),
            ("binomial", 2) => Expr::Call(Function::Binomial, arguments),
            _ => Expr::named(&name, arguments),
        };
        Ok(raised_to(call, raised))
    }

    /// Parses a sum, product, integral or limit as an uninterpreted function of its bounds and its
    /// body.
    pub(super) fn big(&mut self, name: &str) -> Result<Expr, ParseError> {
        let (mut below, mut above) = (None, None);
        for _ in 0..2 {
            if below.is_none() && self.take(&Token::Underscore) {
                below = Some(self.bound()?);
            } else if above.is_none() && self.take(&Token::Caret) {
                above = Some(self.bound()?);
            }
        }
        let of = match name {
            "int" => self.expr(power::SUM)?,
            _ => self.expr(power::PRODUCT)?,
        };
        let parts = [below, above, Some(of)].into_iter().flatten();
        Ok(Expr::named(name, parts))
    }

    /// Parses the bound that directly follows `_` or `^`.
    fn bound(&mut self) -> Result<Expr, ParseError> {
        if self.peek(0) == Some(&Token::BraceOpen) {
            return self.argument();
        }
        let minus = self.take(&Token::Minus);
        let bound = self.deeper(Parser::atom)?;
        Ok(if minus { negated(bound) } else { bound })
    }
}

fn continues_argument(token: &Token) -> bool {
    use Token::*;
    matches!(
        token,
        Symbol { .. } | Constant(_) | Fraction | Root { .. } | Binomial | BraceOpen | BarOpen
    )
}

fn raised_to(base: Expr, exponent: Option<Expr>) -> Expr {
    match exponent {
        Some(exponent) => Expr::Power(Box::new(base), Box::new(exponent)),
        None => base,
    }
}

fn is_trigonometric(function: Function) -> bool {
    use Function::{Cos, Cot, Csc, Sec, Sin, Tan};
    matches!(function, Sin | Cos | Tan | Cot | Sec | Csc)
}

/// Returns the inverse function that notation such as `\sin^{-1}` denotes.
fn inverse(function: Function) -> Option<Function> {
    match function {
        Function::Sin => Some(Function::Asin),
        Function::Cos => Some(Function::Acos),
        Function::Tan => Some(Function::Atan),
        _ => None,
    }
}
