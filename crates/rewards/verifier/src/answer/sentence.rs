//! Extracts text answers, multiple-choice letters and yes/no answers from sentences.

use super::{
    find::{AnswerExtractor, is_denied},
    question::{denies, is_negative},
    read::ParsedAnswer,
    rules::{
        ALTERNATIVES_SEPARATOR, CHOICE_LETTER_IN_PROSE, RETRACTION_WORD, SENTENCE_PART_SEPARATOR,
    },
    text,
};
use crate::pattern::{captured, patterns};

patterns! {
    /// Matches a causal clause that ends a text.
    /// Example: `B, because A is too small`.
    TRAILING_JUSTIFICATION = r"[,\s](?:because|since)\s[^\n]*$";

    /// Captures a question that starts with an auxiliary verb.
    /// Example: `Is 51 a prime number?`.
    YES_NO_QUESTION = concat!(
        r"(?i)(?:^|[\n.!:]\s*)",
        r"((?:is|are|was|were|do|does|did|can|has|have)\s[^?\n]+)\?",
    );

    /// Matches an auxiliary verb or the word "number", which a restated question may move or omit.
    /// Example: `does`.
    AUXILIARY_VERB_OR_NUMBER_WORD = r"^(?:is|are|was|were|do|does|did|can|has|have|number)$";

    /// Matches a text whose first word may be the answer: "yes", "no" before a pronoun, or the only
    /// word.
    /// Example: `no it is not`.
    LEADING_YES_NO_OR_SINGLE_WORD = concat!(
        r"^(?:yes\b",
        r"|no (?:it|they|he|she|that|this|there|you|we|i)\b",
        r"|\S+$)",
    );

    /// Captures a word for true or false after a verb, or at the end of a text.
    /// Example: `the claim is false`.
    STATED_TRUTH_VALUE = concat!(
        r"\b(?:is|are|was|its|thats|not|say|means) ",
        r"(yeah|yep|true|correct|right|nope|false|incorrect|wrong|untrue|(?:yes|no)$)\b",
        r"| (true|false)$",
    );

    /// Matches "not", or a negated form of "be" without its apostrophe.
    /// Example: `isnt`.
    NOT_OR_NEGATED_COPULA = r"\b(?:not|isnt|arent|wasnt)\b";
}

/// Returns the last multiple-choice letter of a text, or an empty string if the text lists several.
/// A trailing justification is skipped if possible, since it may discuss the other choices.
pub(super) fn last_letter(text: &str) -> Option<&str> {
    let reason = TRAILING_JUSTIFICATION.find(text);
    let before = reason.and_then(|reason| text.get(..reason.start()));
    before.and_then(letter_in).or_else(|| letter_in(text))
}

fn letter_in(text: &str) -> Option<&str> {
    let all = CHOICE_LETTER_IN_PROSE.captures_iter(text);
    let all = all.filter_map(|found| found.iter().skip(1).flatten().next());
    let letter = all
        .filter(|letter| !is_denied(text, letter.start()) && !text::is_initial(text, letter.end()))
        .last()?;
    // Check whether the letter is one of several alternatives, as in `A or B`.
    let (before, _) = text.split_at(letter.start());
    let mut parts = before.rsplit(|c: char| c.is_ascii_uppercase());
    let between = parts.next();
    let follows_capital = parts.next().is_some();
    let several =
        follows_capital && between.is_some_and(|between| ALTERNATIVES_SEPARATOR.is_match(between));
    Some(if several { "" } else { letter.as_str() })
}

impl AnswerExtractor<'_> {
    /// Extracts a text answer from the last sentence, or from the opening of the first sentence
    /// (`Yes, because …`).
    pub(super) fn last_statement(
        &mut self,
        first: &str,
        last: &str,
        text: &str,
    ) -> Option<ParsedAnswer> {
        let reference = self.reference;
        let mut parts = vec![last];
        // An enumeration such as `Monday, Tuesday, Wednesday` is not split, so that no single item
        // counts as the answer.
        let single = |part: &&str| part.split_whitespace().count() == 1;
        if reference.truth.is_some()
            || SENTENCE_PART_SEPARATOR
                .split(last)
                .skip(1)
                .filter(single)
                .count()
                < 2
        {
            parts.extend(SENTENCE_PART_SEPARATOR.split(last));
        }
        let is = |before: &[String]| {
            let last = before.last().map_or("is", String::as_str);
            ["is", "are", "was"].contains(&last)
        };
        let opening = [first.split(',').next().unwrap_or_default()];
        let mut opens = self.stated_in(&opening, |before, after| after.is_empty() && is(before));
        if opens.is_some() && first != last && RETRACTION_WORD.is_match(text) {
            opens = None;
        }
        if reference.truth.is_some() && opens.is_some() {
            return opens;
        }
        // Short words such as `it` and `on` begin many sentences, so a short lowercase reference
        // answer doesn't count as stated just because a sentence starts with it.
        let long = reference.text.len() > 3 || reference.text.contains(char::is_uppercase);
        let anywhere = reference.signs && reference.tree.is_none() && reference.text.len() > 1
            || reference.text.contains(text::is_unspaced);
        let ends = |before: &[String], after: &[String]| {
            anywhere || after.is_empty() || before.is_empty() && long
        };
        self.stated_in(&parts, ends).or(opens)
    }

    /// Returns the reference answer if one of the sentence fragments in `parts` states it. The
    /// answer's words must not be negated or joined to other words, and the `counts` callback must
    /// accept the words before and after them. For a yes/no question, returns the yes or no of the
    /// last fragment that has one.
    pub(super) fn stated_in(
        &mut self,
        parts: &[&str],
        counts: impl Fn(&[String], &[String]) -> bool,
    ) -> Option<ParsedAnswer> {
        let reference = self.reference;
        let whole = text::words(parts.first()?, false);
        if whole.iter().any(|word| word == "or") && !reference.text.contains(" or ") {
            return None;
        }
        if reference.truth.is_some() {
            let says = last_yes_or_no(parts, self.question)?;
            let stated = if says { "yes" } else { "no" };
            return Some(ParsedAnswer::read(stated, true, self.fuel));
        }

        let mut wanted = text::words(&reference.text, reference.signs);
        let several = wanted.len() > 1 || reference.has_choices();
        wanted.retain(|word| !several || word != "and");
        let phrase = wanted.concat();
        if phrase.is_empty() {
            return None;
        }

        // If the reference answer is a single punctuation mark, it could occur anywhere by chance,
        // so it only counts if the fragment contains nothing else.
        let is_sign = phrase.chars().count() == 1 && !phrase.contains(char::is_alphanumeric);
        for part in parts {
            let mut words = text::words(part, reference.signs);
            words.retain(|word| !several || word != "and");
            if is_sign && words.len() != 1 {
                continue;
            }
            for (before, after) in text::places(&words, &phrase) {
                if counts(before, after) && !is_joined_or_denied(before, after) {
                    return Some(reference.clone());
                }
            }
        }
        None
    }
}

fn last_yes_or_no(parts: &[&str], question: Option<&str>) -> Option<bool> {
    for part in parts.iter().rev() {
        let words = text::words(part, false);
        if let Some(answer) = yes_or_no(&words) {
            return Some(answer);
        }
        if let Some(question) = question
            && let Some(answer) = repeats(&words, question)
        {
            return Some(answer);
        }
    }
    None
}

/// Whether the words around a phrase make it part of a longer one, or negate it.
fn is_joined_or_denied(before: &[String], after: &[String]) -> bool {
    let mut neighbours = before.last().into_iter().chain(after.first());
    neighbours.any(|word| word == "and" || word == "-")
        || before.iter().chain(after).any(|word| denies(word))
}

/// Interprets a restatement of the question, such as `51 is not a prime number`, as yes or no.
fn repeats(words: &[String], question: &str) -> Option<bool> {
    let mut queried = text::words(&YES_NO_QUESTION.captures_iter(question).last()?[1], false);
    let mut stated = words.to_vec();
    for words in [&mut queried, &mut stated] {
        words.retain(|word| !denies(word) && !AUXILIARY_VERB_OR_NUMBER_WORD.is_match(word));
    }
    let repeats =
        stated.len() <= queried.len() + 1 && queried.len() > 1 && stated.len() < words.len();
    (repeats && stated.ends_with(&queried[1..])).then_some(!is_negative(words))
}

/// Interprets phrases such as `yes it is` or `the claim is not true` as yes or no. The "no" in
/// `there is no …` is not an answer.
fn yes_or_no(words: &[String]) -> Option<bool> {
    let text = words.join(" ");
    let denied = NOT_OR_NEGATED_COPULA.is_match(&text);
    let has = |name: &str| words.iter().any(|word| word == name);
    match words.first()?.as_str() {
        _ if has("yes") && has("no") => None,
        first if LEADING_YES_NO_OR_SINGLE_WORD.is_match(&text) => truth(first),
        "no" => None,
        _ => Some(truth(captured(&STATED_TRUTH_VALUE, &text)?)? != denied),
    }
}

/// Interprets a single word as yes or no.
pub(super) fn truth(word: &str) -> Option<bool> {
    let word = word.trim_matches(|c: char| !c.is_alphanumeric());
    match word.to_lowercase().as_str() {
        "yes" | "yeah" | "yep" | "true" | "correct" | "right" => Some(true),
        "no" | "nope" | "false" | "incorrect" | "wrong" | "untrue" => Some(false),
        _ => None,
    }
}
