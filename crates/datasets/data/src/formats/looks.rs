//! Recognizes dates, addresses and labels, for finding a table's header and for warnings.

use unicode_normalization_alignments::UnicodeNormalization as _;

/// Maximum number of class labels that are listed in the prompt's instruction. A longer list would
/// make the prompt too long, so the model has to learn the labels through SFT instead.
pub const MAX_LABELS: usize = 30;
/// Maximum number of words in a timestamp.
const MAX_WORDS: usize = 8;
const MONTHS: &str =
    "january february march april may june july august september october november december";
const DAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";

/// Returns whether the predicate holds for at least 80% of the items.
pub fn mostly<T>(items: &[T], is: impl Fn(&T) -> bool) -> bool {
    5 * items.iter().filter(|item| is(item)).count() >= 4 * items.len()
}

/// Returns the form in which labels are compared, which ignores case and Unicode normalization.
pub fn label_key(label: &str) -> String {
    let lower = label.trim().to_lowercase();
    if lower.is_ascii() {
        return lower;
    }
    lower.nfc().map(|(letter, _)| letter).collect()
}

/// Whether `total` values, of which `distinct` differ, recur often enough to be labels.
pub fn recur(distinct: usize, total: usize) -> bool {
    3 * distinct <= total
}

/// Whether such values recur so often that they can hardly be anything but classes.
pub fn are_classes(distinct: usize, total: usize) -> bool {
    5 * distinct <= total
}

/// Returns whether the text is a date, with or without a time, such as `2024-03-01T10:00:00Z`,
/// `2024/03/01 1:00:00 AM GMT+1` or `Mon Apr 06 22:00:45 PDT 2009`.
pub fn is_date(text: &str) -> bool {
    let words: Vec<&str> = text
        .split([' ', ','])
        .filter(|word| !word.is_empty())
        .collect();
    let is_number = |part: &str| part.parse::<u16>().is_ok();
    let is_numeric = words.first().is_some_and(|first| {
        let date = first.split('T').next().unwrap_or_default();
        let parts: Vec<&str> = date.split(['-', '/', '.']).collect();
        parts.len() == 3 && parts.into_iter().all(is_number)
    });
    let is_month = |word: &&str| is_name(word, MONTHS);
    let is_named = || words.iter().any(|word| is_number(word)) && words.iter().any(is_month);
    words.len() <= MAX_WORDS
        && words.iter().all(|word| is_time(word) || is_month(word))
        && (is_numeric || is_named())
}

/// Returns whether the word could be a time, a day, a year or a time zone.
fn is_time(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_digit() || "+-(".contains(c))
        || is_name(word, DAYS)
        || word.len() <= 6
            && word.starts_with(|c: char| c.is_ascii_uppercase())
            && !word.contains(|c: char| c.is_ascii_lowercase())
}

/// Returns whether the word is one of `names` or its three-letter abbreviation.
fn is_name(word: &str, names: &str) -> bool {
    let word = word.trim_end_matches('.').to_lowercase();
    let mut names = names.split(' ');
    names.any(|name| word == name || word == name[..3])
}

/// Returns whether the text is a URL, an email address or an IPv4 address.
pub fn is_address(text: &str) -> bool {
    let is_mailbox = text
        .split_once('@')
        .is_some_and(|(_, host)| host.contains('.'));
    let numbers: Vec<&str> = text.split('.').collect();
    let is_machine = numbers.len() == 4 && numbers.iter().all(|part| part.parse::<u8>().is_ok());
    !text.contains(' ') && (is_mailbox || is_machine || text.starts_with("http"))
}

/// Splits a name such as `answer_text`, `answerText` or `answers.*.text` into words in lower case.
pub fn name_words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push(' ');
        }
        spaced.push(letter);
    }
    let words = spaced.split(|c: char| !c.is_alphabetic());
    words
        .filter(|word| !word.is_empty())
        .map(str::to_lowercase)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_and_addresses_are_told_from_texts() {
        for date in [
            "2024-03-01",
            "2024-03-01T10:00:00Z",
            "2024/03/01 1:00:00 AM GMT+1",
            "Mon Apr 06 22:00:45 PDT 2009",
            "Tue Apr 07 22:00:45 PDT 2009",
            "March 5, 2024",
            "12 Dec 2020",
            "01.02.2026 08:15",
        ] {
            assert!(is_date(date) && !is_address(date), "{date}");
        }
        for text in [
            "",
            "May I help you",
            "2024-03-01 was a long day",
            "I 2 AM",
            "12 - 5 = ?",
            "3.14",
            "March",
            "a@b",
        ] {
            assert!(!is_date(text) && !is_address(text), "{text}");
        }
        for address in ["no0@example.org", "https://example.org/a", "192.0.2.7"] {
            assert!(is_address(address) && !is_date(address), "{address}");
        }
    }
}
