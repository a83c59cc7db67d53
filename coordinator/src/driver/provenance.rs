//! Stores what a training run and its adapters are made from, for `tina_run` to read and check.

use std::collections::BTreeMap;

use tina_base::{
    RoundId,
    digest::{hex, sha256},
    threads,
};
use tina_config::{Artifact, RunConfig};
use tina_data::PromptFrame;
use tina_model::{LoraConfig, ModelSource, TextModel};
use tina_prepare::{initial_policy::ResultsCopy, model_error};
use tina_run::{
    adapters::{AdapterDir, AdapterMetadata, RetentionPolicy},
    folder::{
        CHAT_TEMPLATE_FILE, DATASET_SUMMARY_FILE, EXAMPLES_FILE, FolderError, RunFolder,
        TOKENIZER_FILE,
    },
    fork,
    journal::{Journal, JournalError, JournalReader, ResumeState, RunHeader},
    provenance::{PromptHash, TrainingHistory, prompt_settings},
    status::best_kept_step,
    working_folder,
};
use tokio::sync::mpsc;

use super::{PreparedRun, Training, event_loop::TaskResult};
use crate::CoordinatorError;

/// Gives a training run its examples and their pass rates, and a fork its parent's history.
pub(super) async fn inherit(
    prepared: &PreparedRun,
    training: &Training,
    folder: &RunFolder,
) -> Result<(), CoordinatorError> {
    let history = &training.history;
    ResultsCopy::write_all(&history.pass_rates, folder.path())?;
    // A new run has its examples before it has a journal, so no crash can leave it without them.
    if prepared.discard_previous {
        store_examples(prepared, folder).await?;
    }
    let Some(fork) = &history.fork else {
        return Ok(());
    };

    let header = RunHeader {
        run_id: folder.new_run_id(),
        fingerprint: prepared.fingerprint.clone(),
        dataset_digest: prepared.data.digest(),
    };
    let mut writes = history.journal_writes();
    writes.push(training.record.journal_write()?);
    let (source, point) = (fork.source.clone(), fork.point.clone());
    let path = folder.path().to_owned();
    let creating =
        threads::run_blocking(move || fork::create(&source, &point, &header, writes, &path));
    Ok(creating.await??)
}

/// Writes the record of a training run. It is complete before `config.toml` is written, so whoever
/// can open a new run also finds its prompt format.
pub(super) async fn write(
    prepared: &PreparedRun,
    training: &Training,
    folder: &RunFolder,
    journal: &Journal,
    resumed: &mut ResumeState,
) -> Result<(), CoordinatorError> {
    let record = &training.record;
    // A script renders its own prompts, and may change them between steps.
    if training.caller.is_none() {
        record.check_resumed_inputs(folder.path())?;
    }
    // The examples of a resumed run are only replaced once it has accepted them.
    if !prepared.discard_previous {
        store_examples(prepared, folder).await?;
    }
    if let Some(adapter) = record.teacher_adapter.clone() {
        let run_dir = folder.path().to_owned();
        threads::run_blocking(move || adapter.keep_in(&run_dir)).await??;
    }
    working_folder::record(folder, &prepared.config)?;
    journal.write(record.journal_write()?);
    for write in training.history.journal_writes() {
        journal.write(write);
    }
    journal.flush().await?;
    if training.history.changes_records() {
        *resumed = journal.read(JournalReader::resume).await?;
    }

    if let Some(template) = &record.origin.chat_template {
        folder.replace(CHAT_TEMPLATE_FILE, template)?;
    }
    // With these two files, the dashboard can show the run on a machine that lacks the model.
    let tokenizer = prepared.text.tokenizer.to_json();
    folder.replace(
        TOKENIZER_FILE,
        &tokenizer.map_err(model_error(&prepared.config))?,
    )?;
    folder.replace(DATASET_SUMMARY_FILE, &prepared.data.summary())?;
    Ok(())
}

async fn store_examples(
    prepared: &PreparedRun,
    folder: &RunFolder,
) -> Result<(), CoordinatorError> {
    let Some(examples) = prepared.data.snapshot() else {
        return Ok(());
    };
    let path = folder.path().join(EXAMPLES_FILE);
    let save = move || {
        examples
            .save(&path)
            .map_err(|error| FolderError::file(&path, &error))
    };
    Ok(threads::run_blocking(save).await??)
}

/// Returns the warnings about the config, and about inputs that differ from those of earlier training.
pub(super) fn warnings(config: &RunConfig, training: &Training) -> Vec<String> {
    let record = &training.record;
    let mut warnings = tina_prepare::start_warnings(config, Some(record));
    // A script's run has its own note about changed rows.
    if training.caller.is_none() {
        warnings.extend(record.changed_rows_warning().map(str::to_owned));
    }
    let history = &training.history;
    warnings.extend(history.fork.as_ref().and_then(|fork| fork.warning.clone()));
    if history.invalidated.contains(&Artifact::Evaluations) {
        warnings.push(
            "evaluations now have other examples, sampling settings or another reward, so `best` and \
             eval.patience only compare those from here on"
                .to_owned(),
        );
    }
    warnings
}

pub(super) fn prompt_hash(frame: &PromptFrame, prompt: &str) -> PromptHash {
    PromptHash::new(frame.question(prompt))
}

/// Opens the adapter directory. A fatal write error is reported to `results`.
pub(super) async fn open_adapters(
    config: &RunConfig,
    text: &TextModel,
    training: &Training,
    folder: &RunFolder,
    journal: &Journal,
    resumed: &ResumeState,
    results: mpsc::UnboundedSender<TaskResult>,
) -> Result<AdapterDir, CoordinatorError> {
    let source: ModelSource = config.model.source.parse().map_err(model_error(config))?;
    let frame = PromptFrame::new(config, text);
    let (origin, settings) = (&training.record.origin, &training.history.settings);
    let inherited = origin
        .initial_adapter
        .as_ref()
        .map(|initial| initial.prompts.clone());
    let template = origin.chat_template.as_ref();
    let metadata = AdapterMetadata {
        peft_config: LoraConfig::from(&config.lora).peft_json(&source, &text.config),
        history: TrainingHistory {
            run_id: resumed.run_id.clone(),
            model_digest: resumed.restored.model_digest.clone(),
            tokenizer_digest: Some(origin.tokenizer_digest.clone()),
            chat_template_sha256: template.map(|text| hex(&sha256(text.as_bytes()))),
            prompt_settings: prompt_settings(config),
            settings: settings.clone(),
            end_token: config.sampling.end_token.clone(),
            inherited: inherited.unwrap_or_default(),
            prompts_by_step: journal
                .read(move |reader| trained_prompts(reader, &frame))
                .await?,
        },
    };

    let mut pinned = journal.read(JournalReader::former_best_steps).await?;
    pinned.extend(settings.earlier_kept_steps());
    let keep = RetentionPolicy {
        every: config.run.keep_every,
        last: config.run.keep_last,
        pinned,
    };
    let failed = move |error: String| drop(results.send(TaskResult::Failed(error.into())));
    let path = folder.adapters();
    let newest = resumed.tail.last().map_or(0, |record| record.step);
    let best = best_kept_step(&resumed.evals, &path, &[newest]);
    let opened = AdapterDir::open(path.clone(), metadata, keep, best, failed);
    Ok(opened.map_err(|source| FolderError::file(&path, &source))?)
}

fn trained_prompts(
    journal: &JournalReader,
    frame: &PromptFrame,
) -> Result<BTreeMap<u64, Vec<PromptHash>>, JournalError> {
    let mut by_step = BTreeMap::new();
    // The learner may have finished one step more than the journal knows.
    for step in 1..=journal.steps_done()? + 1 {
        let rows = journal.prompts(RoundId::train(step))?;
        let hashes = rows.iter().map(|row| prompt_hash(frame, &row.text));
        by_step.insert(step, hashes.collect());
    }
    Ok(by_step)
}
