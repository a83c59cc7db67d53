//! Names an evaluation's folder after its settings, and compares it with what an earlier attempt has
//! stored there.

use std::path::{Path, PathBuf};

use tina_base::digest::{hex, sha256};
use tina_config::{RunConfig, without_paths};
use tina_coordinator::evaluation::{EvaluationRun, FixedPolicy};
use tina_run::{
    ProgramIdentity,
    folder::{EVALUATIONS, JOURNAL_FILE},
    journal::JournalReader,
};
use tina_scoring::{ProgramSnapshot, advantage};
use toml::{Table, Value};

use super::EvaluationOptions;
use crate::EvalError;

/// The maximum number of characters that suite names contribute to an evaluation's directory name.
const NAME_LENGTH: usize = 48;
/// Every evaluation's fingerprint has this key, and no run's does.
const ADAPTERS_KEY: &str = "adapters";

/// Whether `tina eval` has written the folder's journal. Whoever opens the folder as a run reports a
/// damaged one.
pub fn is_evaluation_folder(folder: &Path) -> bool {
    let Ok(Some(journal)) = JournalReader::open(&folder.join(JOURNAL_FILE)) else {
        return false;
    };
    let stored = journal.config().unwrap_or_default().parse::<Table>();
    stored.is_ok_and(|table| table.contains_key(ADAPTERS_KEY))
}

/// Serializes everything that affects the results, except the text of the examples. A different
/// fingerprint means a different evaluation.
pub(super) fn fingerprint<'a>(
    options: &EvaluationOptions,
    max_tokens: u32,
    adapters: impl Iterator<Item = (&'a String, &'a FixedPolicy)>,
    suites: &[(String, usize)],
    benchmarks: &[String],
    rows_digest: Option<String>,
) -> String {
    let run = &options.config;
    let adapters = adapters.map(|(name, own)| format!("{name} {}", hex(&own.version.digest)));
    let suites = suites
        .iter()
        .map(|(name, count)| format!("{name}, {count} problems"));
    let all = [
        ("model", Value::from(&*run.model.source)),
        ("dtype", run.model.dtype.as_str().into()),
        ("seed", (run.run.seed as i64).into()),
        (ADAPTERS_KEY, adapters.collect::<Vec<_>>().into()),
        ("suites", suites.collect::<Vec<_>>().into()),
        ("prompt", options.prompt.as_str().into()),
        ("samples", options.samples.into()),
        ("temperature", options.temperature.into()),
        ("top_p", options.top_p.into()),
        ("max_tokens", max_tokens.into()),
    ];

    let rewards = run.reward.iter().map(|reward| {
        let keys = reward.entries().into_iter();
        Value::Table(keys.map(|(key, value)| (key.to_owned(), value)).collect())
    });
    let rewards = ("rewards", Value::Array(rewards.collect()));
    // These keys are left out by default, so that stored evaluations keep their fingerprints.
    let reasoning = ("require_reasoning", Value::from(true));
    let verified = ("benchmarks", Value::from(benchmarks.to_vec()));
    let rows = rows_digest.map(|digest| ("fields for rewards", Value::from(digest)));
    let environment = &run.environment;
    let command = without_paths(&format!("{:?}", environment.command));
    let limits = (environment.max_calls, environment.max_tokens);
    let environment = ("environment", format!("{command} {limits:?}").into());
    let has_environment = options.own_rewards && run.has_environment();

    let table: Table = all
        .into_iter()
        .chain(options.own_rewards.then_some(rewards))
        .chain(run.data.require_reasoning.then_some(reasoning))
        .chain(rows)
        .chain(has_environment.then_some(environment))
        .chain((!benchmarks.is_empty()).then_some(verified))
        .map(|(key, value)| (key.to_owned(), value))
        .collect();
    table.to_string()
}

/// Returns the evaluation's directory. By default it is named after the suites and a hash of
/// `settings`, so that repeating the command finds it.
pub(super) fn folder(
    options: &EvaluationOptions,
    suites: &[(String, usize)],
    settings: &str,
    model_digest: Option<&str>,
    programs: &ProgramIdentity,
) -> PathBuf {
    if let Some(out) = &options.out {
        return out.clone();
    }

    let names: Vec<&str> = suites.iter().map(|(name, _)| name.as_str()).collect();
    let names: String = names
        .join("+")
        .chars()
        .take(NAME_LENGTH)
        .map(file_name_char)
        .collect();

    // The settings have the locations of the model and of programs, whose files may have changed since.
    let usual = hashed_folder(options, &names, settings);
    let changed = changed_content(&usual, model_digest, programs);
    hashed_folder(options, &names, &format!("{settings}{changed}"))
}

/// Replaces a character that doesn't belong in a file name with a hyphen.
fn file_name_char(c: char) -> char {
    match c {
        '+' | '-' | '_' | '.' => c,
        c if c.is_alphanumeric() => c,
        _ => '-',
    }
}

fn hashed_folder(options: &EvaluationOptions, suite_names: &str, settings: &str) -> PathBuf {
    let hash = hex(&sha256(settings.as_bytes())[..4]);
    let name = format!("{suite_names}-k{}-{hash}", options.samples);
    options.config.run_dir().join(EVALUATIONS).join(name)
}

/// Counts the adapters that an earlier attempt has finished. Fails if the directory contains a
/// different evaluation.
pub(super) fn adapters_done(
    folder: &Path,
    run: &EvaluationRun,
    model_digest: Option<&str>,
) -> Result<usize, EvalError> {
    let Some(reader) = JournalReader::open(&folder.join(JOURNAL_FILE))? else {
        return Ok(0);
    };
    let mut differences = reader.differences(&run.fingerprint, &run.data.digest())?;
    if reader
        .model_digest()?
        .zip(model_digest)
        .is_some_and(|(was, is)| was != is)
    {
        differences.push("  the base model's weights".to_owned());
    }
    let earlier = ProgramIdentity::from_json(&reader.program_digests()?);
    let programs = scoring_programs(&run.config);
    let edited = programs.changed_since(&earlier).into_iter();
    differences.extend(edited.map(|file| format!("  the program file {file}")));
    if !differences.is_empty() {
        return Err(EvalError::OtherEvaluation {
            folder: folder.to_owned(),
            differences,
        });
    }
    Ok(reader.evals()?.len())
}

/// An evaluation computes no advantages. This function blocks.
pub(super) fn scoring_programs(config: &RunConfig) -> ProgramIdentity {
    let identity = ProgramSnapshot::take(config).identity;
    identity.only(|key| key != advantage::KEY)
}

/// Describes the weights and reward programs that differ from those of the stored evaluation in
/// `folder`. Whoever opens the evaluation reports a damaged journal.
fn changed_content(
    folder: &Path,
    model_digest: Option<&str>,
    programs: &ProgramIdentity,
) -> String {
    let Ok(Some(journal)) = JournalReader::open(&folder.join(JOURNAL_FILE)) else {
        return String::new();
    };
    let mut changed = String::new();
    if let (Ok(Some(was)), Some(is)) = (journal.model_digest(), model_digest)
        && was != is
    {
        changed += is;
    }

    let earlier = ProgramIdentity::from_json(&journal.program_digests().unwrap_or_default());
    if !programs.is_confirmed_by(&earlier) {
        changed += &programs.cache_key();
    }
    changed
}
