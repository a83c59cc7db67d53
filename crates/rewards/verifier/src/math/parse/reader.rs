//! The lexer's rules for LaTeX commands.

use regex::regex;

use super::{
    Constant, Fuel, ParseError, Relation, Token,
    commands::{self, Command, command},
    lexer::Lexer,
    names::normal_name,
    numbers::MAX_DIGITS,
    words::{self, Meaning},
};

/// The LaTeX environments in which each line is one item of a list.
const LISTS: &str = "aligned align gathered gather split eqnarray equation multline alignat math \
    displaymath center";

/// The relations that `\not` can negate, with the resulting tokens.
const NEGATED: [(&str, Token); 6] = [
    ("\\in", Token::Relation(Relation::NotIn)),
    ("=", Token::Relation(Relation::NotEqual)),
    ("\\equiv", Token::Relation(Relation::NotEqual)),
    ("\\mid", Token::NamedRelation("notdivides")),
    ("\\subseteq", Token::NamedRelation("notsubset")),
    ("\\subset", Token::NamedRelation("notsubset")),
];

impl Lexer<'_> {
    pub(super) fn command(&mut self, fuel: &mut Fuel) -> Result<(), ParseError> {
        self.at += 1;
        let rest = self.rest();
        let letters = rest.bytes().take(32).take_while(u8::is_ascii_alphabetic);
        let name = &rest[..letters.count()];
        if !name.is_empty() {
            // Use the longest known prefix, because letters may run into a command, as in `\quadx`.
            let mut lengths = (name.len().min(2)..=name.len()).rev();
            let found = lengths.find_map(|length| Some((command(name.get(..length)?)?, length)));
            let Some((meaning, length)) = found else {
                return Err(self.error(format!("the command \\{name} is not known")));
            };
            self.at += length;
            return self.apply(meaning, fuel);
        }
        let Some(sign) = rest.chars().next() else {
            return Ok(());
        };
        // Outside an environment `\\` can't be a line break, so `\\frac` is a typo for `\frac`.
        let doubled = sign == '\\' && self.listing.is_empty();
        let slip = doubled && rest[1..].starts_with(|c: char| c.is_ascii_alphabetic());
        let name = if sign.is_whitespace() { ',' } else { sign };
        if slip {
            return Ok(());
        }
        match command(name.encode_utf8(&mut [0; 4])) {
            Some(meaning) => {
                self.at += sign.len_utf8();
                self.apply(meaning, fuel)
            }
            // For `\'`, `\.` and similar, only the backslash is dropped.
            None => Ok(()),
        }
    }

    /// Applies a command whose name has been consumed.
    fn apply(&mut self, meaning: Command, fuel: &mut Fuel) -> Result<(), ParseError> {
        match meaning {
            Command::Token(Token::Bar) => self.push(self.bar()),
            Command::Token(Token::Symbol { name, .. }) => self.push_name(name, false),
            Command::Token(Token::Newline) => {
                let list = self.listing.last() == Some(&true);
                self.push(if list { Token::Comma } else { Token::Newline });
                // Skip the spacing in `\\[4pt]`, but not the interval in `\\[1, 2]`.
                let size = self.rest().split(']').next().unwrap_or_default();
                let mut units = ["pt", "em", "ex", "mm", "cm"].iter();
                if units.any(|unit| size.ends_with(unit)) {
                    self.skip_optional();
                }
            }
            Command::Token(token) => self.push(token),
            Command::Space => self.spaced = true,
            Command::Skip => {}
            Command::SkipGroup => {
                self.group();
            }
            Command::Text(roman) => self.text(roman, fuel)?,
            Command::Letters => {
                let (inner, end) = self.ahead_group();
                if let Some(digits) = spaced_digits(inner) {
                    self.push(Token::Digits(digits));
                    self.at = end;
                } else if inner == "i" || inner == "e" {
                    // `\mathbf{i}` is a vector, not the imaginary unit.
                    self.at = end;
                    self.push_name(inner, false);
                }
            }
            Command::Accent(accent) => {
                let (inner, end) = self.ahead_group();
                if accent == "bar" && inner.contains(|c| "+-*/=^()0123456789".contains(c)) {
                    self.push(Token::Overline);
                } else {
                    self.at = end;
                    self.push_name(format!("{accent}{{{}}}", normal_name(inner)), true);
                }
            }
            Command::Operator => {
                self.at += usize::from(self.rest().starts_with('*'));
                let name = normal_name(self.group());
                self.push(commands::function(&name).unwrap_or(Token::Operator(name)));
            }
            Command::Side(side) => self.side = side,
            Command::Begin => self.begin_environment(),
            Command::End => {
                let name = self.group().trim_end_matches('*');
                if self.listing.pop() != Some(true) {
                    self.push(Token::End(name.to_string()));
                }
            }
            Command::Not => self.negated()?,
        }
        Ok(())
    }

    fn negated(&mut self) -> Result<(), ParseError> {
        let (spaces, rest) = self.after_space();
        let found = NEGATED.iter().find(|(sign, _)| rest.starts_with(sign));
        let (sign, token) = found.ok_or_else(|| self.error("unknown relation after \\not"))?;
        self.push(token.clone());
        self.at += spaces + sign.len();
        Ok(())
    }

    fn begin_environment(&mut self) {
        let name = self.group().trim_end_matches('*');
        let list = LISTS.split(' ').any(|list| list == name);
        self.listing.push(list);
        if matches!(name, "array" | "tabular" | "alignat") {
            self.skip_optional();
            self.group();
        }
        if !list {
            self.push(Token::Begin(name.to_string()));
        }
    }

    /// Tokenizes the argument of `\text{…}` and similar commands as words, unless it is
    /// mathematics.
    fn text(&mut self, roman: bool, fuel: &mut Fuel) -> Result<(), ParseError> {
        let content = self.group();
        let word = content.trim();
        let upright = match word {
            "e" if roman => Some(Token::Constant(Constant::E)),
            "i" if roman => Some(Token::Constant(Constant::I)),
            "T" | "d" if roman => Some(Token::Symbol {
                name: word.to_lowercase(),
                capital: word == "T",
            }),
            _ => spaced_digits(word).map(Token::Digits),
        };
        if let Some(token) = upright {
            self.push(token);
            return Ok(());
        }
        self.spaced |= content.starts_with(char::is_whitespace);
        if let Some(token) = commands::function(word)
            && (roman || !self.after_operand())
        {
            self.push(token);
            return Ok(());
        }
        if word.contains('$') || is_formula(content) {
            return self.read_in_place(content, fuel);
        }
        for meaning in words::meanings(word) {
            match meaning {
                Meaning::Token(token) => self.push(token),
                Meaning::Mathematics => self.read_in_place(content, fuel)?,
                Meaning::Words(words) => self.words(words, fuel)?,
            }
        }
        self.spaced |= content.ends_with(char::is_whitespace);
        // A single letter in `\text` takes a subscript like a variable.
        if self.subscript_follows()
            && let Some(Token::Text(name)) = self.tokens.last()
            && words::is_letter(name)
        {
            let name = name.clone();
            self.tokens.pop();
            self.locations.pop();
            self.push_name(name, true);
        }
        Ok(())
    }

    /// Emits the content of `\text{…}` as a text token. The content is tokenized as mathematics
    /// instead if it is a single mathematical symbol (`\text{π}`), or is mathematics once stray
    /// brackets are removed (`\text{\(0}`).
    fn words(&mut self, words: String, fuel: &mut Fuel) -> Result<(), ParseError> {
        let sign = words.chars().next();
        let sign = sign.filter(|sign| sign.len_utf8() == words.len());
        if let Some(latex) = sign.and_then(commands::unicode) {
            return self.read_in_place(latex, fuel);
        }
        let means_more = match words::meanings(&words).as_slice() {
            [Meaning::Words(same)] => *same != words || commands::function(&words).is_some(),
            _ => true,
        };
        if means_more {
            return self.read_in_place(&words, fuel);
        }
        self.push(Token::Text(words));
        Ok(())
    }
}

/// Returns the digits of a number that is typeset with spaces, such as `\mathbf{2 6 2}`.
fn spaced_digits(text: &str) -> Option<String> {
    let digits: String = text.chars().filter(|c| !c.is_whitespace()).collect();
    let fits = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    (fits && digits.len() <= MAX_DIGITS).then_some(digits)
}

/// Returns whether the content of `\text{…}` is a formula: it has LaTeX commands, and no words of
/// three or more letters other than command arguments.
fn is_formula(text: &str) -> bool {
    let mut words = regex!(r"\\[A-Za-z]+(?:\{[A-Za-z]*)?|[A-Za-z]{3}")
        .find_iter(text)
        .map(|word| word.as_str().starts_with('\\'));
    words.next() == Some(true) && words.all(|command| command)
}
