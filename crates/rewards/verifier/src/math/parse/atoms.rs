//! Parses atoms: numbers, names and bracketed expressions.

use super::{
    BigRational, Delimiter, Expr, Function, Inside, List, ParseError, Parser, Token, numbers,
    power, quotient, unbracketed_list, words::is_letter,
};
use num_bigint::BigInt;

/// The maximum number of comma-separated thousands groups in a number.
const MAX_GROUPS: usize = 12;

impl Parser<'_> {
    /// Parses the smallest expression that starts at the current token.
    pub(super) fn atom(&mut self) -> Result<Expr, ParseError> {
        let Some(token) = self.peek(0).cloned() else {
            return Err(self.error("an expression is missing"));
        };
        if let Token::Digits(digits) = &token {
            return self.number(digits);
        }
        self.skip();
        match token {
            Token::Decimal(value) => Ok(Expr::Decimal(value)),
            Token::Exact(value) => Ok(Expr::Number(value)),
            Token::Symbol { name, capital } => self.symbol(name, capital),
            Token::Constant(constant) => Ok(Expr::Constant(constant)),
            // A single letter in `\text` is a symbol, so `\text{(C)}` equals `C`.
            Token::Text(word) if is_letter(&word) => Ok(Expr::Symbol(word)),
            Token::Text(words) => Ok(Expr::Text(words)),
            Token::Dots => Ok(Expr::Text("...".to_string())),
            Token::Empty => Ok(Expr::default()),
            Token::Fraction => {
                let upper = self.command_argument(false)?;
                Ok(quotient(upper, self.command_argument(true)?))
            }
            Token::Binomial => {
                let upper = self.command_argument(false)?;
                let lower = self.command_argument(false)?;
                Ok(Expr::Call(Function::Binomial, vec![upper, lower]))
            }
            Token::Root { latex } => self.root(latex),
            Token::Overline => Ok(Expr::Call(Function::Conjugate, vec![self.argument()?])),
            Token::Function(function) => self.function(function),
            Token::Operator(name) => self.operator(name),
            Token::Big(name) => self.big(name),
            Token::RoundOpen => self.bracket(Inside::Bracket, Delimiter::Round),
            Token::SquareOpen => self.bracket(Inside::Bracket, Delimiter::Square),
            Token::AngleOpen => self.bracket(Inside::Bracket, Delimiter::Angle),
            // `]a, b[` is an open interval.
            Token::SquareClose => self.bracket(Inside::Reversed, Delimiter::Round),
            Token::BraceOpen => self.within(Inside::Brace, Self::group),
            Token::SetOpen => self.within(Inside::Set, Self::set),
            Token::Bar | Token::BarOpen => {
                self.enclosed(Inside::Bars, &[Token::Bar, Token::BarClose], Function::Abs)
            }
            Token::FloorOpen => {
                self.enclosed(Inside::Bracket, &[Token::FloorClose], Function::Floor)
            }
            Token::CeilOpen => self.enclosed(Inside::Bracket, &[Token::CeilClose], Function::Ceil),
            Token::Begin(name) => self.within(Inside::Cell, |parser| parser.environment(&name)),
            _ => {
                self.pos -= 1;
                Err(self.error("unexpected token at the start of an expression"))
            }
        }
    }

    fn number(&mut self, digits: &str) -> Result<Expr, ParseError> {
        use Token::{Digits, Divide};
        if let Some(value) = self.with_commas(digits) {
            return Ok(value);
        }
        self.skip();
        let whole = BigRational::from_integer(numbers::integer(digits));
        // `2 2/3` is a mixed number, whereas `2-2/3` is a subtraction.
        if let [Digits(upper), Divide, Digits(lower), ..] = self.rest()
            && self.spaced(0)
        {
            let (upper, lower) = (numbers::integer(upper), numbers::integer(lower));
            if upper < lower {
                self.pos += 3;
                return Ok(Expr::Number(whole + BigRational::new(upper, lower)));
            }
        }
        Ok(Expr::Number(whole))
    }

    /// Parses a number with thousands separators, such as `1,000`, outside a list. Every group
    /// after the first must have three digits, without spaces.
    fn with_commas(&mut self, digits: &str) -> Option<Expr> {
        let may_group = matches!(self.inside, Inside::Top | Inside::Argument | Inside::Bars);
        if !may_group || digits.len() > 3 || self.continues_list() {
            return None;
        }
        let mut written = digits.to_string();
        let mut ahead = 1;
        let mut last = None;
        while self.peek(ahead) == Some(&Token::Comma) && !self.spaced(ahead) {
            if ahead > 2 * MAX_GROUPS || last.is_some() {
                return None;
            }
            match self.peek(ahead + 1) {
                // A space after the comma ends the number, so `1,000, 200` is a list of two
                // numbers.
                Some(_) if self.spaced(ahead + 1) && ahead > 1 => break,
                _ if self.spaced(ahead + 1) => return None,
                Some(Token::Digits(group)) if group.len() == 3 => written.push_str(group),
                // In `1,000.5` the lexer has read `000.5` as a decimal, so take the last three
                // digits from that decimal's integer part.
                Some(Token::Decimal(value)) if value.to_integer() < BigInt::from(1000) => {
                    written.push_str(&format!("{:03}", value.to_integer()));
                    last = Some(value.fract());
                }
                _ => return None,
            }
            ahead += 2;
        }
        if ahead == 1 {
            return None;
        }
        self.pos += ahead;
        // `0,111` is a decimal.
        if digits == "0" && ahead == 3 && last.is_none() {
            return Some(Expr::Decimal(numbers::decimal("", &written[1..])));
        }
        let whole = BigRational::from_integer(numbers::integer(&written));
        Some(match last {
            Some(fraction) => Expr::Decimal(whole + fraction),
            None => Expr::Number(whole),
        })
    }

    /// Returns whether the current number directly follows another number and a comma.
    fn continues_list(&self) -> bool {
        let before = &self.tokens[..self.pos];
        !self.spaced(0) && matches!(before, [.., Token::Digits(_), Token::Comma])
    }

    /// Parses a LaTeX command's argument: a braced group, or else a single digit (as in `\frac12`)
    /// or an atom. If `whole` is true, all digits of an unbraced number are taken instead of only
    /// the first.
    pub(super) fn command_argument(&mut self, whole: bool) -> Result<Expr, ParseError> {
        if self.peek(0) == Some(&Token::BraceOpen) {
            return self.argument();
        }
        if !self.repairs.malformed_operators {
            return Err(self.error("the braces of an argument are missing"));
        }
        match self.digits(whole) {
            Some(number) => Ok(number),
            None => self.deeper(Parser::atom),
        }
    }

    /// Consumes the current digits if `whole` is true, and otherwise only the first digit.
    pub(super) fn digits(&mut self, whole: bool) -> Option<Expr> {
        let Some(Token::Digits(digits)) = self.peek(0) else {
            return None;
        };
        let (taken, rest) = digits.split_at(if whole { digits.len() } else { 1 });
        let (value, rest) = (numbers::integer(taken), rest.to_string());
        if rest.is_empty() {
            self.skip();
        } else {
            self.tokens[self.pos] = Token::Digits(rest);
            self.locations[self.pos].spaced = false;
        }
        Some(Expr::integer(value))
    }

    /// Parses `{…}` as a command's argument.
    pub(super) fn argument(&mut self) -> Result<Expr, ParseError> {
        self.skip();
        self.within(Inside::Argument, Self::group)
    }

    /// Parses the content of braces. If they don't belong to a command, the content may be a set.
    fn group(&mut self) -> Result<Expr, ParseError> {
        let mut list = self.list()?;
        let chooses = self.take(&Token::Choose);
        if chooses || self.take(&Token::Over) {
            let lower = self.list()?;
            let (Some(upper), Some(lower)) = (
                unbracketed_list(list, false),
                unbracketed_list(lower, false),
            ) else {
                return Err(self.error("an operand of \\over or \\choose is missing"));
            };
            self.close_brace()?;
            if chooses {
                return Ok(Expr::Call(Function::Binomial, vec![upper, lower]));
            }
            return Ok(quotient(upper, lower));
        }
        let built = match self.inside {
            Inside::Brace => self.set_builder(&mut list)?,
            _ => None,
        };
        self.close_brace()?;
        let group = built.or_else(|| unbracketed_list(list, true));
        group.ok_or_else(|| self.error("empty braces"))
    }

    /// Consumes a closing brace. The end of the text also closes it, since the completion may be
    /// truncated.
    fn close_brace(&mut self) -> Result<(), ParseError> {
        // Braces that may be a set can also end with `\}`.
        if self.peek(0).is_none() || self.inside == Inside::Brace && self.take(&Token::SetClose) {
            return Ok(());
        }
        self.close(&[Token::BraceClose], "a brace is not closed here")
    }

    fn root(&mut self, latex: bool) -> Result<Expr, ParseError> {
        let mut degree = None;
        if latex && self.take(&Token::SquareOpen) {
            degree = Some(self.within(Inside::Bracket, |parser| parser.expr(power::ANY))?);
            self.close(&[Token::SquareClose], "a root's degree is not closed")?;
        }
        let typed =
            !latex || self.peek(0) == Some(&Token::RoundOpen) && self.repairs.malformed_operators;
        let radicand = match self.peek(0) {
            Some(Token::BraceOpen) => self.argument()?,
            _ if typed => self.deeper(Parser::atom)?,
            _ => self.command_argument(false)?,
        };
        let arguments = std::iter::once(radicand).chain(degree);
        Ok(Expr::Call(Function::Root, arguments.collect()))
    }

    /// Parses a bracketed group, point, list or interval.
    fn bracket(&mut self, inside: Inside, open: Delimiter) -> Result<Expr, ParseError> {
        let reversed = inside == Inside::Reversed;
        let list = self.within(inside, Parser::list)?;
        let close = match self.peek(0) {
            Some(Token::RoundClose) => Delimiter::Round,
            Some(Token::SquareClose) => Delimiter::Square,
            Some(Token::SquareOpen) if reversed || open == Delimiter::Square => Delimiter::Round,
            Some(Token::AngleClose) => Delimiter::Angle,
            // An invisible closing delimiter, as in `\left( … \right.`, counts as the same kind of
            // bracket as the opening one.
            Some(Token::NoDelimiter) => open,
            _ => return Err(self.error("a bracket is not closed here")),
        };
        self.skip();
        if reversed && list.items.len() != 2 {
            return Err(self.error("an interval needs two endpoints"));
        }
        let connects = |separator: &Token| matches!(separator, Token::And | Token::Or);
        let round = open == Delimiter::Round && close == open && !reversed;
        if list.items.len() > 1 && !(round && list.separators.iter().any(connects)) {
            let items = list.items;
            return Ok(Expr::Delimited { open, close, items });
        }
        unbracketed_list(list, true).ok_or_else(|| self.error("empty brackets"))
    }

    /// Parses the content of `\{ … \}`.
    fn set(&mut self) -> Result<Expr, ParseError> {
        let mut list = self.list()?;
        let built = self.set_builder(&mut list)?;
        match self.peek(0) {
            Some(Token::SetClose | Token::BraceClose) => self.skip(),
            // `\left\{ … \right.` is a system of equations.
            Some(Token::NoDelimiter) => {
                self.skip();
                return unbracketed_list(list, true)
                    .ok_or_else(|| self.error("empty system of equations"));
            }
            None => {}
            _ => return Err(self.error("a set is not closed here")),
        }
        Ok(built.unwrap_or(Expr::Set(list.items)))
    }

    /// Parses the rest of set-builder notation such as `x | x > 0`, where `list` is the part before
    /// the bar. Returns `None` if no bar follows.
    fn set_builder(&mut self, list: &mut List) -> Result<Option<Expr>, ParseError> {
        let bar = matches!(self.peek(0), Some(Token::Bar | Token::Mid | Token::Colon));
        if !bar || list.items.len() != 1 {
            return Ok(None);
        }
        self.skip();
        let condition = self.within(Inside::Bracket, Parser::list)?;
        let (Some(element), Some(condition)) =
            (list.items.pop(), unbracketed_list(condition, true))
        else {
            return Err(self.error("a set's condition is missing"));
        };
        let (element, condition) = (Box::new(element), Box::new(condition));
        Ok(Some(Expr::SetBuilder { element, condition }))
    }

    /// Parses delimiters that apply a function to their content, such as `|x|`.
    fn enclosed(
        &mut self,
        inside: Inside,
        closes: &[Token],
        function: Function,
    ) -> Result<Expr, ParseError> {
        let inner = self.within(inside, |parser| parser.expr(power::ANY))?;
        self.close(closes, "a bracket is not closed here")?;
        Ok(Expr::Call(function, vec![inner]))
    }
}
