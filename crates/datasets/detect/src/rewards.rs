//! Chooses the rewards of a config, and the files that they need.

use std::path::{Path, PathBuf};

use toml::Value;

use crate::{
    Destination, Located, TargetKind, columns::Columns, layouts::REASONING_GYM,
    notes::has_marked_results,
};

const DEFAULT_FUNCTION: &str = "compute_score";
const PLACEHOLDER: &str = include_str!("rewards/placeholder.py");
const REASONING_GYM_REWARD: &str = include_str!("rewards/reasoning_gym_reward.py");
/// The number of characters of a reference that a placeholder quotes.
const QUOTED_CHARACTERS: usize = 300;

/// A function in the user's reward file.
#[derive(Clone, Debug)]
pub struct RewardFunction {
    pub name: String,
    /// Whether it has TRL's signature instead of verl's.
    pub is_trl: bool,
    /// Whether it looks for the start of the model's turn in `solution_str`.
    pub expects_prompt: bool,
    /// The names under which it may read columns.
    pub reads: Vec<String>,
}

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
    /// Why these rewards were chosen, and what their functions get, where that isn't obvious.
    pub(crate) notes: Vec<String>,
    /// The lines that set `eval.reward`, or ask for it.
    eval_keys: String,
}

impl Rewards {
    pub(crate) fn from_toml(toml: String) -> Self {
        Self {
            toml,
            file: None,
            notes: Vec::new(),
            eval_keys: String::new(),
        }
    }

    /// Adds `eval.reward` to the config's other sections, which may already include `[eval]`.
    pub(crate) fn add_eval_keys(&self, sections: String) -> String {
        let (header, keys) = ("[eval]\n", &self.eval_keys);
        if keys.is_empty() {
            sections
        } else if sections.contains(header) {
            sections.replacen(header, &format!("{header}{keys}"), 1)
        } else {
            format!("{sections}{header}{keys}\n")
        }
    }

    /// The task `answer` has no exact match of its own, so this names that of `text`.
    pub(crate) fn exact_match() -> Self {
        let toml = "[[reward]]\n# 1 if the text equals the reference answer, else 0. The kind \"accuracy\" would also accept \
                    a copy of the question.\nkind = \"metric\"\nmetric = \"exact_match\"\ntask = \"text\"\n";
        Self::from_toml(toml.to_owned())
    }

    /// Leaves the rewards only for measuring.
    pub(crate) fn remove_weights(&mut self) {
        let header = "[[reward]]\n";
        let unweighted =
            format!("{header}# With weight 0, this reward only measures.\nweight = 0\n");
        self.toml = self.toml.replace(header, &unweighted);
    }

    pub(crate) fn count(&self) -> usize {
        self.toml
            .lines()
            .filter(|line| *line == "[[reward]]")
            .count()
    }

    pub(crate) fn choose(found: &Located, kind: &TargetKind, to: &Destination<'_>) -> Self {
        let is_given = found.request.reward.is_some();
        if !is_given && !kind.is_for_checker() {
            return Self::from_toml(built_in(kind).to_owned());
        }
        let columns = &found.columns;
        if !is_given && *kind == TargetKind::Tests {
            return Self::from_toml(code(&columns.answer));
        }
        let config = to.config;
        let stem = config.file_stem().unwrap_or_default().to_string_lossy();
        let path = match &found.request.reward {
            Some(given) => PathBuf::from(given),
            None => config.with_file_name(format!("{stem}_reward.py")),
        };
        let own = match &found.request.reward {
            Some(file) => (to.reward_functions)(file),
            None => Vec::new(),
        };
        let mut notes = notes(found, &own);
        let mixed = columns.mixed_sources.as_ref();
        let is_unused = mixed.is_some_and(|sources| sources.others.is_empty());
        let written = if is_unused { &[] } else { &own[..] };
        let eval_keys = eval_keys(columns, written, &mut notes);
        let Some(sources) = &columns.mixed_sources else {
            return Self {
                toml: functions(found, &path, &own).join("\n"),
                file: Some(function_file(found, path)),
                notes,
                eval_keys,
            };
        };
        let mut tables = Vec::new();
        for (names, own_tables) in [
            (
                &sources.verifiable,
                vec![built_in(&TargetKind::Formula).to_owned()],
            ),
            (&sources.with_tests, vec![code(&columns.answer)]),
            (&sources.others, functions(found, &path, &own)),
        ] {
            if names.is_empty() {
                continue;
            }
            for table in own_tables {
                tables.push(format!(
                    "{table}filter = [{}]\n",
                    Value::from(sources.filter(names))
                ));
            }
        }
        Self {
            toml: tables.join("\n"),
            file: (!sources.others.is_empty()).then(|| function_file(found, path)),
            notes,
            eval_keys,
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

fn code(tests: &str) -> String {
    format!(
        "[[reward]]\n# 1 if the model's Python code passes all tests of its row, which run in a sandbox (docs/code.md).\n\
         kind = \"code\"\ntests_field = {}\n",
        Value::from(tests)
    )
}

fn trl_function(path: &Path, name: &str) -> String {
    format!(
        "[[reward]]\n# A reward function as in TRL. The rewards of all such tables are added; remove those that \
         shouldn't count.\nkind = \"python\"\nname = {name}\npath = {}\nfunction = {name}\nunscored = \"omit\"\n",
        Value::from(path.display().to_string()),
        name = Value::from(name)
    )
}

/// Returns a table for each function. Without any, the file has yet to get its `compute_score`.
fn functions(found: &Located, path: &Path, own: &[RewardFunction]) -> Vec<String> {
    let default = [RewardFunction {
        name: DEFAULT_FUNCTION.to_owned(),
        is_trl: false,
        expects_prompt: false,
        reads: Vec::new(),
    }];
    let mut tables = Vec::new();
    for function in if own.is_empty() { &default } else { own } {
        tables.push(if function.is_trl {
            trl_function(path, &function.name)
        } else {
            verl_function(found, path, function)
        });
    }
    tables
}

fn notes(found: &Located, own: &[RewardFunction]) -> Vec<String> {
    let mut notes = Vec::new();
    let answer = &found.columns.answer;
    if found.request.reward.is_some() && has_marked_results(&found.table, &found.columns) {
        notes.push(if own.iter().any(|function| function.is_trl) {
            format!(
                "the reward functions get the whole column {answer:?}, as in TRL, so they must extract the result after ####"
            )
        } else {
            format!(
                "ground_truth is only the result after #### (ground_truth_after); extra_info has the whole column {answer:?}"
            )
        });
    }
    for function in own.iter().filter(|function| function.expects_prompt) {
        notes.push(format!(
            "{} looks for the start of the model's turn, so solution_str includes the prompt (with_prompt)",
            function.name
        ));
    }
    notes
}

/// Of several functions, only one that reads the reference answer can say whether a completion is correct.
fn eval_keys(columns: &Columns, own: &[RewardFunction], notes: &mut Vec<String>) -> String {
    if own.len() < 2 {
        return String::new();
    }
    for answer in [&columns.answer].into_iter().chain(&columns.solution) {
        let column = answer.split('.').next().unwrap_or(answer);
        let reads_answer =
            |function: &&RewardFunction| function.reads.iter().any(|name| name == column);
        let [only] = Vec::from_iter(own.iter().filter(reads_answer))[..] else {
            continue;
        };
        let name = &only.name;
        notes.push(format!(
            "accuracy is measured by {name}, the only function that reads the column {column:?} (eval.reward)"
        ));
        return format!(
            "# This reward says whether an answer is correct, because only it reads the reference answer.\nreward = {}\n",
            Value::from(name.as_str())
        );
    }

    notes.push(
        "no accuracy is measured until you set eval.reward to the function that says whether an answer is correct"
            .to_owned(),
    );
    let mut keys =
        "# To measure accuracy, uncomment the reward that says whether an answer is correct.\n"
            .to_owned();
    for function in own {
        keys += &format!("# reward = {}\n", Value::from(function.name.as_str()));
    }
    keys
}

fn verl_function(found: &Located, path: &Path, function: &RewardFunction) -> String {
    let name = &function.name;
    let mut toml = format!(
        "[[reward]]\n# The function {name}(data_source, solution_str, ground_truth, extra_info) of this file, as in verl.\n\
         kind = \"python\"\nname = \"score\"\npath = {}\n",
        Value::from(path.display().to_string())
    );
    if name != DEFAULT_FUNCTION {
        toml += &format!("function = {}\n", Value::from(name.as_str()));
    }
    if has_marked_results(&found.table, &found.columns) {
        toml += "# ground_truth is only the result after this marker. Remove the key for the whole answer.\nground_truth_after = \"####\"\n";
    }
    if function.expects_prompt {
        toml += "# The file looks for the start of the model's turn, so solution_str includes the prompt.\nwith_prompt = true\n";
    }
    toml
}

/// Returns the file that is written if the user has no reward function yet.
fn function_file(found: &Located, path: PathBuf) -> RewardFile {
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
    let mut needed = match (&first, &columns.mixed_sources) {
        (_, Some(sources)) => format!("scores the rows of {}", sources.others.join(", ")),
        (Some(_), _) => format!("checks a completion with {answer:?}"),
        (None, _) => "scores a completion".to_owned(),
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
