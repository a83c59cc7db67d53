//! Finds the signature of the function that a problem's tests call.

use std::sync::LazyLock;

use regex::Regex;

use super::{Cases, Tests};

/// The names that tests call without the solution defining them.
const BUILTINS: &str = "\
    assert not and or in is if else for while return lambda with abs all any bool bytes callable chr complex dict \
    enumerate filter float frozenset int isinstance iter len list map max min next ord print range repr reversed round \
    set sorted str sum tuple type zip candidate super Counter OrderedDict defaultdict deque";

/// Matches a call of anything but a method.
static CALL: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r"(?-u)(?:^|[\s(\[{,=<>+\-*/])([A-Za-z_]\w*)\s*\(").ok());

/// Returns the first line of the function that the tests call, unless the question shows that call.
/// The names of its parameters come from the reference solution, if there is one.
pub fn missing_signature(question: &str, tests: &Tests, solution: Option<&str>) -> Option<String> {
    let (name, count) = match (&tests.cases, &tests.entry_point) {
        (Cases::Stdin(_), _) => return None,
        (Cases::Calls(calls), Some(name)) => {
            let arguments = &calls.first()?.0;
            let count = arguments.as_array().map(Vec::len);
            (
                name.clone(),
                count.or(arguments.as_str().map(|text| text.lines().count()))?,
            )
        }
        (Cases::Calls(_), None) => return None,
        (Cases::Code(code), entry_point) => {
            called_function(&code.join("\n"), entry_point.as_deref(), solution)?
        }
    };
    let is_word = name.chars().all(|letter| letter.is_ascii_lowercase());
    let is_mentioned = [format!("{name}("), format!("`{name}`")]
        .iter()
        .any(|text| question.contains(text));
    // A name such as `sum` or `reverse` may be in the question by chance.
    if is_mentioned || !is_word && question.contains(&name) || name.contains('.') {
        return None;
    }
    let numbered: Vec<String> = (1..=count).map(|number| format!("arg{number}")).collect();
    let parameters = solution.and_then(|code| parameters_in(code, &name));
    Some(format!(
        "def {name}({}):",
        parameters.unwrap_or(numbered.join(", "))
    ))
}

/// Returns the name of the function under test, and the number of arguments in its first call.
fn called_function(
    code: &str,
    entry_point: Option<&str>,
    solution: Option<&str>,
) -> Option<(String, usize)> {
    let calls = calls_in(code);
    let count = |end: usize| bracketed(&code[end..]).map(|inside| arguments(inside).len());
    if let Some(name) = entry_point {
        let call = calls
            .iter()
            .find(|(own, _)| [name, "candidate"].contains(own));
        return Some((name.to_owned(), count(call?.1)?));
    }
    let is_own = |name: &str| {
        ["def", "class"]
            .iter()
            .any(|word| code.contains(&format!("{word} {name}")))
    };
    let is_builtin = |name: &str| BUILTINS.split(' ').any(|known| known == name);
    let is_defined = |name: &str| solution.is_some_and(|code| parameters_in(code, name).is_some());
    let is_function =
        |name: &str| !is_builtin(name) && !is_own(name) && !name.starts_with(char::is_uppercase);
    let defined = calls.iter().find(|(name, _)| is_defined(name));
    let free = || {
        calls
            .iter()
            .find(|(name, _)| is_function(name) || name.contains('_') && !is_own(name))
    };
    let (name, end) = defined.or_else(free)?;
    Some(((*name).to_owned(), count(*end)?))
}

/// Returns the name of each call, with the position after its opening bracket.
fn calls_in(code: &str) -> Vec<(&str, usize)> {
    let mut calls = Vec::new();
    let mut from = 0;
    while let Some(found) = CALL.as_ref().and_then(|call| call.captures_at(code, from)) {
        let (Some(whole), Some(name)) = (found.get(0), found.get(1)) else {
            break;
        };
        calls.push((name.as_str(), whole.end()));
        // The bracket may also be the start of the next call's match.
        from = whole.end() - 1;
    }
    calls
}

fn parameters_in(code: &str, name: &str) -> Option<String> {
    let definition =
        |(at, found): (usize, &str)| code[at + found.len()..].trim_start().strip_prefix('(');
    let start = format!("def {name}");
    let rest = code.match_indices(&start).filter_map(definition).last()?;
    Some(arguments(bracketed(rest)?).join(", "))
}

/// Visits each character outside strings, with the number of brackets that are open before it.
fn outside_strings(text: &str) -> impl Iterator<Item = (usize, char, i32)> {
    let (mut depth, mut quote, mut is_escaped) = (0, None, false);
    text.char_indices().filter_map(move |(at, letter)| {
        let before = depth;
        match (quote, letter) {
            _ if is_escaped => is_escaped = false,
            (Some(_), '\\') => is_escaped = true,
            (Some(open), _) if open == letter => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(letter),
            (None, _) => {
                depth += i32::from("([{".contains(letter)) - i32::from(")]}".contains(letter));
                return Some((at, letter, before));
            }
        }
        None
    })
}

/// Returns the text before the bracket that closes an already open one.
fn bracketed(text: &str) -> Option<&str> {
    let (end, ..) =
        outside_strings(text).find(|(_, letter, depth)| *letter == ')' && *depth == 0)?;
    Some(&text[..end])
}

fn arguments(text: &str) -> Vec<&str> {
    let commas = outside_strings(text).filter(|(_, letter, depth)| *letter == ',' && *depth == 0);
    let (mut parts, mut start) = (Vec::new(), 0);
    for end in commas.map(|(at, ..)| at).chain([text.len()]) {
        parts.push(text[start..end].trim());
        start = end + 1;
    }
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signature_is_given_only_if_the_question_lacks_it() {
        let signature = |question: &str, test: &str, solution| {
            missing_signature(question, &Tests::from_code(vec![test.to_owned()]), solution)
        };
        let test = r#"assert set(shared_items((1, 2), "a,)")) == set([1])"#;
        assert_eq!(
            signature("Find them.", test, None).unwrap(),
            "def shared_items(arg1, arg2):"
        );
        let solution = "def helper(x): pass\ndef shared_items (first,second=(1, 2)):\n  pass";
        assert_eq!(
            signature("Find them.", test, Some(solution)).unwrap(),
            "def shared_items(first, second=(1, 2)):"
        );
        assert_eq!(signature("Write shared_items.", test, None), None);
        assert_eq!(
            signature(
                "Find the sum.",
                "assert sum(1) == 1",
                Some("def sum(n): pass")
            )
            .unwrap(),
            "def sum(n):"
        );
        let pytest = "def test_it():\n    assert math.isclose(grow(), 2)";
        assert_eq!(
            signature("Let it grow.", pytest, None).unwrap(),
            "def grow():"
        );
    }
}
