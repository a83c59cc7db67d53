//! Tests the math verifier against expected results, and for agreement with math-verify.
//!
//! Each line of `tests/cases/*.jsonl` has a reference answer, a completion, and the expected scores
//! with math-verify's default configuration and with the Tina paper's.
//!
//! `.ci/nightly verifier` generates more cases and scores them with math-verify: `math_verify_cases.jsonl` has calls with
//! various options, and `generated_cases.jsonl` whole completions. To check such files and list what differs:
//!
//! `TINA_VERDICTS=FOLDER cargo test -p tina-verifier --lib agreement_tests:: -- --include-ignored --nocapture`

use std::{fs, path::Path};

use super::{
    Difference, MathConfig, Verification, VerifyOutcome,
    equal::{Comparison, equal},
    extract::{Extraction, LatexExtraction},
    fuel::Fuel,
    parse::{Repairs, Syntax, parse},
};
use serde_json::Value;

#[test]
fn checked_in_cases_get_the_expected_results() {
    let folder = crate::test_file("cases");
    let default = MathConfig::math_verify();
    let tina = MathConfig::tina();
    let mut tally = Tally::default();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        for (line, case) in lines(&path) {
            for (name, verifier) in [("default", &default), ("tina", &tina)] {
                let verification = verifier.verify(text(&case, "gold"), text(&case, "completion"));
                let correct = verification.outcome.is_correct() == case[name].as_bool();
                tally.count(correct, || {
                    let path = path.file_name().unwrap().display();
                    let description = description(&case, &verification, "completion");
                    format!("{path}:{line} {name}: wanted {}, {description}", case[name])
                });
            }
        }
    }
    let share = tally.report("own cases");
    assert!(share == 1.0, "see above");
}

#[test]
#[ignore = "needs calls of math-verify in TINA_VERDICTS, which `.ci/nightly verifier` generates"]
fn recorded_calls_agree_with_math_verify() {
    let folder = std::env::var("TINA_VERDICTS").expect("TINA_VERDICTS names a folder");
    let suite = math_verify_suite(&Path::new(&folder).join("math_verify_cases.jsonl"));
    assert!(suite >= 0.99, "math_verify_cases: {suite}");
}

#[test]
#[ignore = "needs scores of math-verify in TINA_VERDICTS, which `.ci/nightly verifier` generates"]
fn generated_cases_agree_with_math_verify() {
    let folder = std::env::var("TINA_VERDICTS").expect("TINA_VERDICTS names a folder");
    let [default, tina] = generated(&Path::new(&folder).join("generated_cases.jsonl"));
    assert!(default >= 0.98, "generated_cases, default: {default}");
    assert!(tina >= 0.98, "generated_cases, tina: {tina}");
}

/// Runs the cases of math-verify's test suite, and returns the fraction that agree.
fn math_verify_suite(path: &Path) -> f64 {
    let mut tally = Tally::default();
    // No reward uses math-verify's extraction of multiple-choice letters, so those cases are
    // skipped.
    let letters = |case: &Value| !case["config"]["strings"].is_null();
    let cases = lines(path).into_iter();
    for (_, case) in cases.filter(|(_, case)| !letters(case)) {
        let id = text(&case, "id");
        let config = suite_config(&case["config"]);
        match text(&case, "kind") {
            "verify" => {
                let verification = config.verify(text(&case, "gold"), text(&case, "pred"));
                let wanted = case["expected"].as_bool().unwrap();
                let correct = verification.outcome.is_correct().unwrap_or(false) == wanted;
                tally.count(correct, || {
                    format!(
                        "{id}: wanted {wanted}, {}",
                        description(&case, &verification, "pred")
                    )
                });
            }
            "parse" => {
                let wanted: Vec<&str> = case["expected_output"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|value| value.as_str().unwrap())
                    .collect();
                // An extraction is correct if it equals the expected output, parsed as a plain-text
                // reference answer.
                let reference = Extraction {
                    latex: None,
                    typed: true,
                    ..config.answer
                };
                let verification = MathConfig {
                    reference,
                    ..config
                }
                .verify(wanted.last().unwrap_or(&"0"), text(&case, "pred"));
                let unread = matches!(
                    verification.outcome,
                    VerifyOutcome::Different(Difference::NoAnswer | Difference::Unparsable(_))
                );
                let correct = if wanted.is_empty() {
                    unread
                } else if text(&case, "nodeid").contains("gamma") {
                    // Plain text has no gamma function, so only check that the answer parses.
                    !unread
                } else {
                    verification.outcome == VerifyOutcome::Equal
                };
                tally.count(correct, || {
                    format!(
                        "{id}: wanted {wanted:?}, {}",
                        description(&case, &verification, "pred")
                    )
                });
            }
            _ => {
                let mut fuel = Fuel::new(30_000);
                let [reference, answer] = ["gold", "pred"].map(|key| {
                    parse(text(&case, key), Syntax::Plain, NO_REPAIRS, &mut fuel).unwrap()
                });
                let correct = equal(&reference, &answer, config.comparison, &mut fuel).unwrap()
                    == case["expected"].as_bool().unwrap();
                tally.count(correct, || format!("{id}: {case}"));
            }
        }
    }
    tally.report("math_verify_cases")
}

/// Runs the generated test cases, and returns the fraction that get the expected score: first with
/// math-verify's default configuration, then with the Tina paper's. Only cases whose label is
/// marked "certain" count.
fn generated(path: &Path) -> [f64; 2] {
    [
        ("verdict", MathConfig::math_verify()),
        ("verdict_tina_reward", MathConfig::tina()),
    ]
    .map(|(key, config)| {
        let mut certain = Tally::default();
        let mut debatable = Tally::default();
        for (_, case) in lines(path) {
            let verification = config.verify(text(&case, "gold_input"), text(&case, "pred"));
            let wanted = case[key].as_bool().unwrap();
            let correct = verification.outcome.is_correct().unwrap_or(false) == wanted;
            let tally = match text(&case, "label_confidence") {
                "certain" => &mut certain,
                _ => &mut debatable,
            };
            tally.count(correct, || {
                let (id, category) = (text(&case, "id"), text(&case, "category"));
                let description = description(&case, &verification, "pred");
                format!("{id} ({category}): wanted {wanted}, {description}")
            });
        }
        debatable.report(&format!("generated_cases, {key}, debatable"));
        certain.report(&format!("generated_cases, {key}, certain"))
    })
}

#[derive(Default)]
struct Tally {
    correct: usize,
    wrong: Vec<String>,
}

impl Tally {
    fn count(&mut self, correct: bool, case: impl FnOnce() -> String) {
        if correct {
            self.correct += 1;
        } else {
            self.wrong.push(case());
        }
    }

    /// Prints the fraction of cases that got the expected result, and the failing cases. Returns
    /// that fraction.
    fn report(&self, name: &str) -> f64 {
        let all = self.correct + self.wrong.len();
        let share = self.correct as f64 / all.max(1) as f64;
        println!("{name}: {} of {all}, {:.2} %", self.correct, 100.0 * share);
        for wrong in &self.wrong {
            println!("  {wrong}");
        }
        share
    }
}

const NO_REPAIRS: Repairs = Repairs {
    units: false,
    malformed_operators: false,
    nits: false,
    equations: false,
};

/// Converts a recorded configuration. Missing settings take math-verify's defaults.
fn suite_config(config: &Value) -> MathConfig {
    let mut latex = LatexExtraction {
        boxed_priority: match config["boxed_match_priority"].as_i64() {
            Some(priority) => i32::try_from(priority).ok().filter(|&number| number >= 0),
            None => Some(50),
        },
        ..LatexExtraction::REFERENCE
    };
    if let Some(normalization) = config["normalization"].as_object() {
        let flag = |key: &str| normalization[key].as_bool().unwrap();
        latex.repairs = Repairs {
            units: flag("units"),
            malformed_operators: flag("malformed_operators"),
            nits: flag("nits"),
            equations: flag("equations"),
        };
    }
    let kinds = config["extraction"].as_array();
    let has = |kind: &str| kinds.is_none_or(|kinds| kinds.iter().any(|own| own == kind));
    let reading = Extraction {
        latex: has("latex").then_some(latex),
        typed: has("expr"),
        first_only: config["extraction_mode"] == "first_match",
    };
    let defaults = MathConfig::math_verify();
    let float_rounding = config["float_rounding"].as_u64();
    MathConfig {
        reference: reading,
        answer: reading,
        comparison: Comparison {
            float_rounding: float_rounding.map_or(defaults.comparison.float_rounding, |digits| {
                u32::try_from(digits).unwrap()
            }),
            set_relation: config["allow_set_relation_comp"] == true,
        },
        ..defaults
    }
}

fn description(case: &Value, verification: &Verification, completion: &str) -> String {
    format!(
        "got {:?}\n    reference {}\n    completion {}: {:?}",
        verification.outcome, case["gold"], case[completion], verification.answer
    )
}

/// Reads a JSON Lines file, and returns each value with its line number.
fn lines(path: &Path) -> Vec<(usize, Value)> {
    fs::read_to_string(path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()))
        .lines()
        .enumerate()
        .map(|(line, text)| (line + 1, serde_json::from_str(text).unwrap()))
        .collect()
}

fn text<'v>(case: &'v Value, key: &str) -> &'v str {
    case[key].as_str().unwrap_or_default()
}
