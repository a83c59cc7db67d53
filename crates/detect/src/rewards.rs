//! Chooses the rewards of a config, and the files that they need.

use std::path::{Path, PathBuf};

use serde_json::Value as Json;
use toml::Value;

use crate::{Located, TargetKind, layouts::REASONING_GYM, prompts::mentions_reply};

/// A reward program that scores generated code with the unit tests in its row.
const UNIT_TESTS: &str = include_str!("../../../examples/rewards/unit_tests.py");
/// The fields in which that program looks for assertions.
const UNIT_TEST_FIELDS: [&str; 3] = ["tests", "test_list", "test"];
const PLACEHOLDER: &str = include_str!("rewards/placeholder.py");
const REASONING_GYM_REWARD: &str = include_str!("rewards/reasoning_gym_reward.py");
/// The number of characters of a reference that a placeholder quotes.
const QUOTED_CHARACTERS: usize = 300;

/// A file that is written next to the config, unless it exists.
pub struct RewardFile {
    pub path: PathBuf,
    pub text: String,
    /// What the user has to do with the file before the run can start.
    pub to_do: Option<String>,
}

/// The `[[reward]]` tables of a config.
pub(crate) struct Rewards {
    pub(crate) toml: String,
    pub(crate) file: Option<RewardFile>,
}

impl Rewards {
    /// `config` is the path of the future config.
    pub(crate) fn choose(found: &Located, kind: &TargetKind, config: &Path) -> Self {
        if !kind.is_for_checker() {
            return Self {
                toml: built_in(kind).to_owned(),
                file: None,
            };
        }
        if has_unit_tests(found, kind) {
            return Self::unit_tests(config.with_file_name("unit_tests.py"));
        }
        let stem = config.file_stem().unwrap_or_default().to_string_lossy();
        let path = match &found.request.reward {
            Some(given) => PathBuf::from(given),
            None => config.with_file_name(format!("{stem}_reward.py")),
        };
        let mut toml = function(&path);
        if let Some(sources) = &found.columns.mixed_sources {
            let [verifiable, others] = sources.filters().map(Value::from);
            toml = format!(
                "{}filter = {verifiable}\n\n{toml}filter = {others}\n",
                built_in(&TargetKind::Formula)
            );
        }
        Self {
            toml,
            file: Some(function_file(found, kind, path)),
        }
    }

    fn unit_tests(path: PathBuf) -> Self {
        Self {
            toml: format!(
                "[[reward]]\n# The fraction of the row's unit tests that the code passes.\n\
                 kind = \"external\"\nname = \"tests\"\ncommand = [\"python3\", {}]\ntimeout_s = 30.0\n",
                Value::from(path.display().to_string())
            ),
            file: Some(RewardFile {
                path,
                text: UNIT_TESTS.to_owned(),
                to_do: None,
            }),
        }
    }
}

fn built_in(kind: &TargetKind) -> &'static str {
    if kind.task().has_own_metrics() {
        "[[reward]]\n# The task's main metric, from 0 to 1. It chooses the best adapter, and is the reward of any RL steps.\n\
         kind = \"metric\"\n"
    } else if *kind == TargetKind::Calls {
        "[[reward]]\n# 1 if all tool calls and their arguments are correct, with partial credit if only some are.\n\
         kind = \"tool_call\"\n"
    } else {
        "[[reward]]\n# 1 if the answer matches the reference answer, else 0. See docs/rewards.md for other kinds and \
         custom rewards.\nkind = \"accuracy\"\n"
    }
}

fn has_unit_tests(found: &Located, kind: &TargetKind) -> bool {
    let tests = &found.columns.answer;
    let is_assertion = |value: &Json| {
        let code = value.get(0).unwrap_or(value).as_str();
        code.is_some_and(|code| code.contains("assert"))
    };
    *kind == TargetKind::Tests
        && UNIT_TEST_FIELDS.contains(&tests.as_str())
        && found
            .table
            .rows
            .iter()
            .filter_map(|row| row.get(tests))
            .any(is_assertion)
}

fn function(path: &Path) -> String {
    let mut toml = format!(
        "[[reward]]\n# The function compute_score(data_source, solution_str, ground_truth, extra_info) of this file, as in verl.\n\
         kind = \"python\"\nname = \"score\"\npath = {}\n",
        Value::from(path.display().to_string())
    );
    if std::fs::read_to_string(path).is_ok_and(|code| mentions_reply(&code)) {
        toml += "# The file looks for the start of the model's turn, so solution_str includes the prompt.\nwith_prompt = true\n";
    }
    toml
}

/// Returns the file that is written if the user has no reward function yet.
fn function_file(found: &Located, kind: &TargetKind, path: PathBuf) -> RewardFile {
    let columns = &found.columns;
    if columns.layout == Some(REASONING_GYM) {
        return RewardFile {
            path,
            text: REASONING_GYM_REWARD.to_owned(),
            to_do: None,
        };
    }
    let answer = &columns.answer;
    let first = found.table.values(answer).into_iter().next();
    let mut needed = match (kind, &first, &columns.mixed_sources) {
        (_, _, Some(sources)) => {
            let names: Vec<&str> = sources
                .others
                .iter()
                .map(|(name, _)| name.as_str())
                .collect();
            format!("scores the rows of {}", names.join(", "))
        }
        (TargetKind::Tests, ..) => format!("runs the model's code on the tests in {answer:?}"),
        (_, Some(_), _) => format!("checks a completion with {answer:?}"),
        (_, None, _) => "scores a completion".to_owned(),
    };
    let mut comment =
        format!("# To do: write a function that {needed}.").replace(char::is_control, " ");
    if let (Some(first), None) = (first, &columns.mixed_sources) {
        let start: String = first.to_string().chars().take(QUOTED_CHARACTERS).collect();
        comment += &format!("\n    # The first row has: {start}");
    }
    needed = format!(
        "it needs a reward that {needed}. Write compute_score in {}, or name your own file with --reward",
        path.display()
    );
    RewardFile {
        text: PLACEHOLDER.replace("# To do.", &comment),
        to_do: Some(needed),
        path,
    }
}
