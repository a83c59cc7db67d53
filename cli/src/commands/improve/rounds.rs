//! Loads a run, alternates training and evaluation, and adopts the best adapter that passes.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use tina_config::RunConfig;
use tina_coordinator::learning_rate;
use tina_data::{Dataset, Prompt, PromptFrame, PromptRenderer, QuestionTemplate};
use tina_model::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, Adapter, AdapterFolder, Decoder, LoraConfig, OpenedModel,
};
use tina_run::{
    corrections::count_corrections,
    folder::{ADAPTERS, CORRECTIONS_FILE},
    improvement::{ImproveProgress, adopt_improvement},
    open::Run,
    provenance::{PROVENANCE_FILE, PromptHash, Provenance},
    settings_history::SettingsHistory,
};
use tina_serve::{ChatFormat, Correction, CorrectionFormat, CorrectionsFile};

use super::{
    Args,
    held_out::HeldOut,
    improver::{Examples, Improver, TokenizedCorrection},
    report::{CheckedResponse, ImprovementReport},
};
use crate::{Failure, commands::data};

/// The peak learning rate, as a multiple of the run's `learner.lr`.
const LR_FACTOR: f64 = 3.0;

/// What `tina improve` needs of a run.
pub(super) struct LoadedRun {
    folder: PathBuf,
    config: RunConfig,
    progress: ImproveProgress,
    /// The folder of the adapter to improve.
    best: PathBuf,
    format: ChatFormat,
    decoder: Decoder,
    adapter: Adapter,
    data: Dataset,
    held_out: Vec<Arc<Prompt>>,
    peak_lr: f64,
}

pub(super) fn load(args: &Args, opened: &Run) -> Result<LoadedRun, Failure> {
    let (run, config) = (opened.folder(), opened.config());
    let file = run.join(CORRECTIONS_FILE);
    if config.has_environment() {
        return Err(
            "a run with an [environment] can't be improved: it has no held-out reference answers to validate the result".into(),
        );
    }
    if count_corrections(run) == 0 {
        let (file, run) = (file.display(), run.display());
        return Err(format!("{file} has no corrections; run `tina serve {run}` and submit some in the dashboard or to /v1/feedback").into());
    }

    let progress = ImproveProgress::start(run)?;
    progress.set("loading the model");
    let best = opened.adapter("best")?.folder;
    let lora = AdapterFolder::open(&best)?;
    let compute = args.compute.as_in_run(config);
    let is_for_training = true;
    let (mut text, decoder, adapter) =
        compute.load(|| open_own_model(opened), Some(&lora), is_for_training)?;

    let peak_lr = peak_lr(opened, text.config.hidden_size)?;
    let renderer = PromptRenderer::new(config, &mut text)?;
    Ok(LoadedRun {
        folder: run.to_owned(),
        config: config.clone(),
        progress,
        best,
        peak_lr,
        data: opened.dataset(&renderer, &data::print_note)?,
        held_out: opened.held_out(&renderer, &data::print_note)?,
        format: ChatFormat::for_run(config, text),
        decoder,
        adapter: adapter
            .ok_or("the run has no adapter to improve; train one first with `tina up`")?,
    })
}

/// A derived `learner.lr` may have been lowered for RL, so the rate of a new adapter takes its place.
fn peak_lr(run: &Run, hidden_size: usize) -> Result<f64, Failure> {
    let config = run.config();
    if let Some(journal) = run.journal() {
        let history = SettingsHistory::read(journal, run.folder())?;
        if !history.choices.contains("learner.lr") {
            return Ok(LR_FACTOR * learning_rate(hidden_size, &LoraConfig::from(&config.lora)));
        }
    }
    let run_lr = config.learner.lr;
    Ok(LR_FACTOR * run_lr.ok_or("the run's config.toml has no learner.lr")?)
}

fn open_own_model(run: &Run) -> Result<OpenedModel, Failure> {
    let base = run.open_model(&data::print_note)?;
    if base.is_different {
        return Err(
            "the improved adapter stays in the run, so --model must be the run's own base model"
                .into(),
        );
    }
    Ok(base.model)
}

pub(super) async fn improve(args: &Args, loaded: LoadedRun) -> Result<ImprovementReport, Failure> {
    let (run, config, format) = (&loaded.folder, &loaded.config, &loaded.format);
    let template = QuestionTemplate::from_config(config).ok();
    let rows = CorrectionFormat {
        format,
        template: template.as_ref(),
    };
    let mut corrections = CorrectionsFile::new(run, rows).read()?;
    normalize_label_case(&mut corrections, &loaded.data);
    let corrections = corrections
        .into_iter()
        .map(|one| TokenizedCorrection::new(one, format));
    let corrections: Vec<TokenizedCorrection> = corrections.collect::<Result<_, _>>()?;

    let examples = Examples {
        data: &loaded.data,
        held_out: &loaded.held_out,
    };
    let (decoder, adapter) = (loaded.decoder, loaded.adapter);
    let mut improver = Improver::new(
        config,
        format,
        examples,
        &corrections,
        decoder,
        adapter,
        loaded.peak_lr,
    )?;

    loaded.progress.set("evaluating the current adapter");
    let first = improver.answer_corrections()?;
    let last = train(args, &mut improver, &first, &loaded.progress).await?;

    let mut name = None;
    if let Some(weights) = &last.weights {
        let peft = std::fs::read(loaded.best.join(ADAPTER_CONFIG))?;
        let mut provenance = Provenance::find(&loaded.best)?.unwrap_or_default();
        let frame = PromptFrame::new(config, &format.text);
        let trained = improver.trained_prompts();
        let hashes = trained.map(|prompt| PromptHash::new(frame.question(prompt)));
        provenance.prompts.extend(hashes);
        let files = [
            (ADAPTER_WEIGHTS, weights.as_slice()),
            (ADAPTER_CONFIG, &*peft),
            (PROVENANCE_FILE, &provenance.into_json(weights)?),
        ];
        name = Some(adopt_improvement(&run.join(ADAPTERS), &files)?);
    }
    let answers = [first, last.answers];
    Ok(ImprovementReport::new(
        &corrections,
        answers,
        last.held_out,
        name,
    ))
}

/// The evaluation results after one round of `tina improve`. A round is a few optimizer steps
/// followed by an evaluation.
struct RoundResult {
    answers: Vec<CheckedResponse>,
    held_out: HeldOut,
    /// The serialized adapter, or `None` if its held-out accuracy dropped too much.
    weights: Option<Arc<Vec<u8>>>,
}

/// How far the training has come at the start of a round.
struct RoundPosition {
    round: u32,
    rounds: u32,
    satisfied: usize,
    corrections: usize,
}

impl RoundPosition {
    fn describe(&self, activity: &str) -> String {
        format!(
            "round {} of at most {}: {activity}; {} of {} corrections satisfied so far",
            self.round, self.rounds, self.satisfied, self.corrections
        )
    }
}

fn print_progress(args: &Args, text: &str) {
    if !args.json {
        eprintln!("{text}");
    }
}

/// Alternates training and evaluation for up to `--rounds` rounds. Among the rounds that keep the
/// held-out accuracy, returns the one that satisfies the most corrections. If no round keeps it,
/// returns the last round. `first` holds the model's responses from before training.
async fn train(
    args: &Args,
    improver: &mut Improver<'_>,
    first: &[CheckedResponse],
    progress: &ImproveProgress,
) -> Result<RoundResult, Failure> {
    let before = improver.evaluate_held_out().await?;
    let unchanged = HeldOut::new(&before, &before);
    let mut best_satisfied = count_satisfied(first);
    print_progress(
        args,
        &format!(
            "before: {best_satisfied} of {} corrections satisfied, {}",
            first.len(),
            unchanged.result()
        ),
    );
    let mut chosen = RoundResult {
        answers: first.to_vec(),
        held_out: unchanged,
        weights: None,
    };

    for round in 1..=args.rounds {
        if best_satisfied == first.len() {
            break;
        }
        let position = RoundPosition {
            round,
            rounds: args.rounds,
            satisfied: best_satisfied,
            corrections: first.len(),
        };
        let show = |activity: &str| progress.set(&position.describe(activity));
        improver.train_round(show).await?;
        show("evaluating");
        let answers = improver.answer_corrections()?;
        let held_out = HeldOut::new(&before, &improver.evaluate_held_out().await?);
        print_progress(
            args,
            &format!(
                "round {round}: {} corrections satisfied, {}",
                count_satisfied(&answers),
                held_out.result()
            ),
        );

        let has_passed =
            count_satisfied(&answers) > best_satisfied && held_out.lost <= args.tolerance;
        if has_passed {
            best_satisfied = count_satisfied(&answers);
        }
        if has_passed || chosen.weights.is_none() {
            let weights = has_passed.then(|| improver.adapter_file()).transpose()?;
            chosen = RoundResult {
                answers,
                held_out,
                weights,
            };
        }
    }
    Ok(chosen)
}

/// If a correction's label differs from a dataset label only in case (`Spam` and `spam`), replaces
/// it with the dataset's spelling, so that the model isn't trained on a new label.
fn normalize_label_case(corrections: &mut [Correction], data: &Dataset) {
    let known: BTreeSet<String> = data
        .train()
        .map(|example| example.reference.text().to_owned())
        .collect();
    for correction in corrections {
        let typed = correction.answer.to_lowercase();
        let is_meant = |label: &&String| label.to_lowercase() == typed && !label.starts_with('[');
        if correction.is_correct()
            && !known.contains(&correction.answer)
            && let Some(label) = known.iter().find(is_meant)
        {
            correction.answer.clone_from(label);
        }
    }
}

pub(super) fn count_satisfied(answers: &[CheckedResponse]) -> usize {
    answers.iter().filter(|answer| answer.meets).count()
}
