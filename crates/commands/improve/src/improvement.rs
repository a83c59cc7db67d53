//! Reads what an improvement needs of a run, and stores the new adapter in it.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use tina_data::{Dataset, ProgressCallback, PromptFrame, PromptRenderer, QuestionTemplate};
use tina_model::{ADAPTER_CONFIG, ADAPTER_WEIGHTS, Adapter, Decoder, TextModel};
use tina_run::{
    corrections::count_corrections,
    folder::ADAPTERS,
    improvement::{ImproveProgress, adopt_improvement},
    open::Run,
    provenance::{PROVENANCE_FILE, PromptHash, Provenance},
    settings_history::SettingsHistory,
};
use tina_serve::{ChatFormat, Correction, CorrectionFormat, CorrectionsFile};

use crate::{
    ImproveError, ImproveOptions, ImprovementReport,
    improver::{Examples, Improver, TokenizedCorrection},
    rounds,
};

/// The peak learning rate, as a multiple of the run's `learner.lr`.
const LR_FACTOR: f64 = 3.0;

/// The run's base model, loaded for training, with the adapter in [`Improvement::adapter_folder`].
pub struct TrainablePolicy {
    pub text: TextModel,
    pub decoder: Decoder,
    pub adapter: Adapter,
}

/// An improvement in progress, which the run's dashboard shows.
pub struct Improvement<'a> {
    run: &'a Run,
    progress: ImproveProgress,
    adapter_folder: PathBuf,
}

impl<'a> Improvement<'a> {
    /// Checks that a run can be improved, before its model is loaded. The caller must hold the run's
    /// lock until the improvement ends.
    /// `announce` receives a line that says which step is improved.
    pub fn start(run: &'a Run, announce: &dyn Fn(String)) -> Result<Self, ImproveError> {
        if run.config().has_environment() {
            return Err(ImproveError::WithEnvironment);
        }
        if count_corrections(run.folder()) == 0 {
            return Err(ImproveError::NoCorrections {
                run: run.folder().to_owned(),
            });
        }

        let progress = ImproveProgress::start(run.folder())?;
        progress.set("loading the model");
        Ok(Self {
            run,
            progress,
            adapter_folder: run.announce_adapter("best", announce)?.folder,
        })
    }

    /// Returns the folder of the adapter to improve.
    pub fn adapter_folder(&self) -> &Path {
        &self.adapter_folder
    }

    /// Trains on the corrections, and makes the result the run's best adapter if it passes. `note`
    /// receives the messages about reading the dataset.
    pub async fn train(
        self,
        mut policy: TrainablePolicy,
        options: ImproveOptions<'_>,
        note: &ProgressCallback<'_>,
    ) -> Result<ImprovementReport, ImproveError> {
        let config = self.run.config();
        let peak_lr = peak_lr(self.run, policy.text.config.hidden_size)?;
        let renderer = PromptRenderer::new(config, &mut policy.text)?;
        let data = self.run.dataset(&renderer, note)?;
        let held_out = self.run.held_out(&renderer, note)?;
        let format = ChatFormat::for_run(config, policy.text);
        let corrections = self.read_corrections(&format, &data)?;

        let examples = Examples {
            data: &data,
            held_out: &held_out,
        };
        let mut improver = Improver::new(
            config,
            &format,
            examples,
            &corrections,
            policy.decoder,
            policy.adapter,
            peak_lr,
        )?;

        self.progress.set("evaluating the current adapter");
        let first = improver.answer_corrections()?;
        let last = rounds::train(options, &mut improver, &first, &self.progress).await?;

        let mut name = None;
        if let Some(weights) = &last.weights {
            name = Some(self.adopt(weights, &improver, &format.text)?);
        }
        Ok(ImprovementReport::new(
            &corrections,
            [first, last.answers],
            last.held_out,
            name,
        ))
    }

    fn read_corrections(
        &self,
        format: &ChatFormat,
        data: &Dataset,
    ) -> Result<Vec<TokenizedCorrection>, ImproveError> {
        let template = QuestionTemplate::from_config(self.run.config()).ok();
        let rows = CorrectionFormat {
            format,
            template: template.as_ref(),
        };
        let file = CorrectionsFile::new(self.run.folder(), rows);
        let mut corrections = file.read()?;

        normalize_label_case(&mut corrections, data);
        corrections
            .into_iter()
            .map(|correction| TokenizedCorrection::new(correction, format))
            .collect()
    }

    /// Stores the new adapter with the hashes of the prompts that it was trained on, and returns its name.
    fn adopt(
        &self,
        weights: &[u8],
        improver: &Improver<'_>,
        text: &TextModel,
    ) -> Result<String, ImproveError> {
        let peft = std::fs::read(self.adapter_folder.join(ADAPTER_CONFIG))?;
        let mut provenance = Provenance::find(&self.adapter_folder)?.unwrap_or_default();
        let frame = PromptFrame::new(self.run.config(), text);
        let trained = improver.trained_prompts();
        let hashes = trained.map(|prompt| PromptHash::new(frame.question(prompt)));
        provenance.prompts.extend(hashes);

        let files = [
            (ADAPTER_WEIGHTS, weights),
            (ADAPTER_CONFIG, &*peft),
            (PROVENANCE_FILE, &provenance.into_json(weights)?),
        ];
        let adapters = self.run.folder().join(ADAPTERS);
        Ok(adopt_improvement(&adapters, &files)?)
    }
}

/// A derived `learner.lr` may have been lowered for RL, so the rate of a new adapter takes its place.
fn peak_lr(run: &Run, hidden_size: usize) -> Result<f64, ImproveError> {
    let config = run.config();
    if let Some(journal) = run.journal() {
        let history = SettingsHistory::read(journal, run.folder())?;
        if !history.choices.contains("learner.lr") {
            return Ok(LR_FACTOR * config.base_lr(hidden_size));
        }
    }
    let run_lr = config.learner.lr;
    Ok(LR_FACTOR * run_lr.ok_or(ImproveError::NoLearningRate)?)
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
