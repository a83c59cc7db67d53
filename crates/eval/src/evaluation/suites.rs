//! Finds and reads evaluation suites, which are local files or datasets on the Hugging Face Hub.

use std::path::{Path, PathBuf};

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tina_base::digest::sha256;
use tina_config::RunConfig;
use tina_data::{
    DataError, Example, Fields, PromptTemplate, RowFormat, Source, SourceFile, first_rows,
    input_text, read_example, rewards_need_rows,
    rows::{Row, field, text},
};
use tina_reward::task::TaskName;

use crate::EvalError;

/// The name of the suite that consists of the run's held-out examples.
pub const HELD_OUT: &str = "held-out";

/// The built-in benchmark suites, each as its name, its dataset on the Hugging Face Hub, and its
/// split. The list has GSM8K's test split and the datasets that the Tina paper evaluates on
/// (`scripts/eval/run_eval_custom_tasks.py` of shangshang-wang/Tina).
const SUITES: [(&str, &str, &str); 7] = [
    ("aime24", "HuggingFaceH4/aime_2024", "default/train"),
    ("aime25", "yentinglin/aime_2025", "default/train"),
    ("amc23", "knoveleng/AMC-23", "default/train"),
    ("math500", "HuggingFaceH4/MATH-500", "default/test"),
    ("minerva", "knoveleng/Minerva-Math", "default/train"),
    ("gpqa", "Idavidrein/gpqa", "gpqa_diamond/train"),
    ("gsm8k", "openai/gsm8k", "main/test"),
];

/// Returns the source of the Parquet file that the Hub generates for a dataset split.
fn on_hub(dataset: &str, split: &str) -> String {
    format!("hf:{dataset}@refs/convert/parquet:{split}/0000.parquet")
}

/// Candidate field names for the question, the reference answer and the id. The fields named in the
/// config are tried first, except in the suites of [`SUITES`].
const QUESTIONS: [&str; 3] = ["problem", "question", "Question"];
const ANSWERS: [&str; 4] = ["answer", "expected_answer", "solution", "Correct Answer"];
const IDS: [&str; 3] = ["id", "unique_id", "Record ID"];
/// The fields with the distractors of a multiple-choice row whose answer is in `Correct Answer`
/// (GPQA).
const WRONG_CHOICES: [&str; 3] = [
    "Incorrect Answer 1",
    "Incorrect Answer 2",
    "Incorrect Answer 3",
];

/// The prompt that the Tina paper evaluates with, from OpenAI's simple-evals (MIT licence).
const MATH_PROMPT: &str = "Solve the following math problem efficiently and clearly.  The last \
    line of your response should be of the following format: 'Therefore, the final answer is: \
    $\\boxed{ANSWER}$. I hope it is correct' (without quotes) where ANSWER is just the final number \
    or expression that solves the problem. Think step by step before answering.\n\n";
const CHOICE_PROMPT: &str = "Answer the following multiple choice question. The last line of your \
    response should be of the following format: 'Answer: $LETTER' (without quotes) where LETTER is \
    one of ABCD. Think step by step before answering.\n\n";

/// Why a suite can't be found or read.
#[derive(Debug, thiserror::Error)]
pub enum SuiteError {
    #[error(
        "the suite was not found locally. Use --download to fetch {dataset}, or --suite-dir DIR for a \
         directory with {name}.jsonl or {name}.parquet"
    )]
    NotDownloaded { name: String, dataset: String },
    #[error(
        "there is no such file; suites are {}, {HELD_OUT} (the run's own), or a .jsonl or .parquet file",
        SUITES.map(|(name, ..)| name).join(", ")
    )]
    Unknown,
    #[error("the suite is listed twice; remove the duplicate")]
    ListedTwice,
    #[error("the suite has no examples; for the held-out suite, check data.held_out")]
    NoExamples,
    #[error("the dataset {dataset} has no examples")]
    EmptyDataset { dataset: String },
    /// `data.prompt_template` can't be parsed.
    #[error("{reason}")]
    Template { reason: String },
    #[error("{file}:{line}: {source}")]
    Row {
        file: String,
        line: usize,
        source: RowError,
    },
}

impl SuiteError {
    pub(super) fn in_suite(self, name: &str) -> EvalError {
        EvalError::Suite {
            name: name.to_owned(),
            source: Box::new(self),
        }
    }
}

/// Why a row of a suite isn't an example.
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    #[error(
        "no field for the {what}: the row has {}; expected the field named by data.{what}_field, or one of {}",
        .present.join(", "),
        .usual.join(", ")
    )]
    MissingField {
        what: &'static str,
        present: Vec<String>,
        usual: &'static [&'static str],
    },
    /// The dataset reader has rejected the row.
    #[error("{reason}")]
    Invalid { reason: String },
}

impl RowError {
    fn invalid(reason: String) -> Self {
        Self::Invalid { reason }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PromptStyle {
    /// Uses the user prompt of the paper's evaluation, without a system message.
    #[default]
    Paper,
    /// Uses the run's `data.prompt_template` and `data.system_prompt`.
    Config,
}

impl PromptStyle {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Paper => "paper",
            Self::Config => "config",
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Suite {
    pub(super) name: String,
    /// The file or Hub dataset to read the examples from, or `None` for the run's held-out set.
    pub(super) source: Option<String>,
}

/// Finds a benchmark suite by name. The function looks for `NAME.jsonl` or `NAME.parquet` in
/// `folder`, then for an entry of [`SUITES`], and finally treats the name as a file path. The Hub
/// is used only if `download` is set.
pub(super) fn find(
    wanted: &str,
    folder: Option<&Path>,
    download: bool,
) -> Result<Suite, EvalError> {
    let suite = |name: &str, source: String| Suite {
        name: name.to_owned(),
        source: Some(source),
    };
    let shown = |path: PathBuf| path.display().to_string();

    if wanted == HELD_OUT {
        return Ok(Suite {
            name: wanted.to_owned(),
            source: None,
        });
    }

    let in_folder = folder.into_iter().flat_map(|folder| {
        ["jsonl", "parquet"].map(|extension| folder.join(format!("{wanted}.{extension}")))
    });
    if let Some(path) = in_folder.into_iter().find(|path| path.is_file()) {
        return Ok(suite(wanted, shown(path)));
    }

    let known = SUITES.iter().find(|(name, ..)| *name == wanted);
    let source = known.map(|(_, dataset, split)| on_hub(dataset, split));
    match source {
        Some(source) if download => Ok(suite(wanted, source)),
        Some(dataset) => Err(SuiteError::NotDownloaded {
            name: wanted.to_owned(),
            dataset,
        }
        .in_suite(wanted)),
        None if Path::new(wanted).is_file() => {
            let stem = Path::new(wanted).file_stem().unwrap_or_default();
            Ok(suite(&stem.to_string_lossy(), wanted.to_owned()))
        }
        None => Err(SuiteError::Unknown.in_suite(wanted)),
    }
}

pub(super) fn read(
    suite: &Suite,
    source: &str,
    config: &RunConfig,
    style: PromptStyle,
    limit: usize,
) -> Result<Vec<Example>, EvalError> {
    // A named benchmark has fixed fields. With the config's, AIME would be scored against its
    // worked solutions whenever the training set's answers are in `solution`.
    let mut config = config.clone();
    if SUITES.iter().any(|(name, ..)| *name == suite.name) {
        config.data.question_field = QUESTIONS[0].to_owned();
        config.data.question_fields.clear();
        config.data.answer_field = ANSWERS[0].to_owned();
    }
    let config = &config;

    // Such inputs and targets can't be told from a benchmark's fields, so the file must be like the run's.
    let data = &config.data;
    let is_own_format =
        |task: TaskName| task.has_own_metrics() || data.question_field == data.answer_field;
    let needs_own_format = !data.question_fields.is_empty() || data.task.is_some_and(is_own_format);
    if style == PromptStyle::Config && needs_own_format {
        let mut examples = tina_data::read_for_evaluation(config, source)?;
        examples.truncate(limit);
        return Ok(examples);
    }

    let template = match style {
        PromptStyle::Paper => PromptTemplate::field("question"),
        PromptStyle::Config => PromptTemplate::parse(&config.data.prompt_template)
            .map_err(|reason| SuiteError::Template { reason }.in_suite(&suite.name))?,
    };

    let files = source.parse::<Source>()?.files()?;
    let reader = SuiteReader::new(&files, config, style, template)?;
    let mut examples = Vec::new();
    for file in files {
        for row in file.rows(&[])?.take(limit - examples.len()) {
            let (line, row) = row?.parse();
            let example = row
                .map_err(RowError::invalid)
                .and_then(|row| reader.example(row, line));
            examples.push(example.map_err(|source| {
                let file = file.to_string();
                SuiteError::Row { file, line, source }.in_suite(&suite.name)
            })?);
        }
    }

    if examples.is_empty() {
        let dataset = source.to_owned();
        return Err(SuiteError::EmptyDataset { dataset }.in_suite(&suite.name));
    }
    Ok(examples)
}

/// Reads a suite like a training dataset, inferring the row format from the first rows.
struct SuiteReader<'a> {
    config: &'a RunConfig,
    style: PromptStyle,
    format: RowFormat,
    /// The row format as configured, before anything is inferred from the first rows.
    bare: RowFormat,
    sample: Vec<Row>,
    fields: Fields,
    /// Whether the run uses function calling and the rows contain tool calls. Such rows are
    /// prompted as in training.
    has_calls: bool,
}

impl<'a> SuiteReader<'a> {
    fn new(
        files: &[SourceFile],
        config: &'a RunConfig,
        style: PromptStyle,
        template: PromptTemplate,
    ) -> Result<Self, DataError> {
        let sample = first_rows(files)?;
        let fields = Fields::from_rows(&sample).with_labels(files);
        let of_calls = RowFormat::for_tool_calls(config, &sample, &fields)?;
        let has_calls = of_calls.is_some();

        let first = sample.first();
        let first = first.and_then(|row| field_names(row, config, &fields).ok());
        let [question, answer] = first.unwrap_or(["question", "answer"]);
        let mut bare = RowFormat::new(question, answer, template);
        bare.keep_row = rewards_need_rows(config);
        bare.signature_from.clone_from(&config.data.signature_from);
        bare.task = config.data.task.filter(|task| !task.has_own_metrics());

        // A test set with the run's columns must give the model the context that it was trained with.
        let is_present = |name: &String| sample.iter().any(|row| field(row, name).is_some());
        if style == PromptStyle::Config
            && question == config.data.question_field
            && config.data.context_fields.iter().flatten().all(is_present)
        {
            bare.context_fields.clone_from(&config.data.context_fields);
        }

        let format = of_calls.unwrap_or_else(|| bare.completed(&sample, &fields));
        Ok(Self {
            config,
            style,
            format,
            bare,
            sample,
            fields,
            has_calls,
        })
    }

    /// Returns the format of a row whose question and answer are in the given fields. Rows may
    /// differ in their field names if the file was concatenated from several suites.
    fn format_of(&self, question: &str, answer: &str) -> RowFormat {
        if self.bare.question_field == question && self.bare.answer_field == answer {
            return self.format.clone();
        }
        let mut own = self.bare.clone();
        (own.question_field, own.answer_field) = (question.to_owned(), answer.to_owned());
        own.completed(&self.sample, &self.fields)
    }

    fn example(&self, mut row: Row, line: usize) -> Result<Example, RowError> {
        if self.has_calls {
            return read_example(&row, None, line, &self.format).map_err(RowError::invalid);
        }

        let [question, answer] = field_names(&row, self.config, &self.fields)?;
        let mut format = self.format_of(question, answer);
        let mut has_choices = format.choice_answer.is_some();
        let wrong = WRONG_CHOICES.iter().filter_map(|name| value(&row, name));
        let wrong: Vec<String> = wrong.collect();
        if let Some((right, asked)) = value(&row, "Correct Answer").zip(value(&row, question))
            && !wrong.is_empty()
        {
            let (asked, letter) = lettered(&asked, &right, wrong, self.config.run.seed, line);
            row.insert(question.to_owned(), asked.into());
            row.insert(answer.to_owned(), letter.into());
            // The question now includes its choices, so they must not be added again.
            (has_choices, format.choice_answer) = (true, None);
        }

        let mut example = read_example(&row, None, line, &format).map_err(RowError::invalid)?;
        if let Some(id) = IDS.iter().find_map(|name| value(&row, name)) {
            example.id = id;
        }
        if self.style == PromptStyle::Paper {
            let header = if has_choices {
                CHOICE_PROMPT
            } else {
                MATH_PROMPT
            };
            example.prompt.insert_str(0, header);
        }
        Ok(example)
    }
}

fn value(row: &Row, name: &str) -> Option<String> {
    field(row, name).and_then(|value| text(&value))
}

/// Finds the question and answer fields of a row. It tries the config's field, then common names,
/// then the field inferred from the suite's rows.
fn field_names<'a>(
    row: &Row,
    config: &'a RunConfig,
    fields: &'a Fields,
) -> Result<[&'a str; 2], RowError> {
    let data = &config.data;
    // With a task, an input may also be a list of tokens or sentences.
    let input = input_text(row, &data.question_field).unwrap_or_default();
    let question = if data.task.is_some() && !input.trim().is_empty() {
        &data.question_field
    } else {
        find_field(
            row,
            "question",
            &data.question_field,
            &QUESTIONS,
            fields.question.as_deref(),
        )?
    };

    // A reward that gets the row can use a list or an object, such as tests.
    let is_structured =
        field(row, &data.answer_field).is_some_and(|value| value.is_array() || value.is_object());
    if is_structured && rewards_need_rows(config) {
        return Ok([question, &data.answer_field]);
    }

    let answer = find_field(
        row,
        "answer",
        &data.answer_field,
        &ANSWERS,
        fields.answer.as_deref(),
    )?;
    Ok([question, answer])
}

/// Returns the first of the `configured` and the `usual` fields that the row fills, or else the
/// `inferred` one. `what` says what the field is for.
fn find_field<'a>(
    row: &Row,
    what: &'static str,
    configured: &'a str,
    usual: &'static [&'static str],
    inferred: Option<&'a str>,
) -> Result<&'a str, RowError> {
    let mut all = std::iter::once(configured).chain(usual.iter().copied());
    let is_filled = |name: &&str| value(row, name).is_some_and(|text| !text.trim().is_empty());
    all.find(is_filled)
        .or(inferred)
        .ok_or_else(|| RowError::MissingField {
            what,
            present: row.keys().cloned().collect(),
            usual,
        })
}

/// Returns the question with lettered choices, and the letter of the correct one. The correct
/// choice's position is derived from the run's seed and the row number. The paper's evaluation uses
/// an unseeded `random.randint`, so its questions differ between runs.
fn lettered(
    question: &str,
    right: &str,
    mut choices: Vec<String>,
    seed: u64,
    row: usize,
) -> (String, String) {
    let numbers = [seed.to_le_bytes(), (row as u64).to_le_bytes()].concat();
    let hash = sha256(&[b"tina choices ", &*numbers].concat());
    let place = ChaCha8Rng::from_seed(hash).random_range(0..=choices.len());
    choices.insert(place, right.to_owned());
    let letter = |place: usize| char::from(b'A' + place as u8);
    let mut text = format!("{}\n", question.trim());
    for (place, choice) in choices.iter().enumerate() {
        text += &format!("\n{}) {}", letter(place), choice.trim());
    }
    (text, letter(place).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(more: &str) -> RunConfig {
        let text = format!(
            "[run]\nname = \"t\"\n[model]\nsource = \"m\"\n[data]\nsource = \"p.jsonl\"\n{more}\n\
             [[reward]]\nkind = \"numeric\"\n"
        );
        tina_run::open::parse_config(&text, "t.toml", Path::new("."), &[]).unwrap()
    }

    fn read_text(
        text: &str,
        config: &RunConfig,
        style: PromptStyle,
    ) -> Result<Vec<Example>, EvalError> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("own.jsonl"), text).unwrap();
        let suite = find("own", Some(folder.path()), false).unwrap();
        let source = suite.source.clone().unwrap();
        read(&suite, &source, config, style, 100)
    }

    #[test]
    fn a_named_benchmark_ignores_the_fields_of_the_training_set() {
        let folder = tempfile::tempdir().unwrap();
        let row = r#"{"problem": "6 * 7?", "solution": "Try 41 first.", "answer": "42"}"#;
        let config = config("answer_field = \"solution\"");
        for (name, reference) in [("aime24", "42"), ("own", "Try 41 first.")] {
            std::fs::write(folder.path().join(format!("{name}.jsonl")), row).unwrap();
            let suite = find(name, Some(folder.path()), false).unwrap();
            let source = suite.source.clone().unwrap();
            let examples = read(&suite, &source, &config, PromptStyle::Paper, 1).unwrap();
            assert_eq!(examples[0].answer.text(), reference);
        }
    }

    #[test]
    fn a_test_set_is_prompted_with_the_columns_of_the_run() {
        let config =
            config("task = \"label\"\nquestion_field = \"claim\"\ncontext_fields = [\"evidence\"]");
        for row in [
            r#"{"claim": "It rains.", "evidence": "All is wet.", "answer": "yes"}"#,
            r#"{"claim": ["It rains."], "evidence": "All is wet.", "answer": "yes"}"#,
            r#"{"question": "It rains.", "passage": "All is wet.", "answer": "yes"}"#,
        ] {
            let examples = read_text(row, &config, PromptStyle::Config).unwrap();
            assert_eq!(examples[0].prompt, "All is wet.\n\nIt rains.", "{row}");
        }
    }

    #[test]
    fn a_test_set_of_features_is_prompted_like_the_training_set() {
        let config = config("task = \"label\"\nquestion_fields = [\"age\", \"city\"]");
        let row = r#"{"city": "Bern", "age": 31, "answer": "yes"}"#;
        let examples = read_text(row, &config, PromptStyle::Config).unwrap();
        assert_eq!(examples[0].prompt, "age: 31\ncity: Bern");
    }

    #[test]
    fn a_run_with_functions_offers_them_in_a_suite_too() {
        let config = config("tools = '[{\"name\": \"stop\"}]'");
        let row = r#"{"messages": [{"role": "user", "content": "Stop it"},
            {"role": "assistant", "tool_calls": [{"function": {"name": "stop", "arguments": {}}}]}]}"#;
        let examples = read_text(&row.replace('\n', ""), &config, PromptStyle::Config).unwrap();
        let chat = examples[0].tool_chat.as_ref().unwrap();
        assert_eq!(chat.tools.functions()[0]["function"]["name"], "stop");
        assert_eq!(
            examples[0].answer.text(),
            r#"[{"name":"stop","arguments":{}}]"#
        );
    }

    #[test]
    fn rows_of_all_kinds_become_problems_with_the_papers_prompt() {
        let text = "{\"problem\": \"1 + 1?\", \"answer\": 2}\n\
            {\"question\": \"Eggs?\", \"answer\": \"9 - 1 = 8.\\n#### 1,008\", \"id\": \"g\"}\n\
            {\"problem\": \"Half?\", \"answer\": \"\\\\frac{1}{2}\", \"solution\": \"no\"}\n\
            {\"problem\": \"Size?\", \"solution\": \"so $\\\\boxed{1.6}$\"}\n";
        let examples = read_text(text, &config(""), PromptStyle::Paper).unwrap();
        let references: Vec<&str> = examples.iter().map(|p| p.answer.text()).collect();
        assert_eq!(references.len(), 4);
        for (example, answer) in examples.iter().zip(["2", "1008", "0.5", "1.6"]) {
            assert_eq!(
                example.answer.verify(answer, None).outcome.is_correct(),
                Some(true),
                "{answer}"
            );
        }
        assert_eq!((&*examples[0].id, &*examples[1].id), ("1", "g"));
        let prompt = &examples[0].prompt;
        assert!(
            prompt.starts_with("Solve the following math problem efficiently and clearly.  The")
        );
        assert!(prompt.contains("$\\boxed{ANSWER}$") && prompt.ends_with("answering.\n\n1 + 1?"));

        let own = config("prompt_template = \"Say: {question}\"\nquestion_field = \"q\"");
        let text = "{\"q\": \"2?\", \"problem\": \"no\", \"answer\": 2}\n";
        let examples = read_text(text, &own, PromptStyle::Config).unwrap();
        assert_eq!(examples[0].prompt, "Say: 2?");

        let error = read_text("{\"x\": 1}\n", &own, PromptStyle::Paper).unwrap_err();
        let error = error.to_string();
        assert!(
            error.contains("own.jsonl:1") && error.contains("data.question_field"),
            "{error}"
        );
    }

    #[test]
    fn choices_are_rendered_after_rows_with_other_fields() {
        let text = "{\"problem\": \"Size?\", \"solution\": \"2\"}\n\
            {\"question\": \"Which?\", \"choices\": [\"red\", \"blue\"], \"answer\": 1}\n";
        let examples = read_text(text, &config(""), PromptStyle::Config).unwrap();
        assert_eq!(examples[1].prompt, "Which?\n\nA) red\nB) blue");
    }

    #[test]
    fn the_seed_determines_the_position_of_the_correct_choice() {
        let row = |n: usize| {
            format!(
                "{{\"Question\": \"Which {n}?\", \"Correct Answer\": \"yes\\n\", \
                 \"Incorrect Answer 1\": \"a\", \"Incorrect Answer 2\": \"b\", \
                 \"Incorrect Answer 3\": \"c\"}}\n"
            )
        };
        let text: String = (0..40).map(row).collect();
        let examples = read_text(&text, &config(""), PromptStyle::Paper).unwrap();
        let again = read_text(&text, &config(""), PromptStyle::Paper).unwrap();
        assert_eq!(examples, again);
        for example in &examples {
            assert!(
                example
                    .prompt
                    .starts_with("Answer the following multiple choice question.")
            );
            let right = format!("\n{}) yes", example.answer.text());
            assert!(example.prompt.contains(&right), "{}", example.prompt);
            assert!(example.prompt.find(") a") < example.prompt.find(") c"));
        }
        for letter in ["A", "B", "C", "D"] {
            assert!(
                examples
                    .iter()
                    .any(|example| example.answer.text() == letter)
            );
        }
    }

    #[test]
    fn nothing_is_downloaded_unasked() {
        let error = find("aime24", None, false).unwrap_err().to_string();
        assert!(
            error.contains("--download") && error.contains("--suite-dir"),
            "{error}"
        );
        let found = find("aime24", None, true).unwrap().source.unwrap();
        assert!(found.starts_with("hf:HuggingFaceH4/aime_2024"));
        let error = find("aime42", None, true).unwrap_err().to_string();
        assert!(error.contains("aime24, aime25"), "{error}");
        for (_, dataset, split) in SUITES {
            let source = on_hub(dataset, split);
            assert!(source.parse::<Source>().is_ok(), "{source}");
        }
    }
}
