//! Reads the rows of a suite, and decides which columns hold its questions and reference answers.

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use tina_base::digest::sha256;
use tina_config::{PromptStyle, RunConfig};
use tina_reward::task::TaskName;

use super::{RowError, Suite, SuiteError};
use crate::{
    DataError, Example, Fields, LegacyEncoding, PromptTemplate, ReaderOptions, Repairs, RowFormat,
    Source, SourceFile,
    formats::reading::FileReading,
    input_text, read_example, rewards_need_rows,
    rows::{Row, field, text},
    sources::spec::read_for_evaluation,
    sources::{columns::scan, sample::first_rows_as, warnings::repair_warnings},
};

/// The usual fields for the question, the reference answer and the id, in the order of preference.
const QUESTIONS: [&str; 3] = ["problem", "question", "Question"];
const ANSWERS: [&str; 9] = [
    "answer",
    "expected_answer",
    "final_answer",
    "correct_answer",
    "gold_answer",
    "ground_truth",
    "reward_model.ground_truth",
    "Correct Answer",
    WORKED_SOLUTION,
];
const WORKED_SOLUTION: &str = "solution";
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

const MINERVA_CAVEAT: &str = "Minerva scores aren't comparable with the paper's. 58 of its 272 reference \
    answers are written like 4.5e33. Tina accepts 4.5 \\times 10^{33} for those and math-verify doesn't, so \
    the same completions can score up to 21 points more here.";

#[derive(Debug, Default)]
pub(super) struct SuiteRows {
    pub(super) examples: Vec<Example>,
    pub(super) caveats: Vec<String>,
}

/// Reads the first `limit` rows.
pub(super) fn read(
    suite: &Suite,
    config: &RunConfig,
    limit: usize,
) -> Result<SuiteRows, DataError> {
    let Some(source) = &suite.source else {
        return Err(SuiteError::HeldOutInTraining.in_suite(&suite.name));
    };

    let mut rows = SuiteRows::default();
    if !suite.is_benchmark() && has_own_format(config) {
        rows.examples = read_for_evaluation(config, source, options_for(suite))?;
        rows.examples.truncate(limit);
    } else {
        let files = source.parse::<Source>()?.files()?;
        let config = config_for_reading(suite, config);
        let reader = SuiteReader::new(&files, &config, suite)?;
        let how = FileReading::new(options_for(suite), reader.bare.repairs);
        rows.examples = reader.examples(&files, &how, limit)?;
        how.check_escapes()?;
        rows.caveats.extend(how.repair_warnings());
        rows.caveats
            .extend(repair_warnings(&reader.format, &reader.sample));
        rows.caveats.extend(reader.column_caveat());
    }

    if rows.examples.is_empty() {
        let dataset = source.clone();
        return Err(SuiteError::EmptyDataset { dataset }.in_suite(&suite.name));
    }
    if suite.builtin == Some("minerva") {
        rows.caveats.push(MINERVA_CAVEAT.to_owned());
    }
    Ok(rows)
}

fn options_for(suite: &Suite) -> &'static ReaderOptions {
    const EARLIER: ReaderOptions = ReaderOptions {
        legacy_encoding: LegacyEncoding::Guessed,
        whole_rows: false,
        ..ReaderOptions::DEFAULT
    };
    const ACCEPTING: ReaderOptions = ReaderOptions {
        refuses_doubtful_escapes: false,
        ..EARLIER
    };
    // No run that reads whole rows has begun with doubts.
    match (suite.whole_rows, suite.accepts_doubts) {
        (true, _) => &ReaderOptions::DEFAULT,
        (false, false) => &EARLIER,
        (false, true) => &ACCEPTING,
    }
}

/// Whether the run's rows are more than a question and an answer, so that a test set must be like them.
fn has_own_format(config: &RunConfig) -> bool {
    let data = &config.data;
    let is_own =
        |task: TaskName| task.has_own_metrics() || data.question_field == data.answer_field;
    !data.question_fields.is_empty()
        || data.task.is_some_and(is_own)
        || data.tokenized
        || config.has_environment()
}

/// Removes what the config says about the training set's rows, if the suite is a built-in benchmark.
fn config_for_reading(suite: &Suite, config: &RunConfig) -> RunConfig {
    let mut config = config.clone();
    if suite.builtin.is_some() {
        let data = &mut config.data;
        QUESTIONS[0].clone_into(&mut data.question_field);
        ANSWERS[0].clone_into(&mut data.answer_field);
        data.context_fields = None;
        data.signature_from = None;
        data.task = None;
    }
    config
}

fn parse_template(template: &str, suite: &Suite) -> Result<PromptTemplate, DataError> {
    PromptTemplate::parse(template)
        .map_err(|error| SuiteError::Template(error).in_suite(&suite.name))
}

/// Programs and LLM judges can score a row that has no reference answer, as they do in training.
fn needs_answers(suite: &Suite, config: &RunConfig) -> bool {
    suite.is_benchmark() || config.eval_verifier().is_some()
}

/// Reads a suite like a training dataset, inferring the row format from the first rows.
struct SuiteReader<'a> {
    config: &'a RunConfig,
    suite: &'a Suite,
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
        suite: &'a Suite,
    ) -> Result<Self, DataError> {
        let repairs = Repairs::from_list(&config.data.repairs)
            .with_encoding(config.data.encoding.as_deref())?;
        let mut sample = first_rows_as(files, options_for(suite), repairs)?;
        let mut fields = Fields::from_rows(&sample).with_labels(files);
        let base = RowFormat {
            options: options_for(suite),
            is_padded: suite.whole_rows && files.iter().any(SourceFile::is_parquet),
            is_for_sft: Some(config.has_sft()),
            ..RowFormat::default()
        };
        let of_calls = match suite.builtin {
            Some(_) => None,
            None => base.with_tool_calls(config, &sample, &fields)?,
        };
        let has_calls = of_calls.is_some();

        let first = sample.first();
        let first = first.and_then(|row| field_names(row, config, suite, &fields).ok());
        let [question, answer] = first.unwrap_or(["question", "answer"]);
        let template = match suite.style {
            PromptStyle::Paper => PromptTemplate::field("question"),
            PromptStyle::Config => parse_template(&config.data.prompt_template, suite)?,
        };
        let mut bare = RowFormat::new(question, answer, template);
        (bare.options, bare.is_for_sft) = (base.options, base.is_for_sft);
        bare.repairs = repairs;
        bare.needs_answer = needs_answers(suite, config);
        bare.keep_row = rewards_need_rows(config);
        scan(files, &mut bare, &mut sample, &mut fields)?;
        bare.signature_from.clone_from(&config.data.signature_from);
        bare.task = config.data.task.filter(|task| !task.has_own_metrics());

        // The run's rewards expect reference answers as its template writes them.
        let answer_template = parse_template(&config.data.answer_template, suite)?;
        let is_known =
            |name: &str| name == "answer" || sample.iter().all(|row| field(row, name).is_some());
        if !suite.is_benchmark() && answer_template.fields().all(is_known) {
            bare.answer_template = answer_template;
        }

        // A test set with the run's columns must give the model the context that it was trained with.
        let is_present = |name: &String| sample.iter().any(|row| field(row, name).is_some());
        if suite.style == PromptStyle::Config
            && bare.question_field == config.data.question_field
            && config.data.context_fields.iter().flatten().all(is_present)
        {
            bare.context_fields.clone_from(&config.data.context_fields);
        }

        let mut format = of_calls.unwrap_or_else(|| bare.completed(&sample, &fields));
        format.column_types.clone_from(&bare.column_types);
        Ok(Self {
            config,
            suite,
            format,
            bare,
            sample,
            fields,
            has_calls,
        })
    }

    fn examples(
        &self,
        files: &[SourceFile],
        how: &FileReading,
        limit: usize,
    ) -> Result<Vec<Example>, DataError> {
        let mut examples = Vec::new();
        for file in files {
            for row in file.rows_as(&[], how)?.take(limit - examples.len()) {
                let (line, row) = row?.parse();
                let example = row
                    .map_err(|error| RowError::Invalid(error.into()))
                    .and_then(|row| self.example(row, line));
                examples.push(example.map_err(|source| {
                    let file = file.to_string();
                    SuiteError::Row { file, line, source }.in_suite(&self.suite.name)
                })?);
            }
        }
        Ok(examples)
    }

    /// Says if the file's columns leave a doubt about how it should be scored, and how to decide otherwise.
    fn column_caveat(&self) -> Option<String> {
        if self.suite.builtin.is_some() || self.has_calls {
            return None;
        }
        let row = self.sample.first()?;
        let name = &self.suite.name;
        let used = &self.bare.answer_field;
        let data = &self.config.data;

        let mut candidates = [&*data.answer_field, ANSWERS[0]].into_iter();
        if let Some(other) = candidates.find(|other| other != used && is_filled(row, other)) {
            return Some(format!(
                "{name} is scored against its column {used:?}, not {other:?}. To use that one, remove or \
                 rename {used:?} in the file."
            ));
        }

        let has_other_columns =
            self.bare.question_field != data.question_field || *used != data.answer_field;
        if has_other_columns && !needs_answers(self.suite, self.config) {
            let reward = &self.config.eval_reward()?.name;
            return Some(format!(
                "{name} has other columns than the training set, but is scored by the run's reward {reward:?}. \
                 For the paper's prompt and the answer verifier, use --prompt paper or eval.suite_prompt = \"paper\"."
            ));
        }
        None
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
            return read_example(&row, None, line, &self.format).map_err(RowError::Invalid);
        }

        let [question, answer] = field_names(&row, self.config, self.suite, &self.fields)?;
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

        let mut example = read_example(&row, None, line, &format).map_err(RowError::Invalid)?;
        if let Some(id) = IDS.iter().find_map(|name| value(&row, name)) {
            example.id = id;
        }
        if self.suite.style == PromptStyle::Paper {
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
    suite: &Suite,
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

    // In the training set `solution` may be the only answer, whereas other files have a worked solution
    // there, next to the final answer.
    let is_like_training = !suite.is_benchmark() && question == data.question_field;
    let mut preferred = &*data.answer_field;
    if !is_like_training && preferred == WORKED_SOLUTION {
        preferred = ANSWERS[0];
    }

    // A reward that gets the row can use an object, or an empty list.
    let is_structured =
        field(row, preferred).is_some_and(|value| value.is_array() || value.is_object());
    if is_structured && rewards_need_rows(config) {
        return Ok([question, preferred]);
    }

    match find_field(row, "answer", preferred, &ANSWERS, fields.answer.as_deref()) {
        Err(_) if is_like_training && !needs_answers(suite, config) => Ok([question, preferred]),
        found => Ok([question, found?]),
    }
}

/// A list counts, because it may hold several acceptable answers, or a conversation.
fn is_filled(row: &Row, name: &str) -> bool {
    match field(row, name).as_deref() {
        Some(Value::Array(items)) => !items.is_empty(),
        value => value
            .and_then(text)
            .is_some_and(|text| !text.trim().is_empty()),
    }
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
    all.find(|name| is_filled(row, name))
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
