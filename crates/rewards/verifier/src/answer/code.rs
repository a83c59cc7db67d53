//! Compares answers that are code. SQL statements and shell commands have many equivalent
//! spellings.

use regex::Regex;

use super::{
    find::{AnswerExtractor, LONGEST},
    read::ParsedAnswer,
    text,
};
use crate::pattern::{captured, patterns};

/// For each shell command, the short options that take a value.
const VALUED: &str = "head cn, tail cn, cut cdf, sort kt, grep ABCefm, tar Cf, git bm, curl HXdo, awk Fv, gcc o, \
    docker pv";

patterns! {
    /// Captures an SQL statement, up to a semicolon or an empty line.
    /// Example: `SELECT name FROM users;`.
    SQL_STATEMENT = concat!(
        r"(?is)\b((?:select\s.+?\sfrom\s|insert\s+into\s|update\s+\S+\s+set\s|delete\s+from\s",
        r"|(?:create|drop|alter)\s+(?:table|view|index)\s|with\s+\w+\s+as\s*\().*?)",
        r"(?:;|\n\s*\n|$)",
    );

    /// Captures a common shell command that has an option, a path or a quoted argument.
    /// Example: `ls -la /tmp`.
    SHELL_COMMAND = concat!(
        r"(?m)(?:^|: |\bis )",
        r"((?:[$#] )?(?:sudo )?(?:ls|cat|cp|mv|rm|cd|grep|find|sed|awk|cut|echo|git|tar",
        r"|curl|wget|chmod|chown|mkdir|rmdir|touch|sort|uniq|head|tail|wc|du|df|ps|kill|ln",
        r"|xargs|ssh|scp|rsync|zip|unzip|gzip|docker|kubectl|systemctl|apt|pip|npm|cargo",
        r#"|python3?|gcc) (?:[^\n]*\s)?(?:-[\w-]|[|/>*'"~]|\.\.?(?:/|$)|\S+\.[a-z])[^\n]*)$"#,
    );

    /// Captures `tar` or `ps`, and the first letter of options that have no hyphen.
    /// Example: `tar xzf`.
    OPTIONS_WITHOUT_HYPHEN = r"^(tar|ps) (\w)";

    /// Captures the first digit of an option that is a number.
    /// Example: `head -5`.
    NUMERIC_OPTION = r" -(\d)";

    /// Captures the name of a shell variable in braces, and the character after it.
    /// Example: `${HOME}/bin`.
    BRACED_SHELL_VARIABLE = r"\$\{(\w+)\}(\W|$)";

    /// Matches the start of a shell variable or a command substitution.
    /// Example: `$HOME`.
    LEADING_SHELL_EXPANSION = r"^\$[\w({]";

    /// Matches a path's leading `./` or trailing slash, and captures the character next to it.
    /// Example: `./src/`.
    REDUNDANT_PATH_AFFIX = r"^\./(.)|(\w)/$";

    /// Captures the content of a Markdown code block, which may be unclosed.
    /// Example: ```` ```sh\nls -l\n``` ````.
    FENCED_CODE_BLOCK = r"(?s)```[^\S\n]*\w*\n(.*?)(?:```|$)";

    /// Captures the content of a Markdown code span.
    /// Example: `` `ls -l` ``.
    INLINE_CODE = r"`([^`\n]+)`";
}

/// A programming language whose answers are compared token by token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Language {
    Sql,
    Shell,
}

impl Language {
    /// Detects the language of a text that starts with an SQL statement or a shell command.
    pub(super) fn detect(text: &str) -> Option<Self> {
        let languages = [Self::Sql, Self::Shell];
        languages.into_iter().find(|language| {
            let code = language.first(text);
            code.is_some_and(|code| text.starts_with(code))
        })
    }

    /// Returns the first statement or command in a text.
    fn first(self, text: &str) -> Option<&str> {
        let pattern = match self {
            Self::Sql => &SQL_STATEMENT,
            Self::Shell => &SHELL_COMMAND,
        };
        captured(pattern, text)
    }

    /// Splits code into normalized tokens. Quotes and a final semicolon are dropped. In SQL,
    /// optional keywords are also dropped, and unquoted text is lowercased.
    pub(super) fn words(self, code: &str) -> Vec<String> {
        let mut words = vec![String::new()];
        let mut quote = None;
        let code = match self {
            Self::Sql => code
                .trim_end_matches(['.', ';', ' ', '\n'])
                .replace("<>", "!="),
            Self::Shell => {
                let code = code.trim_start_matches(['$', '#', ' ']);
                // `tar` and `ps` accept options without a hyphen, and `head -5` means `head -n5`.
                let code = OPTIONS_WITHOUT_HYPHEN.replace(code, "$1 -$2");
                let code = NUMERIC_OPTION.replace_all(&code, " -n$1");
                let code = BRACED_SHELL_VARIABLE.replace_all(&code, "$$$1$2");
                code.trim_end_matches([';', ' ']).to_owned()
            }
        };
        for (at, c) in code.char_indices() {
            let is_variable = || LEADING_SHELL_EXPANSION.is_match(&code[at..]);
            let is_sign = match self {
                Self::Sql => !c.is_alphanumeric() && !"_.".contains(c),
                Self::Shell => "|;&<>".contains(c),
            };
            match words.last_mut() {
                _ if quote == Some(c) => quote = None,
                // The shell doesn't expand a variable inside single quotes. Escape the `$`, so that
                // `'$HOME'` differs from `"$HOME"`.
                Some(word) if quote == Some('\'') && is_variable() => word.push_str("\\$"),
                Some(word) if quote.is_some() => word.push(c),
                _ if "'\"`".contains(c) => quote = Some(c),
                _ if c.is_whitespace() => words.push(String::new()),
                _ if is_sign => words.extend([format!("\0{c}"), String::new()]),
                Some(word) if self == Self::Sql => word.extend(c.to_lowercase()),
                Some(word) => word.push(c),
                None => {}
            }
        }
        words.retain(|word| !word.is_empty());
        if self == Self::Sql {
            words.retain(|word| !["as", "asc", "inner", "outer"].contains(&word.as_str()));
            return words;
        }
        let commands = words.split_inclusive(|word| word.starts_with('\0'));
        commands.flat_map(in_order).collect()
    }
}

/// Splits a shell command's short options and sorts them, so that `ls -al` equals `ls -l -a`.
fn in_order(command: &[String]) -> Vec<String> {
    // The options of `find` are whole words, and their order matters.
    let Some((name, rest)) = command.split_first().filter(|(name, _)| *name != "find") else {
        return command.to_vec();
    };
    let mut known = VALUED.split(", ").filter_map(|known| known.split_once(' '));
    let valued = known.find(|known| known.0 == name).unwrap_or_default().1;
    let (mut options, mut others) = (Vec::new(), vec![name.clone()]);
    let mut rest = rest.iter();
    while let Some(word) = rest.next() {
        let Some(letters) = word.strip_prefix('-').filter(|word| !word.starts_with('-')) else {
            // A leading `./` and a trailing slash don't change a path.
            others.push(REDUNDANT_PATH_AFFIX.replace_all(word, "$1$2").into());
            continue;
        };
        let end = letters.find(|letter| valued.contains(letter));
        let (flags, value) = letters.split_at(end.unwrap_or(letters.len()));
        options.extend(flags.chars().map(String::from));
        let next = if value.len() == 1 { rest.next() } else { None };
        options.push(value.to_owned() + next.map_or("", |next| next));
    }
    options.sort();
    options.dedup();
    [options, others].concat()
}

impl AnswerExtractor<'_> {
    /// Extracts code from a text: the last fenced block in this language, or else the first
    /// statement or command.
    pub(super) fn code(&mut self, text: &str, language: Language) -> Option<ParsedAnswer> {
        let is_code = |code: &&str| Language::detect(code) == Some(language);
        let blocks = first_groups(&FENCED_CODE_BLOCK, text);
        let block = blocks.filter(is_code).last();
        let marked = || first_groups(&INLINE_CODE, text).find(is_code);
        let code = block.or_else(marked).or_else(|| language.first(text));
        let code = code.unwrap_or(text::head(text, LONGEST));
        Some(ParsedAnswer::read(code, false, self.fuel))
    }
}

/// Returns the trimmed first capture group of each match.
fn first_groups<'t>(pattern: &'static Regex, text: &'t str) -> impl Iterator<Item = &'t str> {
    let found = pattern.captures_iter(text);
    found.filter_map(|found| Some(found.get(1)?.as_str().trim()))
}
