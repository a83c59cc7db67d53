//! Uses the question to interpret an answer: which class labels it offers, and what the answer's
//! words refer to.

use std::borrow::Cow;

use regex::Captures;

use crate::{number, pattern::patterns};

use super::{
    compare::is_plain, datetime, find::LONGEST, numerals, rating::RatingScale, read::ParsedAnswer,
    rules, text,
};

patterns! {
    /// Matches the punctuation before or after a list of class labels.
    /// Example: `one of: billing`.
    LABEL_LIST_BOUNDARY = r"[:?!()\n]|\.(?:\s|$)";

    /// Matches an adverb, or another word that doesn't affect which label is meant.
    /// Example: `probably`.
    ADVERB_OR_FILLER_WORD = r"ly$|^(?:very|and|or|would|should)$";

    /// Matches a separator in a list that has commas.
    /// Example: `red, green, or blue`.
    COMMA_LIST_SEPARATOR = r",\s*(?:(?:and|or)\s+)?|\s+or\s+";

    /// Matches a separator in a list that has no commas.
    /// Example: `spam / ham`.
    COMMALESS_LIST_SEPARATOR = r"\s+(?:or|and)\s+|\s*[|/]\s*";

    /// Matches a capital letter or a leading determiner, which show that a clause has its own
    /// subject.
    /// Example: `her brother has 5`.
    NAME_OR_DETERMINER = r"[A-Z]|^(?:his|her|their|the)\s";

    /// Matches the label of a time on the line after a date.
    /// Example: `March 5\nTime: 8:30`.
    TIME_FIELD_LABEL = r"(?i)\s*\n\W*time\W*:\W*";

    /// Matches a question that counts in dozens.
    /// Example: `How many dozen eggs?`.
    HOW_MANY_DOZENS = r"(?i)\bhow many dozens?\b";

    /// Matches "dozen" after a number, and captures the end of the number.
    /// Example: `3 dozen`.
    DOZENS_AFTER_NUMBER = r"(?i)(\d|\w\w) dozens?\b";

    /// Matches an `x` that means "times" after a number, and captures the text around it.
    /// Example: `3x faster`.
    TIMES_SUFFIX = r"(\d) ?[x×]( [a-z]{2}|\W*$)";

    /// Matches a question that asks for an amount.
    /// Example: `How much is left?`.
    HOW_MANY_OR_MUCH = r"(?i)\bhow (?:many|much)\b";
}

/// The class labels that a classification prompt lists, as in `Answer with one of: Billing,
/// Kitchen.` The reference answer is one of the labels.
#[derive(Debug)]
pub(super) struct Labels<'a> {
    /// Each label as a pair: its spelling in the question, and its normalized words joined without
    /// spaces.
    all: Vec<(String, String)>,
    /// The words that name what the question asks for, such as `intent` in `What is the intent?`
    queried: Vec<String>,
    question: &'a str,
}

/// A non-negated mention of a class label in a completion: the label's index, and how it is
/// mentioned.
type LabelMention = (usize, MentionKind);

/// How a completion mentions a class label. Later variants are stronger evidence that the label is
/// the model's answer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MentionKind {
    /// The label occurs in a sentence about the input or its author: `the user wants to know their
    /// balance`.
    Mentioned,
    /// The label occurs without other words, as in a list.
    Alone,
    /// The label follows a word that assigns it, such as "is" in `the intent is billing`.
    Assigned,
}

impl<'a> Labels<'a> {
    pub(super) fn from_question(question: &'a str, reference: &str) -> Option<Self> {
        let plain = rules::CHAT_TEMPLATE_TOKEN.replace_all(question, "\n");
        let remainder = plain.get(rules::LABEL_LIST_INTRODUCTION.find(&plain)?.start()..)?;
        let wanted = text::words(reference, false).concat();
        let bullets = rules::LIST_ITEM_NAME.captures_iter(remainder);
        let listed = bullets.filter_map(|found| Some(found.get(1)?.as_str()));
        let sentences = LABEL_LIST_BOUNDARY.split(remainder).map(items);
        let lists: Vec<Vec<&str>> = std::iter::once(listed.collect()).chain(sentences).collect();
        let mut lists = lists.into_iter().rev().map(|items| {
            let named = |item: &&str| (item.trim().to_owned(), text::words(item, false).concat());
            let mut all: Vec<_> = items.iter().map(named).collect();
            all.retain(|(_, words)| !words.is_empty());
            // Longer labels are matched first, so `card lost` takes precedence over `card`.
            all.sort_by_cached_key(|(_, words)| (std::cmp::Reverse(words.len()), words.clone()));
            all.dedup_by(|one, other| one.1 == other.1);
            all
        });
        let all =
            lists.find(|all| all.len() > 1 && all.iter().any(|(_, words)| *words == wanted))?;
        let queried = rules::QUESTION_SUBJECT.captures_iter(&plain).last();
        let queried = queried.map_or(Vec::new(), |found| text::words(&found[1], false));
        Some(Self {
            all,
            queried,
            question,
        })
    }

    /// Returns the largest label that is an integer.
    pub(super) fn largest_number(&self) -> Option<u64> {
        let numbers = self.all.iter().filter_map(|(label, _)| label.parse().ok());
        numbers.max()
    }

    /// Returns the class label that a completion chooses. A label that stands on its own wins, even
    /// if an explanation follows. Otherwise the last label in a statement such as `the intent is
    /// billing` is used. Returns `None` if the text names several labels or doesn't commit to one.
    pub(super) fn chosen(&self, text: &str) -> Option<&str> {
        let mut named: Vec<LabelMention> = Vec::new();
        for sentence in rules::SENTENCE_END.split(text) {
            let sentence =
                answering_clause(sentence, self.question, |clause| self.stated(clause).len());
            let mut corrections = sentence.rsplit(" but ");
            let last = corrections.find(|part| !self.stated(part).is_empty());
            let sentence = rules::LABEL_LOOKALIKE.replace_all(last.unwrap_or(sentence), " ");
            let parts = rules::SENTENCE_PART_SEPARATOR.split(&sentence);
            let mut stated: Vec<LabelMention> = parts.flat_map(|part| self.stated(part)).collect();
            let strongest = |all: &[LabelMention]| all.iter().map(|stated| stated.1).max();
            let (known, new) = (strongest(&named), strongest(&stated));
            stated.retain(|stated| {
                stated.1 != MentionKind::Mentioned || new == Some(MentionKind::Mentioned)
            });
            let is_explained =
                known == Some(MentionKind::Alone) && self.unanimous_label(&named).is_some();
            if new == known && new != Some(MentionKind::Assigned) {
                named.extend(stated);
            } else if new >= known && !is_explained {
                named = stated;
            }
        }
        self.unanimous_label(&named)
    }

    /// Returns the class label that all the mentions refer to, or `None` if they disagree.
    fn unanimous_label(&self, named: &[LabelMention]) -> Option<&str> {
        let (first, _) = named.first()?;
        if named.iter().any(|(label, _)| label != first) {
            return None;
        }
        Some(self.all.get(*first)?.0.as_str())
    }

    /// Returns the labels that a clause mentions.
    fn stated(&self, part: &str) -> Vec<LabelMention> {
        let mut words = text::words(part, false);
        // Replace each label with a placeholder: a NUL character followed by the label's index.
        for (label, (_, phrase)) in self.all.iter().enumerate() {
            for at in 0..words.len() {
                let rest = words.get(at..);
                if let Some(length) = rest.and_then(|rest| text::phrase_length(rest, phrase)) {
                    words.splice(at..at + length, [format!("\0{label}")]);
                }
            }
        }
        // Adverbs only express confidence, so they are ignored.
        words.retain(|word| !ADVERB_OR_FILLER_WORD.is_match(word));
        let is_list = words.iter().all(|word| word.starts_with('\0'));
        let mut stated = Vec::new();
        // A label that directly follows another label, as in `it is billing or shipping`, counts as
        // mentioned in the same way.
        let mut last = is_list.then_some(MentionKind::Alone);
        for (at, word) in words.iter().enumerate() {
            let (before, after) = words.split_at(at);
            let is_open = |word: &String| denies(word) || rules::UNCERTAINTY_WORD.is_match(word);
            let how = match self.mention_kind(before, &after[1..]).max(last) {
                Some(how) if !before.iter().any(is_open) => Some(how),
                _ => None,
            };
            let label = word.strip_prefix('\0').and_then(|label| label.parse().ok());
            last = if label.is_some() { how } else { None };
            stated.extend(label.zip(how));
        }
        stated
    }

    /// Determines how a class label is mentioned from the words before and after it, as in `the
    /// intent is LABEL`, `this is about LABEL` or `LABEL is the right team`.
    fn mention_kind(&self, before: &[String], after: &[String]) -> Option<MentionKind> {
        let is = |word: &String| rules::LABEL_ASSIGNMENT_WORD.is_match(word);
        let is_queried = |word: &String| self.queried.contains(word);
        let chooses = |word: &String| is_queried(word) || rules::SELECTION_WORD.is_match(word);
        let starts = |fits: &dyn Fn(&String) -> bool| after.first().is_some_and(fits);
        let is_topic =
            |word: &String| is_queried(word) || rules::INPUT_OR_AUTHOR_WORD.is_match(word);
        match before {
            [.., last] if last == "your" || before.len() == 1 && last == "as" => None,
            _ if starts(&chooses) => Some(MentionKind::Assigned),
            [] if after.len() == 1 => Some(MentionKind::Alone),
            [] => (starts(&is) && after.iter().any(chooses)).then_some(MentionKind::Assigned),
            [.., last] if is(last) => Some(MentionKind::Assigned),
            [.., is_before, _] if is(is_before) => Some(MentionKind::Assigned),
            _ if after.is_empty() && before.iter().any(chooses) => Some(MentionKind::Assigned),
            _ if starts(&is) || before.iter().any(|word| word == "you") => None,
            _ => before
                .iter()
                .any(is_topic)
                .then_some(MentionKind::Mentioned),
        }
    }
}

/// Returns whether a word is a negation.
pub(super) fn denies(word: &str) -> bool {
    rules::NEGATION_WORD.is_match(word)
}

/// Returns whether the words contain a negation. The "than" of a comparison doesn't count.
pub(super) fn is_negative(words: &[String]) -> bool {
    words.iter().any(|word| word != "than" && denies(word))
}

/// Splits an enumeration such as `positive, negative or neutral` into items. The first item may
/// include the start of the sentence (`Is it positive`), so its last word is also returned as an
/// item.
fn items(sentence: &str) -> Vec<&str> {
    let has_comma = sentence.contains(',');
    let between = if has_comma {
        &COMMA_LIST_SEPARATOR
    } else {
        &COMMALESS_LIST_SEPARATOR
    };
    let mut items: Vec<&str> = between.split(sentence).collect();
    if has_comma && let Some((first, last)) = items.last().and_then(|item| item.split_once(" and "))
    {
        items.extend([first, last]);
    }
    if items.len() > 1
        && let Some((_, word)) = items[0].trim_end().rsplit_once(' ')
    {
        items.push(word);
    }
    items
}

/// Selects the clause of a sentence that is about the question's subject. For a question about
/// Ravi, `Ravi is 13 and Tia is 22` gives `Ravi is 13`. The clause must contain exactly one value.
/// If there is no such clause, the whole sentence is returned.
pub(super) fn answering_clause<'t>(
    sentence: &'t str,
    question: &str,
    values: impl Fn(&str) -> usize,
) -> &'t str {
    let clauses = rules::CLAUSE_BOUNDARY.split(sentence);
    let clauses: Vec<&str> = clauses.filter(|clause| values(clause) > 0).collect();
    let [_, .., last] = clauses[..] else {
        return sentence;
    };
    let Some(queried) = queried_words(question, last) else {
        return sentence;
    };

    let best = clauses
        .into_iter()
        .max_by_key(|clause| shared_topics(clause, &queried))
        .unwrap_or(last);
    if shared_topics(best, &queried) == 0 || values(best) != 1 || values(last) != 1 {
        return sentence;
    }

    let last_has_topic = text::words(last, false)
        .iter()
        .any(|word| !rules::STOP_WORD.is_match(word) && values(word) == 0);
    if !last_has_topic || concludes_from(last, best, question) {
        return sentence;
    }
    best
}

/// Returns the words with which a question names the quantity that it asks for.
fn queried_words(question: &str, last_clause: &str) -> Option<Vec<String>> {
    let found = rules::REQUESTED_QUANTITY.captures_iter(question).last()?;
    let quantity = found.get(1).or(found.get(2))?.as_str();
    let mut words: Vec<&str> = quantity.split_whitespace().collect();

    // `Nora had 16 marbles and kept 11` has only one subject, so names can't distinguish its
    // clauses.
    if !NAME_OR_DETERMINER.is_match(last_clause) {
        words.retain(|word| !word.starts_with(char::is_uppercase));
    }
    Some(text::words(&words.join(" "), false))
}

/// Counts the queried words that a clause repeats. None counts if only one side is negated.
fn shared_topics(clause: &str, queried: &[String]) -> usize {
    let words = text::words(clause, false);
    if is_negative(&words) != is_negative(queried) {
        return 0;
    }

    let topics = queried
        .iter()
        .filter(|word| !rules::STOP_WORD.is_match(word));
    topics
        .filter(|topic| words.iter().any(|word| text::is_same_verb(topic, word)))
        .count()
}

/// Whether the last clause draws a conclusion from an earlier one.
fn concludes_from(last: &str, earlier: &str, question: &str) -> bool {
    if earlier == last || !rules::TOTAL_OR_CONCLUSION_WORD.is_match(last) {
        return false;
    }

    // A conclusion may reuse a number from the question: `14 of the 20 are right, so 6 are wrong`.
    let known = number::all(question);
    number::are_among(earlier, &known) || !number::are_among(last, &known)
}

/// Rewrites a completion in the notation of the question and the reference answer. For example,
/// `infinity` becomes `\infty`, `4 out of 5` becomes `4`, and `7 dozen` becomes `7` if the question
/// counts dozens.
pub(super) fn in_reference_notation<'t>(
    text: &'t str,
    reference: &ParsedAnswer,
    question: &str,
) -> Cow<'t, str> {
    let Some(tree) = &reference.tree else {
        return match reference.date {
            Some(_) => TIME_FIELD_LABEL.replace(text, " at "),
            None => text.into(),
        };
    };
    let text = match reference.clock {
        Some(_) => datetime::in_digits(text),
        None if HOW_MANY_DOZENS.is_match(question) => DOZENS_AFTER_NUMBER.replace_all(text, "$1"),
        None => text.into(),
    };
    let share = |found: &Captures<'_>| numerals::in_digits(&found[1]) + &found[2];
    // If every number written in digits is repeated from the question, the real answer may be
    // spelled out, as in `Thirteen are left after 4 ran away`.
    let is_known = |text: &str| number::are_among(text, &number::all(question));
    let mut text = if !text::has_digit(&text) {
        numerals::in_digits(&text)
    } else if is_plain(tree) && is_known(text::tail(&text, LONGEST)) {
        numerals::spelled(&text)
    } else {
        rules::COUNT_WORD_BEFORE_TOTAL
            .replace_all(&text, share)
            .into_owned()
    };
    let mut replace = |pattern: &regex::Regex, by: &str| {
        if pattern.is_match(&text) {
            text = pattern.replace_all(&text, by).into_owned();
        }
    };
    for (signs, words, by) in rules::SYMBOL_REWRITES.iter() {
        if signs
            .split(' ')
            .any(|sign| reference.written.contains(sign))
        {
            replace(words, by);
        }
    }
    if is_plain(tree) {
        replace(&rules::NUMBER_OUT_OF_TOTAL, "$1");
        replace(&TIMES_SUFFIX, "$1 times$2");
        if reference.written == "0" && HOW_MANY_OR_MUCH.is_match(question) {
            replace(&rules::ZERO_PHRASE, "0");
        }
    }
    if let Some(scale) = RatingScale::from_question(question, reference) {
        text = scale.without_denominators(&text);
    }
    text.into()
}
