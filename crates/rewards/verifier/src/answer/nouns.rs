//! Compares what two quantities count, as in `5 apples` and `5 bananas`.

use super::{read::ParsedAnswer, text};
use crate::pattern::patterns;

patterns! {
    /// Matches a word that can't be part of the name of what is counted, and so ends that name.
    /// Example: `per`.
    FUNCTION_WORD = concat!(
        r"^(?:is|was|has|does|as|plus|minus|less|this|his|its|thus|across|towards|always|perhaps",
        r"|are|were|per|each|in|on|at|for|to|by|with|from|and|or|but|so|that|which|because|since",
        r"|more|left|remain\w*|total|altogether|overall|only|exactly|now|seems|means|equals)$",
    );

    /// Matches a noun that can stand for many things, or that mathematics uses interchangeably with others.
    /// Example: `items`.
    GENERIC_NOUN = concat!(
        r"^(?:(?:item|piece|unit|thing|object|one|person|individual|animal|fruit|vehicle|time|way|value",
        r"|number|integer|solution|case|option|choice|outcome|arrangement|combination)s?|possibilities)$",
    );
}

/// Returns whether both sides name what they count, and the names have nothing in common. A synonym
/// can't be told from another thing, so it is accepted only if the question uses it in place of the
/// reference answer's noun.
pub(super) fn differ(
    reference: &ParsedAnswer,
    answer: &ParsedAnswer,
    question: Option<&str>,
) -> bool {
    let (Some(wanted), Some(named)) = (counted(reference), counted(answer)) else {
        return false;
    };
    let mentions = |text: &str, nouns: &[String]| {
        let words = text::words(text, false);
        words
            .iter()
            .any(|word| nouns.iter().any(|noun| is_same_noun(noun, word)))
    };
    if mentions(&answer.text, &wanted) || mentions(&reference.text, &named) {
        return false;
    }
    question.is_none_or(|question| mentions(question, &wanted) || !mentions(question, &named))
}

/// Returns the words after a number, if they name something other than a unit of measure.
fn counted(quantity: &ParsedAnswer) -> Option<Vec<String>> {
    if !quantity.is_plain_number() || quantity.unit.is_some() {
        return None;
    }
    let words = text::words(&quantity.text, false);
    let is_number = |word: &String| text::has_digit(word);
    let (number, rest) = words.split_at(words.iter().take_while(|word| is_number(word)).count());
    if number.is_empty() {
        return None;
    }

    let mut name = Vec::from_iter(
        rest.iter()
            .take_while(|word| !FUNCTION_WORD.is_match(word))
            .cloned(),
    );
    name.retain(|word| word != "of");
    let is_plural = |word: &String| word.len() > 3 && word.ends_with('s');
    let has_noun = name.iter().any(is_plural) || number == ["1"] && name.len() == 1;
    let is_generic = name.iter().any(|word| GENERIC_NOUN.is_match(word));
    (has_noun && !is_generic).then_some(name)
}

/// Ignores the plural's ending, and the first part of a compound such as `cupcakes`.
fn is_same_noun(one: &str, other: &str) -> bool {
    let [one, other] =
        [one, other].map(|word| word.trim_end_matches(['s', 'e', 'i', 'y', 'f', 'v']));
    one.len().min(other.len()) > 2 && (one.ends_with(other) || other.ends_with(one)) || one == other
}
