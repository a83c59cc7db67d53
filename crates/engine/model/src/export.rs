//! Merges an adapter into its base model and exports the result for other programs: as a folder for
//! `transformers`, or as a GGUF file for llama.cpp.
//!
//! A merged matrix is `W + scale · B A`, summed in f32 and rounded once to the type in which it is
//! stored. Rounding is stochastic, because rounding to nearest would turn a weight with a small
//! update back into W. The whole model is in memory while it is written.

use std::path::Path;

use candle_core::DType;

use crate::{
    adapter::{Adapter, AdapterFolder},
    device::Device,
    merged::Merged,
    retention::Retention,
};
use tina_model_files::{
    ExportDtype, ModelError, Result, SamplingDefaults, gguf, hf_folder,
    lora::LoraModule,
    rounded,
    source::{self, DownloadScope, ModelLocation, ModelSource, OpenedModel, TextModel},
    weights::Weights,
};

/// A model to be written, with the adapter to merge into it.
#[derive(Debug)]
pub struct Export {
    place: ModelLocation,
    model: OpenedModel,
    adapter: Option<Adapter>,
    stored: ExportDtype,
    sampling: Option<SamplingDefaults>,
}

impl Export {
    /// Opens a model. `stored` is the dtype in which to export its matrices. With `None` they keep
    /// their dtype, and quantized ones become f16.
    ///
    /// # Errors
    /// Fails if the model or the adapter can't be read, or if they are incompatible.
    pub fn open(
        source: &ModelSource,
        adapter: Option<&AdapterFolder>,
        stored: Option<ExportDtype>,
    ) -> Result<Self> {
        Self::new(source::open(source)?, source, adapter, stored)
    }

    /// Like [`Export::open`], for a model that has been opened from `source`.
    pub fn new(
        model: OpenedModel,
        source: &ModelSource,
        adapter: Option<&AdapterFolder>,
        stored: Option<ExportDtype>,
    ) -> Result<Self> {
        let config = &model.text.config;
        if config.transformers.is_some() {
            return Err(ModelError::Unsupported(
                "only transformers implements this model, so Tina can't merge an adapter into it. Export the adapter \
                 with `--format peft`, and call PEFT's merge_and_unload on the model in float32"
                    .to_owned(),
            ));
        }
        let adapter = adapter.map(|adapter| adapter.load(config, &Device::Cpu));
        Ok(Self {
            place: source::locate(source, DownloadScope::All)?,
            adapter: adapter.transpose()?,
            stored: stored.map_or_else(|| original_dtype(&model), Ok)?,
            sampling: None,
            model,
        })
    }

    /// The type in which matrices are written.
    pub fn stored(&self) -> ExportDtype {
        self.stored
    }

    /// The model's config, tokenizer and chat template. Changes to them are included in the export.
    pub fn text_mut(&mut self) -> &mut TextModel {
        &mut self.model.text
    }

    /// Replaces the base model's default sampling parameters in the export.
    pub fn set_sampling_defaults(&mut self, sampling: SamplingDefaults) {
        self.sampling = Some(sampling);
    }

    /// Writes `config.json`, `model.safetensors` and the tokenizer's files into an existing folder.
    ///
    /// # Errors
    /// Fails if a file can't be written, or the folder format doesn't support the dtype or a
    /// feature of the model.
    pub fn write_folder(&self, folder: &Path) -> Result<()> {
        let dtype = float_dtype(self.stored)?;
        let merged = self.merged(self.stored);
        hf_folder::write(folder, &self.place, &self.model.text, &merged, dtype)?;
        match &self.sampling {
            Some(sampling) => hf_folder::set_sampling_defaults(folder, sampling),
            None => Ok(()),
        }
    }

    /// Writes a GGUF file. If the model came from a GGUF file, its metadata stays as it is. So do the
    /// tensors without an adapter, unless the export quantizes them to fewer bits.
    ///
    /// # Errors
    /// Fails if the file can't be written, or GGUF doesn't support a feature of the model.
    pub fn write_gguf(&self, file: &Path, name: &str) -> Result<()> {
        let (text, merged) = (&self.model.text, self.merged(self.stored));
        let sampling = self.sampling.as_ref();
        match &self.place {
            ModelLocation::Gguf(source) => {
                let changes = |name: &str| merged.changes(name);
                gguf::rewrite(file, source, text, &merged, changes, self.stored, sampling)
            }
            ModelLocation::Folder(_) => {
                gguf::write(file, name, text, &merged, self.stored, sampling)
            }
        }
    }

    /// Measures how much of the adapter's update is in the weights that were read back from an export.
    /// Returns `None` if there is no update.
    pub fn retention(&self, written: &dyn Weights) -> Result<Option<Retention>> {
        if self.adapter.is_none() {
            return Ok(None);
        }
        let load = |name: &str, shape: &[usize]| written.load(name, shape);
        Retention::measure(&self.model.text.config, &self.merged(self.stored), load)
    }

    /// Tries the types that are more precise than the export's, and returns the smallest that keeps
    /// the update.
    pub fn faithful_dtype(&self) -> Result<Option<ExportDtype>> {
        let candidates: &[ExportDtype] = match self.stored {
            ExportDtype::F32 => &[],
            ExportDtype::F16 => &[ExportDtype::F32],
            _ => &[ExportDtype::F16, ExportDtype::F32],
        };
        for &candidate in candidates {
            let dtype = float_dtype(candidate)?;
            let merged = self.merged(candidate);
            let load =
                |name: &str, shape: &[usize]| rounded(name, &merged.load(name, shape)?, dtype);
            match Retention::measure(&self.model.text.config, &merged, load) {
                Ok(Some(retention)) if retention.is_faithful() => return Ok(Some(candidate)),
                // A type is unsupported if a weight exceeds its range.
                Ok(_) | Err(ModelError::Unsupported(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn merged(&self, stored: ExportDtype) -> Merged<'_> {
        Merged::new(self.model.weights.as_ref(), self.adapter.as_ref(), stored)
    }
}

fn float_dtype(stored: ExportDtype) -> Result<DType> {
    match stored {
        ExportDtype::F32 => Ok(DType::F32),
        ExportDtype::F16 => Ok(DType::F16),
        ExportDtype::Bf16 => Ok(DType::BF16),
        ExportDtype::Q8_0 | ExportDtype::Q6K | ExportDtype::Q4KM => {
            Err(ModelError::Unsupported(format!(
                "{stored} is a GGUF-only quantization; export to a file that ends in .gguf, or use f16, bf16 or \
                 f32 for a folder"
            )))
        }
    }
}

/// The dtype of a model's matrices, or f16 if they are quantized.
fn original_dtype(model: &OpenedModel) -> Result<ExportDtype> {
    let name = "model.layers.0.self_attn.q_proj.weight";
    let (inner, outer) = model.text.config.widths(0, LoraModule::Q);
    if model.weights.is_quantised(name) {
        return Ok(ExportDtype::F16);
    }
    Ok(match model.weights.load(name, &[outer, inner])?.dtype() {
        DType::BF16 => ExportDtype::Bf16,
        DType::F16 => ExportDtype::F16,
        _ => ExportDtype::F32,
    })
}
