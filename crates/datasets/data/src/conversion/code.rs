//! Finds the tests of a programming problem, and the signature that its prompt needs.

use tina_reward::code::{
    TEST_FIELDS, TestFormatError, Tests, missing_signature, reference_solution,
};

use crate::{
    parsed,
    rows::{Row, field},
};

/// Why a row has no tests that can be run.
#[derive(Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ReadTestsError {
    #[error("the row has no tests in {}; set the reward's tests_field", .names.join(", "))]
    NoField { names: Vec<String> },
    #[error("the field {name:?} {source}")]
    Format {
        name: String,
        source: TestFormatError,
    },
}

/// Reads the tests in the field `name`, or else in the first of the usual fields.
pub fn read_tests(row: &Row, name: Option<&str>) -> Result<Tests, ReadTestsError> {
    let names = name.as_ref().map_or(&TEST_FIELDS[..], std::slice::from_ref);
    let mut values = names
        .iter()
        .filter_map(|name| Some((name, field(row, name)?)));
    let Some((name, value)) = values.find(|(_, value)| !value.is_null()) else {
        return Err(ReadTestsError::NoField {
            names: names.iter().map(ToString::to_string).collect(),
        });
    };
    // A CSV file has a list of tests as Python prints it.
    Tests::read(&parsed(value.into_owned()), row).map_err(|source| ReadTestsError::Format {
        name: (*name).to_owned(),
        source,
    })
}

/// Returns the line that tells the model which function the tests in the field `name` call, unless
/// the prompt says so already.
pub fn signature_line(row: &Row, name: &str, prompt: &str) -> Option<String> {
    let tests = read_tests(row, Some(name)).ok()?;
    let signature = missing_signature(prompt, &tests, reference_solution(row).as_deref())?;
    Some(format!("\nUse this signature: `{signature}`"))
}
