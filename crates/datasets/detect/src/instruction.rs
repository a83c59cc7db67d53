//! Writes the instruction that tells the model how to format its answer, unless the prompts already
//! have one.

use std::sync::LazyLock;

use regex::Regex;
use tina_data::{Example, looks::MAX_LABELS};

use crate::TargetKind;

/// Generic words in the name of an answer field, which don't describe what the answer is.
const NO_SUBJECT: &str = "\
    answer answers gold truth target targets output response result results solution completion expected correct \
    messages conversation conversations contents chosen preferred accept choices cats \
    antwort lösung ergebnis réponse respuesta resposta risposta soluzione antwoord odpowiedź";

/// Label pairs that indicate a yes/no question.
const YES_NO: &str = "0 1,no yes,n y,false true,f t,ja nein,non oui,no sí,no si";

/// The number of examples that are searched for an instruction.
const SEARCHED_EXAMPLES: usize = 500;

/// Matches a request to reason first, or to mark the final answer.
static ASKS_FOR_REASONING: LazyLock<Option<Regex>> = LazyLock::new(|| {
    Regex::new(r"(?i-u)\\boxed|<answer>|</?think>|####|step[- ]by[- ]step|final answer").ok()
});
/// Matches any other statement of how to answer.
static ASKS_FOR_FORMAT: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let phrases = [
        r"\b(answer|respond|reply|output) (with|only|using|in the|in a|in one|as a)\b",
        r"\b(give|return|provide|write|output) (only|just)\b",
        r"\b(put|format|enclose|wrap|give|provide|return) your (answer|response|solution|code)\b",
        r"\b(following|this|json) format\b",
    ];
    Regex::new(&format!("(?i-u){}", phrases.join("|"))).ok()
});

/// What a dataset's prompts say about the answer's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnInstruction {
    None,
    Format,
    /// The completions will be longer than the reference answers, so SFT on those would contradict
    /// the prompts.
    Reasoning,
}

impl OwnInstruction {
    /// A quarter of the prompts is enough, because a mixture has another wording for each source,
    /// and a missing instruction does less harm than a contradicting one.
    pub(crate) fn find(examples: &[Example]) -> Self {
        let every = examples.len().div_ceil(SEARCHED_EXAMPLES).max(1);
        let sample: Vec<&Example> = examples.iter().step_by(every).collect();
        let is_common = |pattern: &Option<Regex>| {
            let matches = |text: &str| {
                pattern
                    .as_ref()
                    .is_some_and(|pattern| pattern.is_match(text))
            };
            let has_it = |example: &&&Example| {
                matches(&example.question)
                    || example.earlier.iter().any(|turn| matches(turn.text()))
            };
            4 * sample.iter().filter(has_it).count() > sample.len()
        };
        if is_common(&ASKS_FOR_REASONING) {
            Self::Reasoning
        } else if is_common(&ASKS_FOR_FORMAT) {
            Self::Format
        } else {
            Self::None
        }
    }
}

/// Returns whether most inputs are actual questions, rather than documents to classify or extract
/// from.
pub fn are_questions<'a>(questions: impl Iterator<Item = &'a str>) -> bool {
    let asks = |text: &&str| {
        let end = text.trim_end_matches(|c: char| c.is_whitespace() || "\"')]_.".contains(c));
        end.ends_with(['?', '=', '？', '؟'])
    };
    let questions: Vec<&str> = questions.collect();
    2 * questions.iter().filter(|text| asks(text)).count() > questions.len()
}

/// Derives a description of the answer from its field name, such as "total amount" from
/// `total_amt`. Returns `None` for generic names.
pub fn subject(field: &str) -> Option<String> {
    // Survey exports use the whole question as the column name.
    if field.trim_end().ends_with('?') {
        return Some(field.trim().to_owned());
    }
    // The columns of a headerless table have generated names.
    if field.starts_with("column_") {
        return Some("label".to_owned());
    }
    let name = field.rsplit('.').next().unwrap_or(field);
    let mut spaced = String::new();
    for c in name.chars() {
        if c.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push(' ');
        }
        spaced.push(if c.is_alphanumeric() { c } else { ' ' });
    }
    let words: Vec<&str> = spaced.split_whitespace().map(in_full).collect();
    let mut says_nothing = NO_SUBJECT.split(' ');
    let is_bare = says_nothing.any(|known| words.iter().any(|word| known == word.to_lowercase()));
    // A short column name that ends in a digit, such as `Q2`, doesn't describe the answer.
    let is_mark = name.len() < 4 && name.ends_with(|c: char| c.is_ascii_digit());
    (!words.is_empty() && !is_bare && !is_mark).then(|| words.join(" "))
}

/// Expands abbreviations that are common in column names.
fn in_full(word: &str) -> &str {
    match word.to_lowercase().as_str() {
        "dept" => "department",
        "amt" => "amount",
        "qty" => "quantity",
        "num" | "no" | "nr" => "number",
        "cat" => "category",
        "cust" => "customer",
        "addr" => "address",
        "tel" => "phone number",
        _ => word,
    }
}

/// Returns the prompt instruction that tells the model how to format this kind of answer. `subject`
/// says what to answer with, such as "total amount", for inputs that don't ask an explicit
/// question. `reasons` is true if the model should use chain-of-thought reasoning for mathematics.
pub fn instruction(answers: &TargetKind, subject: Option<&str>, reasons: bool) -> String {
    let asking = subject.map_or_else(String::new, asking);
    match (answers, subject) {
        // The chat template already describes the tools.
        (TargetKind::Calls, _) => String::new(),
        // Only the reward function knows which format it expects.
        (TargetKind::CheckerData, _) => String::new(),
        (TargetKind::Tests, _) => "Answer with Python code in a fenced block.".to_owned(),
        (TargetKind::Choice, _) => "Answer with the letter of the right choice.".to_owned(),
        (TargetKind::Label(labels), subject) if labels.len() <= MAX_LABELS => {
            let both = labels.join(" ").to_lowercase();
            let asking = match subject {
                Some(subject) if YES_NO.split(',').any(|pair| pair == both) => {
                    format!("{}? ", capitalized(subject.trim_end_matches('?')))
                }
                _ => asking,
            };
            format!("{asking}Answer with one of: {}.", labels.join(", "))
        }
        (TargetKind::Number | TargetKind::MostlyNumber | TargetKind::Formula, _) if reasons => {
            format!("{asking}Reason step by step, and put the final answer into \\boxed{{}}.")
        }
        (TargetKind::Number, _) => format!("{asking}Answer with a number only."),
        (_, Some(subject)) if !subject.ends_with('?') => {
            format!("{asking}Answer with the {subject} only.")
        }
        _ => format!("{asking}Give only the answer, without an explanation."),
    }
}

fn asking(subject: &str) -> String {
    if subject.ends_with('?') {
        return format!("{subject} ");
    }
    let is_one =
        !subject.ends_with('s') || ["ss", "us", "is"].iter().any(|end| subject.ends_with(end));
    let verb = if is_one { "is" } else { "are" };
    format!("What {verb} the {subject}? ")
}

/// Converts the first letter to upper case.
pub fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_field_says_what_is_asked_for() {
        let labels =
            |all: &[&str]| TargetKind::Label(all.iter().map(ToString::to_string).collect());
        for (field, answers, words) in [
            (
                "dept",
                labels(&["Billing", "IT"]),
                "What is the department? Answer with one of: Billing, IT.",
            ),
            (
                "isUrgent",
                labels(&["No", "Yes"]),
                "Is Urgent? Answer with one of: No, Yes.",
            ),
            (
                "extra.total_amt",
                TargetKind::Extract,
                "What is the total amount? Answer with the total amount only.",
            ),
            (
                "tags",
                TargetKind::Words,
                "What are the tags? Answer with the tags only.",
            ),
            (
                "Which team?",
                TargetKind::Words,
                "Which team? Give only the answer, without an explanation.",
            ),
            (
                "final_answer",
                TargetKind::Number,
                "Answer with a number only.",
            ),
            (
                "Q2",
                TargetKind::Words,
                "Give only the answer, without an explanation.",
            ),
        ] {
            assert_eq!(
                instruction(&answers, subject(field).as_deref(), false),
                words,
                "{field}"
            );
        }
    }
}
