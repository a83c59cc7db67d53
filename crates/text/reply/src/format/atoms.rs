//! Compares the texts that chat templates write.
//!
//! Texts are compared atom by atom, so that a common prefix never ends inside a marker. An atom is
//! a marker such as `<|end|>`, a word or a punctuation mark. Whitespace between atoms is ignored,
//! because templates and models are inconsistent about it.

use regex::{Match, regex};

pub(crate) fn split(text: &str) -> impl Iterator<Item = Match<'_>> {
    // A prompt may end with the role's name, which a word of the reply then follows directly.
    regex!(r"<[^<>\n]+>|\[/?[A-Z_ ]{3,}\]|◁[^▷\n]+▷|assistant|[0-9A-Za-z_]+|\S").find_iter(text)
}

pub(crate) fn is_marker(atom: &str) -> bool {
    atom.len() > 2 && atom.starts_with(['<', '[', '◁'])
}

pub(crate) fn markers(text: &str) -> impl Iterator<Item = Match<'_>> {
    split(text).filter(|atom| is_marker(atom.as_str()))
}

/// Returns the length of the prefix of `text` with which `other` begins too.
pub(crate) fn common_prefix(text: &str, other: &str) -> usize {
    let pairs = split(text).zip(split(other));
    let equal = pairs.take_while(|(atom, other)| atom.as_str() == other.as_str());
    equal.last().map_or(0, |(atom, _)| atom.end())
}

/// Returns what follows the prefix that `text` shares with `other`, and the whitespace that both have
/// after it.
pub(crate) fn after_common_prefix<'a>(text: &'a str, other: &str) -> &'a str {
    let rest = &text[common_prefix(text, other)..];
    let other = &other[common_prefix(other, text)..];
    let pairs = rest.chars().zip(other.chars());
    let shared = pairs.take_while(|(own, other)| own == other && own.is_whitespace());
    &rest[shared.map(|(own, _)| own.len_utf8()).sum()..]
}

/// Returns the start of the suffix of `text` with which `other` ends too.
pub(crate) fn common_suffix(text: &str, other: &str) -> usize {
    let atoms: Vec<Match<'_>> = split(text).collect();
    let others: Vec<Match<'_>> = split(other).collect();
    let pairs = atoms.iter().rev().zip(others.iter().rev());
    let equal = pairs.take_while(|(atom, other)| atom.as_str() == other.as_str());
    equal.last().map_or(text.len(), |(atom, _)| atom.start())
}

pub(crate) fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let is_prefix = prefix[common_prefix(prefix, text)..].trim().is_empty();
    is_prefix.then(|| &text[common_prefix(text, prefix)..])
}

pub(crate) fn strip_suffix<'a>(text: &'a str, suffix: &str) -> Option<&'a str> {
    let is_suffix = suffix[..common_suffix(suffix, text)].trim().is_empty();
    is_suffix.then(|| &text[..common_suffix(text, suffix)])
}

pub(crate) fn leading_space(text: &str) -> &str {
    &text[..text.len() - text.trim_start().len()]
}

/// Returns the text after a delimiter, unless that delimiter would end in the middle of a word.
pub(crate) fn after_delimiter<'a>(text: &'a str, delimiter: &str) -> Option<&'a str> {
    let rest = text.trim_start().strip_prefix(delimiter)?;
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let splits_word = delimiter.ends_with(is_word) && rest.starts_with(is_word);
    (!delimiter.is_empty() && !splits_word).then_some(rest)
}

pub(crate) fn are_equal(text: &str, other: &str) -> bool {
    strip_prefix(text, other).is_some_and(|rest| rest.trim().is_empty())
}

/// Returns whether a text is only the beginning of a delimiter, and can't be an ordinary answer.
pub(crate) fn is_unfinished_marker(text: &str, delimiter: &str) -> bool {
    delimiter.starts_with(text) && markers(text).next().is_some()
}

/// Returns the length of a text without the delimiter at its end. A stop token may have cut the
/// delimiter short after any of its atoms.
pub(crate) fn before_last(text: &str, delimiter: &str) -> usize {
    let trimmed = text.trim_end();
    let beginnings = split(delimiter).map(|atom| &delimiter[..atom.end()]);
    let shortened = beginnings.filter_map(|beginning| trimmed.strip_suffix(beginning));
    shortened.map(str::len).min().unwrap_or(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_common_part_never_ends_inside_a_marker() {
        let (text, other) = ("<|turn|> model\n<|think|>", "<|turn|>model<|text|>");
        assert_eq!(&text[..common_prefix(text, other)], "<|turn|> model");
        assert_eq!(common_suffix(text, other), text.len());
        assert_eq!(strip_prefix(text, "<|turn|>model "), Some("\n<|think|>"));
        assert_eq!(strip_prefix(text, "<|turn|>mod"), None);
        assert_eq!(strip_suffix(text, " model <|think|>"), Some("<|turn|> "));
    }

    #[test]
    fn a_delimiter_that_is_a_word_does_not_match_a_longer_word() {
        assert_eq!(after_delimiter(" all\n12", "all"), Some("\n12"));
        assert_eq!(after_delimiter("allocate\n{}", "all"), None);
    }

    #[test]
    fn a_delimiter_may_be_cut_short_between_its_atoms() {
        let close = "<|close|>answer<|end|>";
        for text in ["12<|close|>answer<|end|>\n", "12<|close|>", "12"] {
            assert_eq!(&text[..before_last(text, close)], "12");
        }
        assert_eq!(before_last("1 <", close), 3);
    }
}
