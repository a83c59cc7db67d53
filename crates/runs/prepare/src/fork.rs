//! Checks that a config can continue another run from one of its steps, and finds what it changes.
//! Nothing is written until all checks have passed.

use std::collections::BTreeSet;

use tina_base::RoundId;
use tina_config::{Artifact, Mutability, RunConfig, RunLimit, SettingChange, TrainingStage};
use tina_data::PromptFrame;
use tina_run::{
    ProgramIdentity,
    changes::Change,
    folder::{ADAPTERS, JOURNAL_FILE},
    fork::{ForkPoint, ForkSource},
    improvement::current_improvement,
    journal::{JournalError, JournalReader, UnrecordedBatch},
    open::ChangedInput,
    provenance::PromptHash,
};
use tina_scoring::ProgramSnapshot;

use crate::{
    EarlierStart, Inputs, PrepareError,
    replay::{MissingInput, RecordedStep},
};

/// A config that can't continue the run and step of `--from`.
#[derive(Debug, thiserror::Error)]
#[error("--from {parent}: {source}")]
pub struct ForkError {
    parent: ForkSource,
    source: ForkRefusal,
}

#[derive(Debug, thiserror::Error)]
pub enum ForkRefusal {
    #[error("that isn't the folder of a run of `tina up`")]
    NotTrainingRun,
    #[error(
        "a fork continues its parent's adapter and optimiser, so these can't change:\n  {}\n\
         Restore the old values, or start a new run",
        list_changes(.settings, .input.as_ref())
    )]
    FixedSettings {
        settings: Vec<SettingChange>,
        input: Option<ChangedInput>,
    },
    #[error(
        "step {step} was {was} (sft.steps = {sft_steps}), and this config would make it {is}. Restore \
         the keys of [sft], or fork from before that step"
    )]
    OtherTrainingStage {
        step: u64,
        sft_steps: u64,
        was: TrainingStage,
        is: TrainingStage,
    },
    #[error(
        "run.steps is {steps}, but it counts the inherited steps too; set it above {inherited}"
    )]
    TooFewSteps { steps: u64, inherited: u64 },
    #[error("the inherited steps took {hours:.2} hours, which count towards {key}; set it higher")]
    TimeLimit { hours: f64, key: RunLimit },
    #[error(
        "data.pass_rate must be measured with the adapter of step {step}, which that run hasn't kept. \
         Fork from a step with a checkpoint ({checkpoints:?}), or first fork without changes and with \
         --set run.steps={step}, and then fork that run"
    )]
    NoAdapter { step: u64, checkpoints: Vec<u64> },
    #[error(
        "step {step} has no checkpoint, and rebuilding it needs {missing}, which this config \
         changes. Fork from a step with a checkpoint ({checkpoints:?}), or first fork without \
         that change and with --set run.steps={step}, and then fork that run"
    )]
    CannotReplay {
        step: u64,
        missing: MissingInput,
        checkpoints: Vec<u64>,
    },
}

fn list_changes(settings: &[SettingChange], input: Option<&ChangedInput>) -> String {
    let mut lines: Vec<String> = settings.iter().map(ToString::to_string).collect();
    lines.extend(input.map(ToString::to_string));
    lines.join("\n  ")
}

pub struct Fork {
    pub source: ForkSource,
    pub point: ForkPoint,
    /// Whether the inherited evaluations had other examples.
    pub has_other_held_out: bool,
    /// The step of the checkpoint from which the learner replays the remaining inherited steps.
    checkpoint: u64,
    pub warning: Option<String>,
}

/// The run that is forked, as of the step of the fork.
pub struct Parent<'a> {
    source: &'a ForkSource,
    earlier: &'a EarlierStart,
    journal: JournalReader,
    /// The config that the parent last started with.
    latest: &'a RunConfig,
}

impl<'a> Parent<'a> {
    pub fn open(source: &'a ForkSource, earlier: &'a EarlierStart) -> Result<Self, PrepareError> {
        let journal = source.open_journal()?;
        let is_training_run = journal.steps(0)?.len() as u64 == journal.steps_done()?;
        let (Some(latest), true) = (earlier.settings.latest(), is_training_run) else {
            return Err(refusal(source, ForkRefusal::NotTrainingRun));
        };
        Ok(Self {
            source,
            earlier,
            journal,
            latest,
        })
    }

    /// Makes the checks that don't depend on which examples are trained on.
    pub(crate) fn check_settings(&self, inputs: &Inputs) -> Result<(), PrepareError> {
        let config = &inputs.config;
        let mut fixed = SettingChange::between(self.latest, config);
        fixed.retain(|change| is_fixed(change, self.latest, config));
        let mut changed_inputs = inputs.record.changed_inputs().into_iter();
        let input = changed_inputs.find(|input| *input == ChangedInput::Tokenizer);
        if !fixed.is_empty() || input.is_some() {
            return Err(self.refusal(ForkRefusal::FixedSettings {
                settings: fixed,
                input,
            }));
        }

        for step in 1..=self.source.step {
            let earlier = self.config_of(step);
            let was = earlier.stage(step);
            let is = config.stage(step);
            if was != is {
                return Err(self.refusal(ForkRefusal::OtherTrainingStage {
                    step,
                    sft_steps: earlier.sft.steps,
                    was,
                    is,
                }));
            }
        }
        Ok(())
    }

    /// `inputs` must have the fork's final config and examples.
    pub(crate) fn plan(&self, inputs: &Inputs) -> Result<Fork, PrepareError> {
        let config = &inputs.config;
        let step = self.source.step;
        if config.run.steps < step {
            return Err(self.refusal(ForkRefusal::TooFewSteps {
                steps: config.run.steps,
                inherited: step,
            }));
        }
        let used = self.journal.counters_after(step)?;
        if let Some((limit, key)) = used.time_limit(config)
            && used.elapsed_seconds >= limit
        {
            let hours = used.elapsed_seconds / 3600.0;
            return Err(self.refusal(ForkRefusal::TimeLimit { hours, key }));
        }

        let parent_id = self.journal.run_id()?;
        let checkpoint = self.check_replay(inputs, &self.source.checkpoints(&parent_id))?;

        let before = self.config_of(step + 1);
        let mut settings = SettingChange::between(before, config);
        settings.retain(|change| {
            !(before.follows_length(&change.key) && config.follows_length(&change.key))
        });
        let mut changes = Vec::from_iter(settings.into_iter().map(Change::Setting));
        let has_other_data = self.journal.dataset_digest()? != inputs.data.digest();
        let mut contents = Vec::new();
        if has_other_data || inputs.record.changed_rows_warning().is_some() {
            contents.push("the dataset or its prompts".to_owned());
        }
        contents.extend(
            inputs
                .record
                .changed_inputs()
                .iter()
                .map(ToString::to_string),
        );
        let programs = ProgramSnapshot::take(config).identity;
        let edited = programs.changed_since(&self.programs_of(step)?);
        contents.extend(edited.into_iter().map(str::to_owned));
        changes.extend(contents.into_iter().map(Change::Content));

        Ok(Fork {
            source: self.source.clone(),
            point: ForkPoint {
                parent: self.source.name(),
                parent_id,
                step,
                changes,
            },
            has_other_held_out: self.has_other_held_out(inputs)?,
            checkpoint,
            warning: if has_other_data {
                self.overlap_warning(inputs)?
            } else {
                None
            },
        })
    }

    /// Checks that the steps since the nearest checkpoint can be replayed, and returns its step.
    fn check_replay(&self, inputs: &Inputs, checkpoints: &[u64]) -> Result<u64, PrepareError> {
        let last = self.source.step;
        let cannot_rebuild = |missing: MissingInput| {
            self.refusal(ForkRefusal::CannotReplay {
                step: last,
                missing,
                checkpoints: checkpoints.to_vec(),
            })
        };

        let nearest = checkpoints.iter().rfind(|step| **step <= last).copied();
        // A fork from step 0 keeps none of its parent's settings, so the initial seed would be lost.
        if last == 0 && nearest.is_none() && self.config_of(0).run.seed != inputs.config.run.seed {
            return Err(cannot_rebuild(MissingInput::Seed));
        }
        let nearest = nearest.unwrap_or(0);
        let current = inputs.stage(last);
        let changed = inputs.record.changed_inputs();
        for step in nearest + 1..=last {
            let recorded = RecordedStep {
                step,
                stage: self.earlier.settings.stage_of(step).unwrap_or(&current),
            };
            if recorded.needs_teacher() && changed.contains(&ChangedInput::Teacher) {
                return Err(cannot_rebuild(MissingInput::Teacher));
            }
            recorded.check_teacher(&current).map_err(cannot_rebuild)?;
            let record = self.journal.update(step)?;
            let config = &recorded.stage.config;
            let Some(batch) = UnrecordedBatch::read(&self.journal, step, config, record.as_ref())?
            else {
                continue;
            };

            // SFT targets end with a stop token.
            let has_other_targets =
                batch.needs_examples(config) && changed.contains(&ChangedInput::StopTokens);
            if has_other_targets
                || batch
                    .prompts(recorded.stage, &current, &inputs.data)
                    .is_none()
            {
                return Err(cannot_rebuild(MissingInput::Examples));
            }
        }
        Ok(nearest)
    }

    /// Whether the parent's pass rates hold for `config`, as long as the examples are the same.
    pub fn keeps_pass_rates(&self, config: &RunConfig) -> bool {
        let mut changes = SettingChange::between(self.latest, config).into_iter();
        !changes.any(|change| change.invalidates(config).contains(&Artifact::PassRates))
    }

    /// Returns the weights that the fork starts from, to measure its pass rates.
    pub fn adapter(&self) -> Result<Vec<u8>, PrepareError> {
        let missing = ForkRefusal::NoAdapter {
            step: self.source.step,
            checkpoints: self.source.checkpoints(&self.journal.run_id()?),
        };
        self.source
            .read_adapter()?
            .ok_or_else(|| self.refusal(missing))
    }

    fn has_other_held_out(&self, inputs: &Inputs) -> Result<bool, PrepareError> {
        let Some(evaluated) = self.journal.evals()?.pop() else {
            return Ok(false);
        };
        if self.journal.dataset_digest()? == inputs.data.digest() {
            // Only the fields that rewards read can differ, such as a problem's tests.
            return Ok(inputs.record.changed_rows_warning().is_some());
        }
        let was = self.journal.held_out_prompts(&evaluated)?;
        let was = was.iter().map(|row| (&row.tokens, row.reference.as_str()));
        let is = inputs.data.held_out(inputs.config.eval_examples());
        Ok(!was.eq(is.iter().map(|one| (&one.tokens, one.reference.text()))))
    }

    /// Another dataset or seed may hold out examples that the inherited steps were trained on.
    fn overlap_warning(&self, inputs: &Inputs) -> Result<Option<String>, PrepareError> {
        let mut trained = BTreeSet::new();
        for step in 1..=self.source.step {
            let frame = PromptFrame::new(self.config_of(step), &inputs.text);
            let rows = self.journal.prompts(RoundId::train(step))?;
            trained.extend(
                rows.iter()
                    .map(|row| PromptHash::new(frame.question(&row.text))),
            );
        }

        let frame = PromptFrame::new(&inputs.config, &inputs.text);
        let held_out = inputs.data.held_out(inputs.config.eval_examples());
        let hashes = held_out
            .iter()
            .map(|one| PromptHash::new(frame.question(&one.text)));
        let seen = hashes.filter(|hash| trained.contains(hash)).count();
        Ok((seen > 0).then(|| {
            format!(
                "the inherited steps were trained on {seen} of the fork's {} held-out examples, so its \
                 results are optimistic. The parent's data.held_out_seed or a data.held_out_source \
                 keeps them apart",
                held_out.len()
            )
        }))
    }

    /// Returns the programs that have scored `step`. The parent may have gone on with edited ones.
    fn programs_of(&self, step: u64) -> Result<ProgramIdentity, PrepareError> {
        Ok(match self.journal.update(step.max(1))? {
            Some(record) if !record.program_digests.is_empty() => {
                ProgramIdentity::from_json(&record.program_digests)
            }
            _ => self.earlier.programs.clone(),
        })
    }

    fn config_of(&self, step: u64) -> &RunConfig {
        self.earlier.settings.config_of(step).unwrap_or(self.latest)
    }

    fn refusal(&self, reason: ForkRefusal) -> PrepareError {
        refusal(self.source, reason)
    }
}

impl Fork {
    /// Tells the user what the fork changes, and what the learner does first.
    pub(crate) fn notes(&self) -> Vec<String> {
        let mut notes = vec![self.point.to_string()];
        if self.checkpoint < self.point.step {
            notes.push(format!(
                "step {} has no checkpoint, so the learner first replays the steps from {} on, \
                 without sampling",
                self.point.step,
                self.checkpoint + 1
            ));
        }
        if let Some(name) = current_improvement(&self.source.folder.join(ADAPTERS)) {
            notes.push(format!(
                "the fork gets its parent's corrections, but not the adapter {name} that `tina improve` \
                 made of them; run `tina improve` again when the fork has ended"
            ));
        }
        notes
    }
}

/// Fails if a resumed run has changes that a fork would refuse too, so that no fork is suggested.
pub(crate) fn refuse_unless_forkable(
    earlier: &EarlierStart,
    inputs: &Inputs,
    fingerprint: &str,
) -> Result<(), PrepareError> {
    let folder = inputs.config.run_dir();
    let Some(journal) = JournalReader::open(&folder.join(JOURNAL_FILE))? else {
        return Ok(());
    };
    let resumable = journal.check_resumable(fingerprint, None);
    if resumable.is_ok() {
        check_trained_stages(earlier, &inputs.config)?;
    }
    let Err(JournalError::Changed {
        message,
        can_fork: true,
    }) = resumable
    else {
        return Ok(());
    };

    let source = ForkSource {
        folder,
        step: earlier.steps_done,
    };
    let planned = Parent::open(&source, earlier).and_then(|parent| {
        parent.check_settings(inputs)?;
        parent.plan(inputs)
    });
    let Err(PrepareError::Fork(error)) = planned else {
        return Ok(());
    };
    // The suggested command gets more steps.
    if matches!(error.source, ForkRefusal::TooFewSteps { .. }) {
        return Ok(());
    }

    let message = format!("{message}\nA fork would be refused too: {}", error.source);
    Err(JournalError::Changed {
        message,
        can_fork: false,
    }
    .into())
}

/// A run of SFT alone may change `sft.steps`, but its trained steps keep their stages.
fn check_trained_stages(earlier: &EarlierStart, config: &RunConfig) -> Result<(), JournalError> {
    for step in 1..=earlier.steps_done {
        if let Some(trained) = earlier.settings.config_of(step)
            && trained.stage(step) != config.stage(step)
        {
            let was = earlier.settings.latest().unwrap_or(trained).sft.steps;
            return Err(JournalError::Changed {
                message: format!(
                    "{}: sft.steps: was {was}, is {}, but step {step} has already been trained in another \
                     stage. Restore the old value, or start a new run",
                    config.run_dir().display(),
                    config.sft.steps
                ),
                can_fork: false,
            });
        }
    }
    Ok(())
}

fn refusal(parent: &ForkSource, source: ForkRefusal) -> PrepareError {
    let parent = parent.clone();
    ForkError { parent, source }.into()
}

/// Local weights have been compared by their digest, and models on the Hub are known by their names.
fn is_fixed(change: &SettingChange, was: &RunConfig, is: &RunConfig) -> bool {
    let is_on_hub = |config: &RunConfig| config.model.source.starts_with("hf:");
    if change.key == "model.source" {
        return is_on_hub(was) && is_on_hub(is);
    }
    change.rule().allowed == Mutability::Never
}
