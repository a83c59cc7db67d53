//! Reports which adapter was exported, and how much of its update the merged weights keep.

use std::path::PathBuf;

use tina_model::{Export, ExportDtype, Retention, Weights};

use crate::ExportError;

/// What rounding has done to the weights of a merged model.
#[derive(Clone, Copy, Debug)]
pub struct MergedWeights {
    pub dtype: ExportDtype,
    /// This is `None` without an adapter, or if its update is zero.
    pub retention: Option<Retention>,
    /// A type that keeps the update, if `dtype` doesn't.
    pub suggested_dtype: Option<ExportDtype>,
}

impl MergedWeights {
    pub(crate) fn measure(export: &Export, written: &dyn Weights) -> Result<Self, ExportError> {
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
    pub fn is_lossy(self) -> bool {
        self.retention.is_some_and(|found| !found.is_faithful())
    }

    pub fn measurement(self) -> Option<String> {
        let Retention { kept, noise } = self.retention?;
        // Strong noise dominates the projection, which then isn't a meaningful fraction.
        if self.is_lossy() && !(0.0..=1.1).contains(&kept) {
            return Some(format!(
                "the adapter's update is drowned in rounding noise of {noise:.1} times its norm"
            ));
        }
        Some(format!(
            "{:.1} % of the adapter's update is kept, with rounding noise of {noise:.1} times its norm",
            100.0 * kept
        ))
    }

    pub fn warning(self) -> Option<String> {
        if !self.is_lossy() {
            return None;
        }
        let remedy = self.remedy();
        Some(format!(
            "{} is too coarse for this adapter's small update, so the export may not answer like the \
             trained model. Export with {remedy} to keep the update.",
            self.dtype
        ))
    }

    pub(crate) fn remedy(self) -> String {
        match self.suggested_dtype {
            Some(dtype) => format!("`--dtype {dtype}`"),
            None => "`--format peft`".to_owned(),
        }
    }
}

/// The result of an export.
#[derive(Clone, Debug)]
pub struct ExportReport {
    /// The name of the run, or of the adapter's folder.
    pub name: String,
    /// The adapter's step, or 0 for the base model.
    pub step: Option<u64>,
    /// The number of steps that the run has trained.
    pub steps_done: Option<u64>,
    /// This is `None` if only the adapter was exported.
    pub merged: Option<MergedWeights>,
    /// Each file's name in a repository, and its path.
    pub files: Vec<(String, PathBuf)>,
}
