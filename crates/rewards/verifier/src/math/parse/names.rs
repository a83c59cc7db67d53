//! Tokenizes plain words, and variable names with their subscripts and primes.

use regex::regex;

use super::{Constant, SetOperation, Token, commands, lexer::Lexer, words};

/// The maximum length of a known word.
const LONGEST: usize = 24;

impl<'a> Lexer<'a> {
    /// Tokenizes a run of letters as a function, a connective, a unit, or variables.
    pub(super) fn letters(&mut self) {
        let rest = self.rest();
        let letters = rest.bytes().take(LONGEST + 1);
        let length = letters.take_while(u8::is_ascii_alphabetic).count();
        let (word, remainder) = rest.split_at(length);
        // A longer run of letters can't be a known word.
        if length <= LONGEST
            && let Some(token) = self.word(word, remainder)
        {
            // In `a.m.` and `sq. ft.`, the period belongs to the word.
            let stop = matches!(token, Token::Text(_)) && remainder.starts_with('.');
            self.push(token);
            self.at += length + usize::from(stop);
            return;
        }
        // The letters don't form a known word, so consume only the first one. Later calls tokenize
        // the rest.
        let c = rest.chars().next().unwrap_or('x');
        let last = self.tokens.last();
        let power = rest.chars().skip(1).filter(|c| !c.is_whitespace()).take(3);
        let times = c == 'x'
            && matches!(last, Some(Token::Digits(_) | Token::Decimal(_)))
            && power.eq("10^".chars());
        self.at += 1;
        // With a subscript, `e_1` and `i_2` are variables rather than constants.
        let alone = !self.subscript_follows();
        match c {
            'x' if times => self.push(Token::Times),
            'e' if alone => self.push(Token::Constant(Constant::E)),
            'i' if alone => self.push(Token::Constant(Constant::I)),
            _ => self.push_name(c.to_ascii_lowercase(), c.is_ascii_uppercase()),
        }
    }

    pub(super) fn subscript_follows(&self) -> bool {
        self.after_space().1.starts_with('_')
    }

    /// Returns the token for a word, given the text that follows it.
    fn word(&self, word: &str, remainder: &str) -> Option<Token> {
        if word.len() < 2 {
            return None;
        }
        match word.to_lowercase().as_str() {
            "and" => return Some(Token::And),
            "or" => return Some(Token::Or),
            "percent" | "percentage" | "pct" => return Some(Token::Percent),
            "degrees" | "degree" | "deg" if self.after_operand() => return Some(Token::Degree),
            "if" if self.after_operand() => return Some(Token::Where(false)),
            "where" if !self.tokens.is_empty() => return Some(Token::Where(true)),
            _ => {}
        }
        let calls = |c: char| c.is_ascii_alphanumeric() || "({\\^_|[".contains(c);
        let called = remainder.trim_start().starts_with(calls);
        if let Some(token) = commands::function(word)
            && (called || !words::is_unit(word))
            && !matches!(token, Token::Operator(_))
        {
            return Some(token);
        }
        match word {
            "sqrt" => return Some(Token::Root { latex: false }),
            "pi" | "Pi" | "PI" => return Some(Token::Constant(Constant::Pi)),
            "infinity" | "inf" | "infty" | "oo" | "Infinity" => {
                return Some(Token::Constant(Constant::Infinity));
            }
            "pm" if !self.after_operand() => return Some(Token::PlusMinus(true)),
            "mod" => return Some(Token::Modulo),
            "union" => return Some(Token::Set(SetOperation::Union)),
            _ => {}
        }
        // A unit of measure must be a whole word, not the last letters of a product of variables.
        let before = self.text.get(..self.at).unwrap_or_default();
        let whole = !before.ends_with(|c: char| c.is_ascii_alphabetic());
        if whole && self.after_operand() && words::is_unit(word) {
            return Some(Token::Text(word.to_lowercase()));
        }
        let greek = word.len() > 2 && word.chars().all(|c| c.is_ascii_lowercase());
        if !greek {
            return None;
        }
        Some(Token::Symbol {
            name: commands::symbol(word)?.to_string(),
            capital: false,
        })
    }

    /// Peeks at the next argument, and returns its content and its end offset. The argument is a
    /// braced group, or else one character or command.
    pub(super) fn ahead_group(&mut self) -> (&'a str, usize) {
        let (spaces, rest) = self.after_space();
        let (inside, length) = match rest.as_bytes() {
            [b'{', ..] => match closing_brace(rest) {
                Some(end) => (&rest[1..end], end + 1),
                None => (&rest[1..], rest.len()),
            },
            [b'\\', name @ ..] => {
                let letters = name.iter().take_while(|b| b.is_ascii_alphabetic()).count();
                (&rest[..letters + 1], letters + 1)
            }
            _ => {
                let length = rest.chars().next().map_or(0, char::len_utf8);
                (&rest[..length], length)
            }
        };
        self.seen += spaces + length;
        (inside, self.at + spaces + length)
    }

    /// Consumes the next argument and returns its content.
    pub(super) fn group(&mut self) -> &'a str {
        let (inside, end) = self.ahead_group();
        self.at = end;
        inside
    }

    /// Appends any following subscripts and primes to the last name.
    pub(super) fn scripts(&mut self) {
        loop {
            let (spaces, rest) = self.after_space();
            let primes = ["^\\prime", "^{\\prime}", "^{'}", "^{\\prime }"];
            if rest.starts_with('_') {
                self.at += spaces + 1;
                let inner = normal_name(self.group());
                self.attach_subscript(&inner);
            } else if let Some(remainder) = self.rest().strip_prefix(['\'', '’', '′']) {
                self.at = self.text.len() - remainder.len();
                self.attach_subscript("'");
            } else if let Some(prime) = primes.iter().find(|prime| rest.starts_with(**prime)) {
                self.at += spaces + prime.len();
                self.attach_subscript("'");
            } else {
                return;
            }
        }
    }

    /// Appends a subscript to the last token's name. Returns false if that token is not a name.
    pub(super) fn attach_subscript(&mut self, subscript: &str) -> bool {
        let Some(Token::Symbol { name, .. }) = self.tokens.last_mut() else {
            return false;
        };
        // A prime inside the subscript belongs to the name, so `x_{a'}` equals `x_a'`.
        let bare = name.trim_end_matches('\'');
        let inner = subscript.trim_end_matches('\'');
        let primes = "'".repeat(name.len() - bare.len() + subscript.len() - inner.len());
        let line = if inner.is_empty() { "" } else { "_" };
        *name = format!("{bare}{line}{inner}{primes}");
        true
    }
}

/// Returns the offset of the brace that closes the text's opening brace.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut escaped = false;
    text.bytes().position(|byte| {
        match byte {
            b'{' if !escaped => depth += 1,
            b'}' if !escaped => depth -= 1,
            _ => {}
        }
        escaped = byte == b'\\' && !escaped;
        depth == 0
    })
}

/// Normalizes a name to lowercase, without spaces, braces and font commands.
pub(super) fn normal_name(name: &str) -> String {
    let nothing = regex!(
        r"\\(?:math(?:rm|it|bf)|text(?:rm)?|rm|operatorname|left|right|[,!;])|\\?[\s{}$~]|\\([^A-Za-z]|$)"
    );
    nothing.replace_all(name, "$1").to_lowercase()
}
