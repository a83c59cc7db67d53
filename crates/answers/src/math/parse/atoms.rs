//! Atoms: numbers, names, and what brackets hold.

use super::{
    BigRational, Delimiter, Expr, Function, Inside, Kind, List, ParseError, Parser, bare, numbers,
    power, quotient, words::is_letter,
};
use num_bigint::BigInt;

/// Groups of thousands that a number with commas may have.
const MAX_GROUPS: usize = 12;

impl Parser<'_> {
    /// The smallest expression that starts here.
    pub(super) fn atom(&mut self) -> Result<Expr, ParseError> {
        let Some(kind) = self.peek(0).cloned() else {
            return Err(self.error("an expression is missing"));
        };
        if let Kind::Digits(digits) = &kind {
            return self.number(digits);
        }
        self.skip();
        match kind {
            Kind::Decimal(value) => Ok(Expr::Decimal(value)),
            Kind::Exact(value) => Ok(Expr::Number(value)),
            Kind::Symbol { name, capital } => self.symbol(name, capital),
            Kind::Constant(constant) => Ok(Expr::Constant(constant)),
            // One letter in text is that letter: `\text{(C)}` answers as `C` does.
            Kind::Text(word) if is_letter(&word) => Ok(Expr::Symbol(word)),
            Kind::Text(words) => Ok(Expr::Text(words)),
            Kind::Dots => Ok(Expr::Text("...".to_string())),
            Kind::Empty => Ok(Expr::default()),
            Kind::Fraction => {
                let upper = self.command_argument(false)?;
                Ok(quotient(upper, self.command_argument(true)?))
            }
            Kind::Binomial => {
                let upper = self.command_argument(false)?;
                let lower = self.command_argument(false)?;
                Ok(Expr::Call(Function::Binomial, vec![upper, lower]))
            }
            Kind::Root { latex } => self.root(latex),
            Kind::Overline => Ok(Expr::Call(Function::Conjugate, vec![self.argument()?])),
            Kind::Function(function) => self.function(function),
            Kind::Operator(name) => self.operator(name),
            Kind::Big(name) => self.big(name),
            Kind::RoundOpen => self.bracket(Inside::Bracket, Delimiter::Round),
            Kind::SquareOpen => self.bracket(Inside::Bracket, Delimiter::Square),
            Kind::AngleOpen => self.bracket(Inside::Bracket, Delimiter::Angle),
            // `]a, b[`: an open interval.
            Kind::SquareClose => self.bracket(Inside::Reversed, Delimiter::Round),
            Kind::BraceOpen => self.within(Inside::Brace, Self::group),
            Kind::SetOpen => self.within(Inside::Set, Self::set),
            Kind::Bar | Kind::BarOpen => {
                self.enclosed(Inside::Bars, &[Kind::Bar, Kind::BarClose], Function::Abs)
            }
            Kind::FloorOpen => self.enclosed(Inside::Bracket, &[Kind::FloorClose], Function::Floor),
            Kind::CeilOpen => self.enclosed(Inside::Bracket, &[Kind::CeilClose], Function::Ceil),
            Kind::Begin(name) => self.within(Inside::Cell, |parser| parser.environment(&name)),
            _ => {
                self.pos -= 1;
                Err(self.error("an expression can't start so"))
            }
        }
    }

    fn number(&mut self, digits: &str) -> Result<Expr, ParseError> {
        if let Some(value) = self.with_commas(digits) {
            return Ok(value);
        }
        self.skip();
        let whole = BigRational::from_integer(numbers::integer(digits));
        // `2 2/3`, `2-2/3` is a difference.
        if let [Kind::Digits(upper), Kind::Divide, Kind::Digits(lower), ..] = self.rest()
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

    /// `1,000` where no list is: every group after the first has three digits, nothing has spaces.
    fn with_commas(&mut self, digits: &str) -> Option<Expr> {
        let may_group = matches!(self.inside, Inside::Top | Inside::Argument | Inside::Bars);
        if !may_group || digits.len() > 3 || self.continues_list() {
            return None;
        }
        let mut written = digits.to_string();
        let mut ahead = 1;
        let mut last = None;
        while self.peek(ahead) == Some(&Kind::Comma) && !self.spaced(ahead) {
            if ahead > 2 * MAX_GROUPS || last.is_some() {
                return None;
            }
            match self.peek(ahead + 1) {
                // A space after the comma: a list goes on behind this number.
                Some(_) if self.spaced(ahead + 1) && ahead > 1 => break,
                _ if self.spaced(ahead + 1) => return None,
                Some(Kind::Digits(group)) if group.len() == 3 => written.push_str(group),
                // `1,000.5`: the lexer has kept the value, whose integer part tells the group.
                Some(Kind::Decimal(value)) if value.to_integer() < BigInt::from(1000) => {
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

    /// Whether the number here stands right behind a number and a comma.
    fn continues_list(&self) -> bool {
        let before = &self.tokens[..self.pos];
        !self.spaced(0) && matches!(before, [.., Kind::Digits(_), Kind::Comma])
    }

    /// A command's argument: a group, or without braces a single digit or a small expression. With
    /// `whole` a number without braces is taken with all its digits.
    pub(super) fn command_argument(&mut self, whole: bool) -> Result<Expr, ParseError> {
        if self.peek(0) == Some(&Kind::BraceOpen) {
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

    /// The digits here, or the first of them, the others left in their place.
    pub(super) fn digits(&mut self, whole: bool) -> Option<Expr> {
        let Some(Kind::Digits(digits)) = self.peek(0) else {
            return None;
        };
        let (taken, rest) = digits.split_at(if whole { digits.len() } else { 1 });
        let (value, rest) = (numbers::integer(taken), rest.to_string());
        if rest.is_empty() {
            self.skip();
        } else {
            self.tokens[self.pos] = Kind::Digits(rest);
            self.places[self.pos].spaced = false;
        }
        Some(Expr::integer(value))
    }

    /// `{…}` as a command's argument.
    pub(super) fn argument(&mut self) -> Result<Expr, ParseError> {
        self.skip();
        self.within(Inside::Argument, Self::group)
    }

    /// What braces hold; without a command before them it may be a set.
    fn group(&mut self) -> Result<Expr, ParseError> {
        let mut list = self.list()?;
        let chooses = self.take(&Kind::Choose);
        if chooses || self.take(&Kind::Over) {
            let lower = self.list()?;
            let (Some(upper), Some(lower)) = (bare(list, false), bare(lower, false)) else {
                return Err(self.error("one of two parts is missing"));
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
        let group = built.or_else(|| bare(list, true));
        group.ok_or_else(|| self.error("empty braces"))
    }

    /// A brace that the text's end leaves open is taken as closed: a completion cut short.
    fn close_brace(&mut self) -> Result<(), ParseError> {
        // Braces that may be a set can also end with `\}`.
        if self.peek(0).is_none() || self.inside == Inside::Brace && self.take(&Kind::SetClose) {
            return Ok(());
        }
        self.close(&[Kind::BraceClose], "a brace is not closed here")
    }

    fn root(&mut self, latex: bool) -> Result<Expr, ParseError> {
        let mut degree = None;
        if latex && self.take(&Kind::SquareOpen) {
            degree = Some(self.within(Inside::Bracket, |parser| parser.expr(power::ANY))?);
            self.close(&[Kind::SquareClose], "a root's degree is not closed")?;
        }
        let typed =
            !latex || self.peek(0) == Some(&Kind::RoundOpen) && self.repairs.malformed_operators;
        let radicand = match self.peek(0) {
            Some(Kind::BraceOpen) => self.argument()?,
            _ if typed => self.deeper(Parser::atom)?,
            _ => self.command_argument(false)?,
        };
        let arguments = std::iter::once(radicand).chain(degree);
        Ok(Expr::Call(Function::Root, arguments.collect()))
    }

    /// `( … )` and its kin: a group, a point, a list or an interval.
    fn bracket(&mut self, inside: Inside, open: Delimiter) -> Result<Expr, ParseError> {
        let reversed = inside == Inside::Reversed;
        let list = self.within(inside, Parser::list)?;
        let close = match self.peek(0) {
            Some(Kind::RoundClose) => Delimiter::Round,
            Some(Kind::SquareClose) => Delimiter::Square,
            Some(Kind::SquareOpen) if reversed || open == Delimiter::Square => Delimiter::Round,
            Some(Kind::AngleClose) => Delimiter::Angle,
            // `\left( … \right.`
            Some(Kind::NoDelimiter) => open,
            _ => return Err(self.error("a bracket is not closed here")),
        };
        self.skip();
        if reversed && list.items.len() != 2 {
            return Err(self.error("an interval has two ends"));
        }
        let connects = |separator: &Kind| matches!(separator, Kind::And | Kind::Or);
        let round = open == Delimiter::Round && close == open && !reversed;
        if list.items.len() > 1 && !(round && list.separators.iter().any(connects)) {
            let items = list.items;
            return Ok(Expr::Delimited { open, close, items });
        }
        bare(list, true).ok_or_else(|| self.error("empty brackets"))
    }

    /// What `\{ … \}` holds.
    fn set(&mut self) -> Result<Expr, ParseError> {
        let mut list = self.list()?;
        let built = self.set_builder(&mut list)?;
        match self.peek(0) {
            Some(Kind::SetClose | Kind::BraceClose) => self.skip(),
            // `\left\{ … \right.`: a system.
            Some(Kind::NoDelimiter) => {
                self.skip();
                return bare(list, true).ok_or_else(|| self.error("an empty system"));
            }
            None => {}
            _ => return Err(self.error("a set is not closed here")),
        }
        Ok(built.unwrap_or(Expr::Set(list.items)))
    }

    /// `x | x > 0`, of which the list is what stands before the bar; None where no bar follows.
    fn set_builder(&mut self, list: &mut List) -> Result<Option<Expr>, ParseError> {
        let bar = matches!(self.peek(0), Some(Kind::Bar | Kind::Mid | Kind::Colon));
        if !bar || list.items.len() != 1 {
            return Ok(None);
        }
        self.skip();
        let condition = self.within(Inside::Bracket, Parser::list)?;
        let (Some(element), Some(condition)) = (list.items.pop(), bare(condition, true)) else {
            return Err(self.error("a set's condition is missing"));
        };
        let (element, condition) = (Box::new(element), Box::new(condition));
        Ok(Some(Expr::SetBuilder { element, condition }))
    }

    /// `|x|` and its kin: a function of what they hold.
    fn enclosed(
        &mut self,
        inside: Inside,
        closes: &[Kind],
        function: Function,
    ) -> Result<Expr, ParseError> {
        let inner = self.within(inside, |parser| parser.expr(power::ANY))?;
        self.close(closes, "a bracket is not closed here")?;
        Ok(Expr::Call(function, vec![inner]))
    }
}
