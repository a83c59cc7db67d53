//! Reads the tests of a dataset row, in the layouts of MBPP, HumanEval, APPS, open-r1 and others.

use serde_json::{Map, Value};

/// The fields in which a row's tests are looked for, if the config names none.
pub const TEST_FIELDS: [&str; 7] = [
    "tests",
    "test_list",
    "test",
    "test_cases",
    "input_output",
    "verification_info",
    "reward_model.ground_truth",
];
/// The keys under which an object wraps the tests.
const WRAPPERS: [&str; 9] = [
    "test_cases",
    "unit_tests",
    "tests",
    "test_list",
    "test",
    "test_code",
    "assert_code",
    "functional",
    "pytest",
];
const ENTRY_POINTS: [&str; 3] = ["entry_point", "fn_name", "func_name"];
/// The fields with code that runs before the tests.
const SETUPS: [&str; 3] = ["test_imports", "test_setup_code", "setup_code"];
const INPUTS: [&str; 3] = ["inputs", "input", "stdin"];
const OUTPUTS: [&str; 4] = ["outputs", "output", "stdout", "expected_output"];
const SOLUTIONS: [&str; 5] = [
    "canonical_solution",
    "code",
    "solution",
    "solutions",
    "gold_standard_solution",
];

type Row = Map<String, Value>;

/// The tests of one programming problem.
#[derive(Clone, Debug, PartialEq)]
pub struct Tests {
    pub cases: Cases,
    /// The function that `check` or [`Cases::Calls`] tests.
    pub entry_point: Option<String>,
    pub setup: Vec<String>,
    /// The start of the solution, if the prompt is one, as in HumanEval.
    pub prompt: String,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Cases {
    /// Python code with assertions or test functions.
    Code(Vec<String>),
    /// The standard input of a program, and its expected output.
    Stdin(Vec<(String, String)>),
    /// The arguments of a function, and its expected result.
    Calls(Vec<(Value, Value)>),
}

/// What the value of a field has been found to hold so far.
#[derive(Default)]
struct Found {
    code: Vec<String>,
    pairs: Vec<(Value, Value)>,
    entry_point: Option<String>,
}

/// Where an object with an input and an output was found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Alone,
    InList,
}

/// What is wrong with a field of tests. The message continues the sentence "the field NAME …".
#[derive(Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum TestFormatError {
    #[error("has no tests")]
    Empty,
    #[error("has inputs or outputs that aren't text, and no fn_name")]
    NotText,
    #[error("has a number where a test should be")]
    Number,
    #[error("has tests for {0}, but only Python can be run")]
    Language(String),
    #[error("has {inputs} inputs for {outputs} outputs")]
    Unpaired { inputs: usize, outputs: usize },
    #[error("has neither test code, nor inputs with outputs")]
    Unknown,
}

impl Tests {
    pub fn from_code(code: Vec<String>) -> Self {
        Self {
            cases: Cases::Code(code),
            entry_point: None,
            setup: Vec::new(),
            prompt: String::new(),
        }
    }

    /// Reads the `value` of a row's field with tests.
    pub fn read(value: &Value, row: &Row) -> Result<Self, TestFormatError> {
        let metadata = row.get("metadata").map(unpacked).unwrap_or_default();
        let in_metadata = || entry_point(metadata.as_object()?);
        let mut found = Found {
            entry_point: entry_point(row).or_else(in_metadata),
            ..Found::default()
        };
        found.add(value, Place::Alone)?;

        let entry_point = found.entry_point;
        let cases = match (found.code, found.pairs) {
            (code, _) if !code.is_empty() => Cases::Code(code),
            (_, pairs) if pairs.is_empty() => return Err(TestFormatError::Empty),
            (_, pairs) if entry_point.is_some() => Cases::Calls(pairs),
            (_, pairs) => {
                let texts =
                    |(input, output): &(Value, Value)| Some((lines(input)?, lines(output)?));
                let texts: Option<Vec<_>> = pairs.iter().map(texts).collect();
                Cases::Stdin(texts.ok_or(TestFormatError::NotText)?)
            }
        };
        let setup = SETUPS
            .iter()
            .filter_map(|name| lines(&unpacked(row.get(*name)?)));
        let prompt = row
            .get("prompt")
            .and_then(Value::as_str)
            .unwrap_or_default();
        let is_code = entry_point.is_some() && prompt.contains("def ");
        Ok(Self {
            cases,
            entry_point,
            setup: setup.collect(),
            prompt: if is_code {
                prompt.to_owned()
            } else {
                String::new()
            },
        })
    }
}

impl Found {
    fn add(&mut self, value: &Value, place: Place) -> Result<(), TestFormatError> {
        match unpacked(value) {
            Value::Null => Ok(()),
            Value::String(code) if code.trim().is_empty() => Ok(()),
            Value::String(code) => {
                self.code.push(code);
                Ok(())
            }
            Value::Array(items) => items
                .iter()
                .try_for_each(|item| self.add(item, Place::InList)),
            Value::Object(fields) => self.add_object(&fields, place),
            _ => Err(TestFormatError::Number),
        }
    }

    fn add_object(&mut self, fields: &Row, place: Place) -> Result<(), TestFormatError> {
        if let Some(language) = fields.get("language").and_then(Value::as_str)
            && !language.to_lowercase().starts_with("py")
        {
            return Err(TestFormatError::Language(language.to_owned()));
        }
        self.entry_point = entry_point(fields).or(self.entry_point.take());
        let first = |names: &[&str]| {
            names
                .iter()
                .find_map(|name| fields.get(*name).filter(|value| !value.is_null()))
        };
        match (first(&INPUTS), first(&OUTPUTS), first(&WRAPPERS)) {
            (Some(Value::Array(inputs)), Some(Value::Array(outputs)), _)
                if self.has_several_cases(fields, inputs, place) =>
            {
                if inputs.len() != outputs.len() {
                    return Err(TestFormatError::Unpaired {
                        inputs: inputs.len(),
                        outputs: outputs.len(),
                    });
                }
                self.pairs
                    .extend(inputs.iter().cloned().zip(outputs.iter().cloned()));
            }
            (Some(input), Some(output), _) => self.pairs.push((input.clone(), output.clone())),
            (.., Some(inner)) => self.add(inner, Place::Alone)?,
            _ => return Err(TestFormatError::Unknown),
        }
        Ok(())
    }

    /// Whether two lists are the inputs and outputs of several cases. One call of a function has two
    /// lists as well, if its result is a list.
    fn has_several_cases(&self, fields: &Row, inputs: &[Value], place: Place) -> bool {
        if fields.contains_key("inputs") {
            return true;
        }
        if fields.contains_key("fn_name") {
            return false;
        }
        let holds_arguments = |input: &Value| input.is_array() || input.is_string();
        self.entry_point.is_none() || place == Place::Alone && inputs.iter().all(holds_arguments)
    }
}

/// Parses a string that holds a JSON list or object.
fn unpacked(value: &Value) -> Value {
    let text = value
        .as_str()
        .filter(|text| text.trim_start().starts_with(['[', '{']));
    let parsed = text.and_then(|text| serde_json::from_str(text).ok());
    parsed.unwrap_or_else(|| value.clone())
}

fn entry_point(fields: &Row) -> Option<String> {
    let mut names = ENTRY_POINTS
        .iter()
        .filter_map(|name| fields.get(*name)?.as_str());
    names.find(|name| !name.is_empty()).map(str::to_owned)
}

/// Returns a text, which APPS sometimes stores as a list of lines.
fn lines(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Array(items) => Some(
            items
                .iter()
                .map(lines)
                .collect::<Option<Vec<_>>>()?
                .join("\n"),
        ),
        _ => None,
    }
}

/// Returns a row's reference solution, or the first of several.
pub fn reference_solution(row: &Row) -> Option<String> {
    SOLUTIONS.iter().find_map(|name| {
        let value = unpacked(row.get(*name)?);
        let code = value.get(0).unwrap_or(&value).as_str()?;
        (!code.trim().is_empty()).then(|| code.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(value: &Value) -> Result<Cases, TestFormatError> {
        Tests::read(value, &Row::new()).map(|tests| tests.cases)
    }

    #[test]
    fn every_layout_gives_the_same_cases() {
        let stdin = Cases::Stdin(vec![("1\n2".to_owned(), "3".to_owned())]);
        for value in [
            json!({"inputs": ["1\n2"], "outputs": ["3"], "fn_name": null}),
            json!(r#"{"inputs": [["1", "2"]], "outputs": [["3"]]}"#),
            json!({"input": ["1\n2"], "output": ["3"]}),
            json!({"language": "python", "test_cases": [{"input": "1\n2", "output": "3"}]}),
            json!({"unit_tests": [{"stdin": "1\n2", "expected_output": "3"}]}),
        ] {
            assert_eq!(read(&value), Ok(stdin.clone()), "{value}");
        }
        let code = Cases::Code(vec!["assert f()".to_owned()]);
        for value in [
            json!("assert f()"),
            json!(["assert f()"]),
            json!(r#"[{"assert_code": "assert f()"}]"#),
        ] {
            assert_eq!(read(&value), Ok(code.clone()), "{value}");
        }
        let calls = json!({"fn_name": "add", "inputs": [[1, 2]], "outputs": [3]});
        assert_eq!(
            read(&calls),
            Ok(Cases::Calls(vec![(json!([1, 2]), json!(3))]))
        );
    }

    #[test]
    fn a_call_whose_result_is_a_list_is_one_case() {
        let row = json!({"entry_point": "swap"});
        let call = json!({"input": [1, 2], "output": [2, 1]});
        for value in [
            json!([call]),
            call,
            json!({"input": [[1, 2]], "output": [[2, 1]]}),
        ] {
            let tests = Tests::read(&value, row.as_object().unwrap()).unwrap();
            let expected = Cases::Calls(vec![(json!([1, 2]), json!([2, 1]))]);
            assert_eq!(tests.cases, expected, "{value}");
        }
    }

    #[test]
    fn what_cannot_be_run_is_explained() {
        for (value, words) in [
            (json!([]), "no tests"),
            (
                json!({"inputs": ["1"], "outputs": []}),
                "1 inputs for 0 outputs",
            ),
            (json!({"language": "cpp", "test_cases": []}), "only Python"),
            (json!({"target": 24}), "neither"),
        ] {
            assert!(
                read(&value).unwrap_err().to_string().contains(words),
                "{value}"
            );
        }
    }
}
