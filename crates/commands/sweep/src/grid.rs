//! Expands the keys that a sweep varies into its settings and members.

use std::{path::PathBuf, str::FromStr};

use itertools::Itertools as _;
use tina_base::digest::{hex, sha256};

const SEED: &str = "run.seed";
/// The sweep sets these keys itself.
const RESERVED: [&str; 4] = ["run.name", "run.dir", "data.held_out_seed", "sweep.vary"];
/// More runs than this are most likely a mistake, and take long to validate.
const MAX_MEMBERS: usize = 1000;
/// A longer value is shortened in a member's name.
const MAX_NAME_PART: usize = 24;

/// Why a text is not an [`Axis`].
#[derive(Debug, thiserror::Error)]
pub enum AxisError {
    #[error("`{0}`: expected KEY=VALUE,VALUE, such as learner.lr=3e-5,1e-4")]
    Syntax(String),
    #[error("{0} can't be varied, because the sweep sets it")]
    Reserved(String),
    #[error("`{0}` has an empty value; put no space after a comma, and write empty text as \"\"")]
    EmptyValue(String),
    #[error("`{text}` has the value {value} twice")]
    RepeatedValue { text: String, value: String },
}

/// Why axes can't be expanded into members.
#[derive(Debug, thiserror::Error)]
pub enum GridError {
    #[error("{0} is varied twice; list all of its values in one place")]
    RepeatedKey(String),
    #[error("a sweep can have at most {MAX_MEMBERS} runs; vary fewer values at once")]
    TooManyMembers,
    #[error(
        "two runs would be named {0}; list each value once, and give configs different file names"
    )]
    SameName(String),
}

/// A key and its values, as `--set` would take them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Axis {
    pub key: String,
    values: Vec<String>,
}

impl Axis {
    pub(crate) fn varies(&self, key: &str) -> bool {
        self.key == key
    }
}

impl FromStr for Axis {
    type Err = AxisError;

    fn from_str(text: &str) -> Result<Self, AxisError> {
        let Some((key, values)) = text.split_once('=') else {
            return Err(AxisError::Syntax(text.to_owned()));
        };
        let (key, values) = (key.trim(), split_values(values));
        if RESERVED.contains(&key) {
            return Err(AxisError::Reserved(key.to_owned()));
        }
        if values.contains(&"") {
            return Err(AxisError::EmptyValue(text.to_owned()));
        }
        if let Some(twice) = values.iter().duplicates().next() {
            return Err(AxisError::RepeatedValue {
                text: text.to_owned(),
                value: (*twice).to_owned(),
            });
        }
        Ok(Self {
            key: key.to_owned(),
            values: values.into_iter().map(str::to_owned).collect(),
        })
    }
}

/// Splits at the commas that are outside TOML's strings, lists and tables.
fn split_values(text: &str) -> Vec<&str> {
    let mut values = Vec::new();
    let (mut start, mut depth) = (0, 0_usize);
    let mut quote = None;
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match (quote, character) {
            (Some('"'), '\\') => {
                characters.next();
            }
            (Some(open), _) if character == open => quote = None,
            (Some(_), _) => {}
            // An apostrophe within unquoted text opens no string.
            (None, '"' | '\'') if depth > 0 || text[start..at].trim().is_empty() => {
                quote = Some(character);
            }
            (None, '[' | '{') => depth += 1,
            (None, ']' | '}') => depth = depth.saturating_sub(1),
            (None, ',') if depth == 0 => {
                values.push(text[start..at].trim());
                start = at + 1;
            }
            (None, _) => {}
        }
    }
    values.push(text[start..].trim());
    values
}

/// A combination of values, apart from the seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub config: PathBuf,
    /// The config's name if there are several, and the varied values.
    pub label: String,
    pub values: Vec<(String, String)>,
    pub members: Vec<Member>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The run's name. It doesn't depend on the order of the keys, or on other values of a key, so a
    /// sweep with more values finds its earlier members.
    pub name: String,
    /// The overrides for the varied keys, with the seed.
    pub sets: Vec<String>,
}

/// Returns every combination of a config and the axes' values, in the order in which they were given.
pub fn expand(configs: &[PathBuf], axes: &[Axis]) -> Result<Vec<Setting>, GridError> {
    if let Some(key) = axes.iter().map(|axis| axis.key.clone()).duplicates().next() {
        return Err(GridError::RepeatedKey(key));
    }
    let sizes = axes.iter().map(|axis| axis.values.len());
    if sizes.fold(configs.len(), usize::saturating_mul) > MAX_MEMBERS {
        return Err(GridError::TooManyMembers);
    }

    let (seeds, others): (Vec<&Axis>, Vec<&Axis>) = axes.iter().partition(|axis| axis.key == SEED);
    let mut settings = Vec::new();
    for config in configs {
        let stem = config.file_stem().unwrap_or_default().to_string_lossy();
        let stem = (configs.len() > 1).then_some(&*stem);
        for values in combinations(&others) {
            let members = combinations(&seeds).into_iter();
            let members = members.map(|seed| member(stem, &values, &seed));
            let parts = stem.map(str::to_owned).into_iter().chain(as_sets(&values));
            let label = parts.format(" ").to_string();
            settings.push(Setting {
                config: config.clone(),
                label: if label.is_empty() {
                    "as in the config".to_owned()
                } else {
                    label
                },
                members: members.collect(),
                values,
            });
        }
    }

    let members = settings.iter().flat_map(|setting| &setting.members);
    // Some file systems ignore case.
    if let Some(name) = members
        .map(|member| member.name.to_lowercase())
        .duplicates()
        .next()
    {
        return Err(GridError::SameName(name));
    }
    Ok(settings)
}

fn combinations(axes: &[&Axis]) -> Vec<Vec<(String, String)>> {
    let pairs = |axis: &&Axis| {
        let values = axis.values.iter();
        values
            .map(|value| (axis.key.clone(), value.clone()))
            .collect_vec()
    };
    axes.iter().map(pairs).multi_cartesian_product().collect()
}

fn as_sets(values: &[(String, String)]) -> impl Iterator<Item = String> {
    values.iter().map(|(key, value)| format!("{key}={value}"))
}

fn member(stem: Option<&str>, values: &[(String, String)], seed: &[(String, String)]) -> Member {
    let pairs = values.iter().sorted().chain(seed);
    let parts = pairs.map(|(key, value)| format!("{key}={}", name_part(&usual_spelling(value))));
    Member {
        name: stem.map(name_part).into_iter().chain(parts).join("+"),
        sets: as_sets(values).chain(as_sets(seed)).collect(),
    }
}

/// Writes a number in one way, so that `1e-2` finds the run of `0.01`.
fn usual_spelling(value: &str) -> String {
    match value.parse::<f64>() {
        Ok(_) if !value.contains(['.', 'e', 'E']) => value.to_owned(),
        Ok(number) if number != 0.0 && number.abs() < 0.01 => format!("{number:e}"),
        Ok(number) => number.to_string(),
        Err(_) => value.to_owned(),
    }
}

/// Makes a value fit into a folder's name. If that loses characters, a hash keeps values apart.
fn name_part(value: &str) -> String {
    let is_plain =
        |character: &char| character.is_ascii_alphanumeric() || "-_.".contains(*character);
    let plain: String = value.chars().filter(is_plain).collect();
    let plain = plain[plain.len().saturating_sub(MAX_NAME_PART)..].trim_start_matches('.');
    if plain == value {
        return value.to_owned();
    }
    format!("{plain}-{}", hex(&sha256(value.as_bytes())[..3]))
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;

    fn names(configs: &[&str], axes: &[&str]) -> Result<Vec<Vec<String>>, Box<dyn Error>> {
        let axes: Vec<Axis> = axes.iter().map(|axis| axis.parse()).try_collect()?;
        let settings = expand(&configs.iter().map(PathBuf::from).collect_vec(), &axes)?;
        let names = |setting: Setting| setting.members.into_iter().map(|one| one.name).collect();
        Ok(settings.into_iter().map(names).collect())
    }

    #[test]
    fn any_list_of_values_is_split_where_it_was_joined() {
        let values = [
            "1e-4",
            "it's",
            r#""a, \" b""#,
            "'c,\\'",
            "[\"q]\", 'v']",
            "{a = [1, 2], b = 3}",
            "Q: {question}",
        ];
        for list in values.into_iter().permutations(3) {
            assert_eq!(split_values(&list.join(",")), list);
            assert_eq!(split_values(&list.join(" , ")), list);
        }
    }

    #[test]
    fn seeds_are_the_members_of_a_setting_and_names_ignore_the_order_of_keys() {
        let expected = [
            ["a.x=1+b.y=3+run.seed=7", "a.x=1+b.y=3+run.seed=8"],
            ["a.x=2+b.y=3+run.seed=7", "a.x=2+b.y=3+run.seed=8"],
        ];
        for axes in ["run.seed=7,8", "b.y=3", "a.x=1,2"]
            .into_iter()
            .permutations(3)
        {
            assert_eq!(names(&["c.toml"], &axes).unwrap(), expected);
        }
        assert_eq!(names(&["p/c.toml", "d.toml"], &[]).unwrap(), [["c"], ["d"]]);
    }

    #[test]
    fn values_that_differ_only_in_punctuation_get_different_folders() {
        let found = names(&["c.toml"], &["k=../a/b,..a/b,'日本'"])
            .unwrap()
            .concat();
        assert!(found.iter().all_unique() && found.iter().all(|name| !name.contains('/')));
    }

    #[test]
    fn mistakes_are_named() {
        for (axes, words) in [
            (&["learner.lr"][..], "KEY=VALUE"),
            (&["a=1,,2"], "empty value"),
            (&["a=1,1"], "twice"),
            (&["a=1e-3,0.001"], "two runs would be named a=1e-3"),
            (&["a=1", "a=2"], "varied twice"),
            (&["run.name=a,b"], "the sweep sets it"),
        ] {
            let error = names(&["c.toml"], axes).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
        assert!(
            names(&["a/c.toml", "b/c.toml"], &[])
                .unwrap_err()
                .to_string()
                .contains("file names")
        );
    }
}
