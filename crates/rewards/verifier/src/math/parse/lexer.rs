//! The lexer, which splits an answer into tokens.

use super::{Fuel, Location, ParseError, Relation, Token, commands, numbers};

/// The maximum nesting depth of text commands (`\text{$\text{a}$}`) and Unicode substitutions.
const MAX_NESTING: u32 = 4;

/// Whether the next delimiter opens or closes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Side {
    Open,
    Close,
    #[default]
    Either,
}

/// Tokenizes a text, and returns the tokens and their locations. There is one extra location, for
/// the end of the text.
pub(super) fn tokens(
    text: &str,
    fuel: &mut Fuel,
) -> Result<(Vec<Token>, Vec<Location>), ParseError> {
    let mut lexer = Lexer {
        text,
        ..Lexer::default()
    };
    lexer.run(fuel)?;
    let (at, spaced) = (text.len(), false);
    lexer.locations.push(Location { at, spaced });
    Ok((lexer.tokens, lexer.locations))
}

#[derive(Default)]
pub(super) struct Lexer<'a> {
    pub(super) text: &'a str,
    /// The offset of the next byte to read.
    pub(super) at: usize,
    /// The start of the current token in the original text.
    here: usize,
    pub(super) tokens: Vec<Token>,
    pub(super) locations: Vec<Location>,
    pub(super) spaced: bool,
    pub(super) side: Side,
    nesting: u32,
    /// One entry per open LaTeX environment, which is true if each of the environment's lines is a
    /// list item, as in `aligned`.
    pub(super) listing: Vec<bool>,
    /// The number of lookahead bytes that have not been charged to the work budget yet.
    pub(super) seen: usize,
}

impl<'a> Lexer<'a> {
    fn run(&mut self, fuel: &mut Fuel) -> Result<(), ParseError> {
        while let Some(c) = self.rest().chars().next() {
            // Tokens from substituted text keep the location of the text that they replace.
            if self.nesting == 0 {
                self.here = self.at;
            }
            self.step(c, fuel)?;
            // Bytes read ahead also count against the work budget, because the same braced group
            // may be scanned repeatedly.
            fuel.spend(1 + std::mem::take(&mut self.seen) as u64)?;
        }
        Ok(())
    }

    pub(super) fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    /// Returns the length of the whitespace at the current position, and the text after it.
    pub(super) fn after_space(&self) -> (usize, &'a str) {
        let remainder = self.rest().trim_start();
        (self.rest().len() - remainder.len(), remainder)
    }

    pub(super) fn error(&self, message: impl Into<String>) -> ParseError {
        let (at, message) = (self.here, message.into());
        ParseError::Malformed { at, message }
    }

    pub(super) fn push(&mut self, token: Token) {
        self.tokens.push(token);
        let (at, spaced) = (self.here, std::mem::take(&mut self.spaced));
        self.locations.push(Location { at, spaced });
        self.side = Side::Either;
    }

    /// Emits a variable, including any subscript and primes that follow it.
    pub(super) fn push_name(&mut self, name: impl Into<String>, capital: bool) {
        let name = name.into();
        self.push(Token::Symbol { name, capital });
        self.scripts();
    }

    fn step(&mut self, c: char, fuel: &mut Fuel) -> Result<(), ParseError> {
        let rest = self.rest();
        let next = rest.chars().nth(1);
        let aligns = c == '&' && self.listing.last() == Some(&true);
        if aligns
            || c.is_whitespace()
            || "$~\"`“”\u{feff}\u{200b}\u{200c}\u{200d}\u{2061}\u{2062}".contains(c)
        {
            self.at += c.len_utf8();
            self.spaced = true;
            return Ok(());
        }
        let digits = rest.strip_prefix('.').unwrap_or(rest);
        if digits.starts_with(|c: char| c.is_ascii_digit())
            && let Some((token, length)) = numbers::number(rest, ' ')?
        {
            if let Token::Digits(digits) = &token {
                fuel.spend((digits.len() * digits.len() / 64) as u64)?;
            }
            self.push(token);
            self.at += length;
            return Ok(());
        }
        if c.is_ascii_alphabetic() {
            self.letters();
            return Ok(());
        }
        if c == '\\' {
            return self.command(fuel);
        }
        let two = match (c, next) {
            ('*', Some('*')) => Some(Token::Caret),
            ('=' | ':', Some('=')) => Some(Token::Relation(Relation::Equal)),
            ('!', Some('=')) => Some(Token::Relation(Relation::NotEqual)),
            ('<', Some('=')) => Some(Token::Relation(Relation::LessEqual)),
            ('>', Some('=')) => Some(Token::Relation(Relation::GreaterEqual)),
            _ => None,
        };
        self.at += usize::from(two.is_some());
        let one = match (c, self.side) {
            ('.', Side::Open | Side::Close) => Some(Token::NoDelimiter),
            ('<', Side::Open | Side::Close) => Some(Token::AngleOpen),
            ('>', Side::Open | Side::Close) => Some(Token::AngleClose),
            ('|', _) => Some(self.bar()),
            _ => commands::sign(c),
        };
        match two.or(one) {
            Some(token) => self.push(token),
            None if c == '.' => {
                // A single full stop is ignored.
                let dots = rest.len() - rest.trim_start_matches('.').len();
                if dots > 1 {
                    self.push(Token::Dots);
                }
                self.at += dots - 1;
            }
            None => return self.foreign(c, fuel),
        }
        self.at += c.len_utf8();
        Ok(())
    }

    /// Returns the token for `|`: an opening bar after `\left`, a closing bar after `\right`, and
    /// otherwise a bar that may be either.
    pub(super) fn bar(&self) -> Token {
        match self.side {
            Side::Open => Token::BarOpen,
            Side::Close => Token::BarClose,
            Side::Either => Token::Bar,
        }
    }

    /// Tokenizes a non-ASCII character.
    fn foreign(&mut self, c: char, fuel: &mut Fuel) -> Result<(), ParseError> {
        let rest = self.rest();
        if let Some((raised, _)) = commands::script(c) {
            let plain = |c| commands::script(c).filter(|(other, _)| *other == raised);
            let end = rest.find(|c| plain(c).is_none()).unwrap_or(rest.len());
            self.at += end;
            let inner = rest[..end].chars().filter_map(plain);
            let inner: String = inner.map(|(_, plain)| plain).collect();
            if !raised && self.attach_subscript(&inner) {
                return Ok(());
            }
            let latex = format!("{}{{{inner}}}", if raised { '^' } else { '_' });
            return self.read_in_place(&latex, fuel);
        }
        if let Some(latex) = commands::unicode(c) {
            self.at += c.len_utf8();
            return self.read_in_place(latex, fuel);
        }
        // Letters of other scripts are treated as text.
        let end = rest.find(|c: char| !c.is_alphabetic());
        let word = &rest[..end.unwrap_or(rest.len())];
        if word.is_empty() {
            return Err(self.error(format!("unexpected character {c:?}")));
        }
        self.at += word.len();
        let word = word.chars().flat_map(char::to_lowercase);
        self.push(Token::Text(word.collect()));
        Ok(())
    }

    /// Tokenizes `latex` as if it occurred at the current position.
    pub(super) fn read_in_place(&mut self, latex: &str, fuel: &mut Fuel) -> Result<(), ParseError> {
        if self.nesting >= MAX_NESTING {
            return Err(ParseError::TooDeep);
        }
        let mut inner = Lexer {
            text: latex,
            here: self.here,
            tokens: std::mem::take(&mut self.tokens),
            locations: std::mem::take(&mut self.locations),
            spaced: self.spaced,
            side: self.side,
            nesting: self.nesting + 1,
            ..Lexer::default()
        };
        let result = inner.run(fuel);
        self.spaced = inner.spaced;
        self.side = inner.side;
        self.tokens = inner.tokens;
        self.locations = inner.locations;
        result
    }

    pub(super) fn after_operand(&self) -> bool {
        self.tokens.last().is_some_and(Token::ends_operand)
    }

    /// Skips an optional `[…]` argument after a command or a line break.
    pub(super) fn skip_optional(&mut self) {
        let end = self.rest().find(']').filter(|end| *end < 16);
        if let Some(end) = end
            && self.rest().starts_with('[')
        {
            self.at += end + 1;
        }
    }
}
