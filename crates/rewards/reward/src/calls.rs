//! Scores tool calls against the reference answer with the rules of the Berkeley Function Calling
//! Leaderboard (BFCL), for single calls and for parallel calls in any order.

use std::borrow::Cow;

use serde_json::{Map, Value, json};
use tina_reply::{
    ParsedReply,
    calls::{ParsedToolCall, type_of},
};
use tina_verifier::{Difference, Verification, VerifyOutcome};

/// A tool call that the reference answer expects.
#[derive(Clone, Debug, PartialEq)]
pub struct ExpectedCall {
    pub name: String,
    arguments: Vec<Argument>,
}

#[derive(Clone, Debug, PartialEq)]
struct Argument {
    name: String,
    /// The accepted values of the argument. A call may use any of them.
    values: Vec<Value>,
    may_be_missing: bool,
    /// True for BFCL's ground truth format, in which an object's fields are also lists of accepted
    /// values.
    lists_values: bool,
}

impl ExpectedCall {
    /// Parses the calls of a reference answer: `[{"name": "add", "arguments": {"a": 1}}]`, or
    /// BFCL's ground truth, in which each argument has a list of accepted values. Any other
    /// reference answer is plain text and expects no call.
    pub fn from_reference(reference: &str) -> Vec<Self> {
        let list: Option<Vec<Value>> = serde_json::from_str(reference).ok();
        let calls = list.and_then(|list| list.iter().map(Self::read).collect::<Option<Vec<_>>>());
        calls.unwrap_or_default()
    }

    fn read(value: &Value) -> Option<Self> {
        let fields = value.as_object()?;
        if let (Some(name), Some(arguments)) = (value["name"].as_str(), fields.get("arguments")) {
            let arguments = arguments.as_object()?.iter();
            let argument = |(name, value): (&String, &Value)| Argument {
                name: name.clone(),
                values: vec![value.clone()],
                may_be_missing: false,
                lists_values: false,
            };
            let (name, arguments) = (name.to_owned(), arguments.map(argument).collect());
            return Some(Self { name, arguments });
        }
        if fields.len() != 1 {
            return None;
        }
        let (name, arguments) = fields.iter().next()?;
        let arguments = arguments.as_object()?.iter().map(|(name, values)| {
            let all = values.as_array()?;
            Some(Argument {
                name: name.clone(),
                values: all.iter().filter(|one| **one != "").cloned().collect(),
                may_be_missing: all.iter().any(|one| *one == ""),
                lists_values: true,
            })
        });
        let (name, arguments) = (name.clone(), arguments.collect::<Option<_>>()?);
        Some(Self { name, arguments })
    }

    /// Returns a correct call, using the first accepted value of each argument.
    pub fn example(&self) -> ParsedToolCall {
        let first = |argument: &Argument| Some((argument.name.clone(), argument.first()?));
        let arguments = self.arguments.iter().filter_map(first);
        ParsedToolCall::new(&self.name, arguments.collect())
    }

    /// Builds a tool definition for the expected call, so that the tool call parser knows the
    /// argument types.
    fn function(&self) -> Value {
        let property = |argument: &Argument| {
            let types: Value = argument.values.iter().map(type_of).collect();
            (argument.name.clone(), json!({"type": types}))
        };
        let properties: Map<String, Value> = self.arguments.iter().map(property).collect();
        json!({"type": "function", "function": {"name": self.name, "parameters": {"properties": properties}}})
    }

    /// Scores a tool call between 0 and 1: 0.5 for calling the correct function, plus 0.5 times the
    /// fraction of correct arguments.
    fn partial_credit(&self, call: &ParsedToolCall) -> f64 {
        if call.name != self.name {
            return 0.0;
        }
        let Ok(given) = serde_json::from_str::<Map<String, Value>>(&call.arguments) else {
            return 0.0;
        };
        let is_known = |name: &String| self.arguments.iter().any(|one| one.name == *name);
        let unknown = given.keys().filter(|name| !is_known(name)).count();
        let expected = self.arguments.iter();
        let counted = expected.filter(|one| !one.may_be_missing || given.contains_key(&one.name));
        let (mut correct, mut all) = (0, unknown);
        for argument in counted {
            let value = given.get(&argument.name);
            all += 1;
            correct += usize::from(value.is_some_and(|value| argument.is(value)));
        }
        match all {
            0 => 1.0,
            all => 0.5 + 0.5 * correct as f64 / all as f64,
        }
    }
}

impl Argument {
    fn is(&self, value: &Value) -> bool {
        let mut values = self.values.iter();
        values.any(|expected| is_same(expected, value, self.lists_values))
    }

    /// Returns the first accepted value, or `None` if there is none and the argument must be
    /// omitted.
    fn first(&self) -> Option<Value> {
        fn plain(value: &Value) -> Value {
            let Value::Object(fields) = value else {
                return value.clone();
            };
            let first = |(name, values): (&String, &Value)| (name.clone(), plain(&values[0]));
            fields.iter().map(first).collect()
        }
        let first = self.values.first()?.clone();
        Some(if self.lists_values {
            plain(&first)
        } else {
            first
        })
    }
}

/// Returns whether two values match. Numbers are compared by value, and strings ignore case,
/// whitespace and a final period.
fn is_same(expected: &Value, value: &Value, lists_values: bool) -> bool {
    match (expected, value) {
        // serde_json may read `12.57e-7` and `1.257e-6` as numbers that differ in their last bits.
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => {
            let [a, b] = [a, b].map(|number| number.as_f64().unwrap_or(f64::NAN));
            (a - b).abs() <= 4.0 * f64::EPSILON * a.abs()
        }
        (Value::String(a), Value::String(b)) if lists_values => as_in_bfcl(a) == as_in_bfcl(b),
        (Value::String(a), Value::String(b)) => plain(a) == plain(b),
        (Value::Array(a), Value::Array(b)) => {
            let mut pairs = a.iter().zip(b);
            a.len() == b.len() && pairs.all(|(a, b)| is_same(a, b, lists_values))
        }
        (Value::Object(a), Value::Object(b)) => {
            let is_field = |(name, expected): (&String, &Value)| match (expected, b.get(name)) {
                (Value::Array(any), None) => lists_values && any.iter().any(|one| *one == ""),
                (Value::Array(any), Some(value)) if lists_values => {
                    any.iter().any(|expected| is_same(expected, value, true))
                }
                (expected, value) => {
                    value.is_some_and(|value| is_same(expected, value, lists_values))
                }
            };
            b.keys().all(|name| a.contains_key(name)) && a.iter().all(is_field)
        }
        _ => expected == value,
    }
}

fn plain(text: &str) -> String {
    let letters = text.trim_end().trim_end_matches('.').chars();
    let letters = letters.filter(|c| !c.is_whitespace());
    letters.flat_map(char::to_lowercase).collect()
}

/// Normalizes a string like `standardize_string` in BFCL's checker.
fn as_in_bfcl(text: &str) -> String {
    let letters = text.chars().filter(|c| !" ,./-_*^".contains(*c));
    let letters: String = letters.flat_map(char::to_lowercase).collect();
    letters.replace('\'', "\"")
}

/// Parses the tool calls in a completion in the same way as `tina serve`. The tools are those
/// of the expected calls, and those that the prompt defines.
pub fn parse_completion_calls(
    reply: &ParsedReply<'_>,
    expected: &[ExpectedCall],
) -> Vec<ParsedToolCall> {
    let answer = reply.answer().unwrap_or(reply.text());
    let prompt = reply.prompt();
    let mut tools: Vec<Value> = expected.iter().map(ExpectedCall::function).collect();
    // A call without a marker such as `<tool_call>` only counts if the prompt defines its function.
    let mut words: Vec<&str> = answer
        .split(|c: char| !(c.is_alphanumeric() || "_-.".contains(c)))
        .filter(|word| word.len() > 1)
        .take(MAX_WORDS)
        .collect();
    words.sort_unstable();
    words.dedup();
    let is_described = |word: &&str| {
        let is_named = |space| prompt.contains(&format!("\"name\":{space}\"{word}\""));
        is_named("") || is_named(" ")
    };
    let is_expected = |word: &&str| expected.iter().any(|call| call.name == **word);
    let others = words.into_iter().filter(|word| !is_expected(word));
    let others = others.filter(is_described);
    tools.extend(others.map(|name| json!({"type": "function", "function": {"name": name}})));
    reply
        .tool_calls(&tools)
        .map_or_else(Vec::new, |found| found.calls)
}

/// The maximum number of words of a completion that are checked for being function names.
const MAX_WORDS: usize = 200;

/// Scores a completion's tool calls between 0 and 1. The score is 1 if it has every expected call
/// and no other, in any order.
pub fn score_tool_calls(expected: &[ExpectedCall], given: &[ParsedToolCall]) -> f64 {
    let all = expected.len().max(given.len());
    if all == 0 {
        return 1.0;
    }
    let mut pairs: Vec<(f64, usize, usize)> = Vec::new();
    for (at, expected) in expected.iter().enumerate() {
        let shares = given.iter().enumerate();
        pairs.extend(shares.map(|(other, call)| (expected.partial_credit(call), at, other)));
    }
    pairs.sort_by(|(a, ..), (b, ..)| b.total_cmp(a));
    let (mut is_found, mut is_used) = (vec![false; expected.len()], vec![false; given.len()]);
    let mut sum = 0.0;
    for (share, at, other) in pairs {
        if !is_found[at] && !is_used[other] {
            (is_found[at], is_used[other]) = (true, true);
            sum += share;
        }
    }
    sum / all as f64
}

/// Like [`score_tool_calls`], but a reply that never gets past its reasoning earns nothing, even if
/// no call is expected.
pub(crate) fn score_reply(
    reply: &ParsedReply<'_>,
    expected: &[ExpectedCall],
    given: &[ParsedToolCall],
) -> f64 {
    if given.is_empty() && reply.answer().is_none() {
        return 0.0;
    }
    score_tool_calls(expected, given)
}

/// Verifies the tool calls in a reply against the reference answer.
pub(crate) fn verify_tool_calls(reference: &str, reply: &ParsedReply<'_>) -> Verification {
    let expected = ExpectedCall::from_reference(reference);
    let given = parse_completion_calls(reply, &expected);
    let outcome = match score_reply(reply, &expected, &given) {
        1.0.. => VerifyOutcome::Equal,
        _ if given.is_empty() => VerifyOutcome::Different(Difference::NoAnswer),
        _ => VerifyOutcome::Different(Difference::Unequal),
    };
    let answer = (!given.is_empty()).then(|| display_calls(&given));
    Verification { outcome, answer }
}

/// Formats calls for display.
fn display_calls(calls: &[ParsedToolCall]) -> String {
    let calls: Vec<String> = calls.iter().map(ParsedToolCall::to_string).collect();
    calls.join("; ")
}

/// Formats a reference answer for display. Tool calls are formatted like [`ParsedToolCall`], and
/// any other text is unchanged.
pub fn display_reference(reference: &str) -> Cow<'_, str> {
    let expected = ExpectedCall::from_reference(reference);
    let calls: Vec<ParsedToolCall> = expected.iter().map(ExpectedCall::example).collect();
    if calls.is_empty() {
        return reference.into();
    }
    display_calls(&calls).into()
}

/// Returns the names of the functions that a reference answer calls, or `None` if it calls none.
pub fn reference_function_names(reference: &str) -> Option<String> {
    let calls = ExpectedCall::from_reference(reference).into_iter();
    let names: Vec<String> = calls.map(|call| call.name).collect();
    (!names.is_empty()).then(|| names.join(" and "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MUSIC: &str = r#"[{"name": "play", "arguments": {"artist": "Air", "year": 1998}}]"#;

    fn share(reference: &str, answer: &str) -> f64 {
        let expected = ExpectedCall::from_reference(reference);
        let prompt = r#"{"name": "play"} {"name":"stop"}"#;
        score_tool_calls(
            &expected,
            &parse_completion_calls(&ParsedReply::without_template(answer, prompt), &expected),
        )
    }

    #[test]
    fn numbers_are_equal_however_they_are_written() {
        let call = |year: &str| format!(r#"[{{"name": "play", "arguments": {{"year": {year}}}}}]"#);
        assert_eq!(share(&call("1.257e-6"), &call("12.57e-7")), 1.0);
        assert_eq!(share(&call("1.257e-6"), &call("1.258e-6")), 0.5);
    }

    #[test]
    fn a_call_gets_full_or_partial_credit() {
        for (answer, expected) in [
            (
                r#"<tool_call>{"name": "play", "arguments": {"year": 1998.0, "artist": " air."}}</tool_call>"#,
                1.0,
            ),
            (
                r#"{"name": "play", "arguments": {"year": 1998, "artist": "Air"}}"#,
                1.0,
            ),
            (
                "<tool_call><function=play><parameter=year>1998</parameter><parameter=artist>Air</parameter></function></tool_call>",
                1.0,
            ),
            (r#"play(year=1998, artist="Moby")"#, 0.75),
            (
                r#"play(year=1998, artist="Air", loud=True, now=True)"#,
                0.75,
            ),
            (r#"play(year="1998")"#, 0.5),
            ("stop()", 0.0),
            ("Air, of 1998.", 0.0),
            (
                r#"play(year=1998, artist="Air"); play(year=1998, artist="Air")"#,
                0.5,
            ),
        ] {
            assert_eq!(share(MUSIC, answer), expected, "{answer}");
        }
    }

    #[test]
    fn several_calls_count_in_any_order_and_none_is_an_answer_too() {
        let both = r#"[{"name": "stop", "arguments": {}}, {"name": "play", "arguments": {"artist": "Air"}}]"#;
        assert_eq!(share(both, r#"[play(artist="air"), stop()]"#), 1.0);
        assert_eq!(share(both, r#"play(artist="air")"#), 0.5);
        for text in ["Which artist?", "[]", "[1, 2]"] {
            assert_eq!(share(text, "Who?"), 1.0, "{text}");
            assert_eq!(share(text, "stop()"), 0.0, "{text}");
            assert_eq!(share(text, "other()"), 1.0, "no function has that name");
        }
    }

    #[test]
    fn ground_truth_of_bfcl_has_all_values_that_count() {
        let reference = r#"[{"play": {"artist": ["Air", "AIR (band)"], "year": ["", 1998], "at": [{"room": ["hall", "attic"]}]}}]"#;
        for (answer, expected) in [
            (r#"play(artist="Air (band)", at={"room": "attic"})"#, 1.0),
            (r#"play(artist="Air", year=1998, at={"room": "hall"})"#, 1.0),
            (
                r#"play(artist="Air", year=1999, at={"room": "hall"})"#,
                0.5 + 1.0 / 3.0,
            ),
            (r#"play(artist="Air", at={"room": "cellar"})"#, 0.75),
        ] {
            assert_eq!(share(reference, answer), expected, "{answer}");
        }
        let first = r#"play(artist="Air", year=1998, at={"room":"hall"})"#;
        assert_eq!(display_reference(reference), first);
        assert_eq!(reference_function_names(reference).as_deref(), Some("play"));
        assert_eq!(display_reference("Which artist?"), "Which artist?");
    }
}
