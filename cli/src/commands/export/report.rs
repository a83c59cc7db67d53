//! Reports which adapter was exported, and how much of its update the merged weights keep.

use std::path::PathBuf;

use serde_json::{Value, json};
use tina_model::{Export, ExportDtype, Retention, Weights};

use crate::Failure;

/// What rounding has done to the weights of a merged model.
#[derive(Clone, Copy, Debug)]
pub(super) struct MergedWeights {
    pub(super) dtype: ExportDtype,
    /// This is `None` without an adapter, or if its update is zero.
    retention: Option<Retention>,
    /// A type that keeps the update, if `dtype` doesn't.
    suggested_dtype: Option<ExportDtype>,
}

impl MergedWeights {
    pub(super) fn measure(export: &Export, written: &dyn Weights) -> Result<Self, Failure> {
        let mut merged = Self {
            dtype: export.stored(),
            retention: export.retention(written)?,
            suggested_dtype: None,
        };
        if merged.is_lossy() {
            merged.suggested_dtype = export.faithful_dtype()?;
        }
        Ok(merged)
    }

    /// Whether the adapter's results can't be claimed for these weights.
    pub(super) fn is_lossy(self) -> bool {
        self.retention.is_some_and(|found| !found.is_faithful())
    }

    pub(super) fn measurement(self) -> Option<String> {
        let Retention { kept, noise } = self.retention?;
        // Strong noise dominates the projection, which then isn't a meaningful fraction.
        if self.is_lossy() && !(0.0..=1.0).contains(&kept) {
            return Some(format!(
                "the adapter's update is drowned in rounding noise of {noise:.1} times its norm"
            ));
        }
        Some(format!(
            "{:.1} % of the adapter's update is kept, with rounding noise of {noise:.1} times its norm",
            100.0 * kept
        ))
    }

    pub(super) fn warning(self) -> Option<String> {
        if !self.is_lossy() {
            return None;
        }
        let remedy = match self.suggested_dtype {
            Some(dtype) => format!("`--dtype {dtype}`"),
            None => "`--format peft`".to_owned(),
        };
        Some(format!(
            "{} is too coarse for this adapter's small update, so the export may not answer like the \
             trained model. Export with {remedy} to keep the update.",
            self.dtype
        ))
    }
}

pub(super) struct ExportReport {
    /// The adapter as the user named it, such as `best`.
    pub(super) adapter: String,
    /// The adapter's step, or 0 for the base model.
    pub(super) step: Option<u64>,
    /// The number of steps that the run has trained.
    pub(super) steps_done: Option<u64>,
    pub(super) merged: Option<MergedWeights>,
    pub(super) files: Vec<PathBuf>,
    /// The repository that the files were uploaded to.
    pub(super) url: Option<String>,
}

impl ExportReport {
    /// Prints to stderr, because scripts read the list of files from stdout.
    pub(super) fn print_summary(&self) {
        let mut line = format!("exported {}", self.subject());
        if let Some(merged) = self.merged {
            line += &format!(" in {}", merged.dtype);
        }
        if let Some(measurement) = self.merged.and_then(MergedWeights::measurement) {
            line += &format!(": {measurement}");
        }
        eprintln!("{line}");

        if let Some(warning) = self.merged.and_then(MergedWeights::warning) {
            eprintln!("warning: {warning}");
        }
    }

    fn subject(&self) -> String {
        let adapter = &self.adapter;
        match (self.step, self.steps_done) {
            (Some(0), _) => "the base model".to_owned(),
            (Some(step), Some(done)) => format!("step {step} of {done} (--adapter {adapter})"),
            (Some(step), None) => format!("step {step} ({adapter})"),
            (None, _) => format!("the adapter {adapter}"),
        }
    }

    pub(super) fn to_json(&self) -> Value {
        let files: Vec<_> = self
            .files
            .iter()
            .map(|file| file.to_string_lossy())
            .collect();
        let retention = self.merged.and_then(|merged| merged.retention);
        let suggested_dtype = self.merged.and_then(|merged| merged.suggested_dtype);
        json!({
            "files": files,
            "step": self.step,
            "dtype": self.merged.map(|merged| merged.dtype.to_string()),
            "update_kept": retention.map(|retention| retention.kept),
            "rounding_noise": retention.map(|retention| retention.noise),
            "lossy": self.merged.is_some_and(MergedWeights::is_lossy),
            "suggested_dtype": suggested_dtype.map(|dtype| dtype.to_string()),
            "url": self.url,
        })
    }
}
