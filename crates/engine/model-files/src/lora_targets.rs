//! The linear layers of a model that an adapter has LoRA weights for, as PEFT sees them.

use itertools::Itertools as _;
use serde::{Deserialize, Serialize};

use crate::{
    config::{ModelConfig, StoredMatrix, TransformersModel},
    error::{ModelError, Result},
    lora::{LoraConfig, LoraModule, modules_named},
};

/// A linear layer with one A `[rank, inner]` and one B `[outer, rank]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoraTarget {
    /// The layer's name in transformers, such as `model.layers.0.self_attn.q_proj`.
    pub path: String,
    pub inner: usize,
    pub outer: usize,
    /// The projections that Tina's own backends see in the layer's rows: three for a fused
    /// `qkv_proj`, and none for a model that only transformers implements.
    #[serde(skip)]
    pub parts: Vec<LoraPart>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoraPart {
    pub layer: usize,
    pub module: LoraModule,
    pub rows: usize,
}

impl LoraTarget {
    /// The layer's name in PEFT's `target_modules`.
    pub fn name(&self) -> &str {
        self.path.rsplit('.').next().unwrap_or(&self.path)
    }

    /// PEFT's names of A and B.
    pub fn tensor_names(&self) -> [String; 2] {
        ["A", "B"].map(|side| format!("base_model.model.{}.lora_{side}.weight", self.path))
    }
}

impl ModelConfig {
    /// Whether decoder layers may have linear layers that `lora.target_modules` can't name.
    pub fn has_unnamed_modules(&self) -> bool {
        self.transformers.is_some() || self.per_layer_input_size > 0
    }

    fn stored_matrices(&self, layer: usize) -> Vec<StoredMatrix> {
        let mut matrices = self
            .architecture
            .family()
            .names
            .matrices(self.kind_of(layer));
        let unnamed = [LoraModule::PerLayerGate, LoraModule::PerLayerProjection];
        matrices.extend(unnamed.map(|module| StoredMatrix {
            path: module.path(),
            modules: vec![module],
        }));
        matrices.retain(|matrix| self.has_module(layer, matrix.modules[0]));
        matrices
    }
}

impl LoraConfig {
    /// Lists the adapted layers of a model, in the order of an adapter's parameters.
    ///
    /// # Errors
    /// Fails if the config is out of range, or its target modules don't fit the model.
    pub fn targets(&self, model: &ModelConfig) -> Result<Vec<LoraTarget>> {
        self.check()?;
        if let Some(model) = &model.transformers {
            return self.targets_in_transformers(model);
        }
        let names = model.architecture.family().names;
        let is_adapted = |module: &LoraModule| self.adapts(*module);
        let mut targets = Vec::new();
        for layer in 0..model.layers {
            for matrix in model.stored_matrices(layer) {
                if !matrix.modules.iter().any(is_adapted) {
                    continue;
                }
                if !matrix.modules.iter().all(is_adapted) {
                    return Err(ModelError::Adapter(format!(
                        "{} are fused into one matrix in this model ({}): list all of them in lora.target_modules, or none",
                        matrix.modules.iter().join(" and "),
                        matrix.path
                    )));
                }
                let part = |&module: &LoraModule| LoraPart {
                    layer,
                    module,
                    rows: model.widths(layer, module).1,
                };
                let parts: Vec<LoraPart> = matrix.modules.iter().map(part).collect();
                targets.push(LoraTarget {
                    path: names.in_transformers(layer, &matrix.path),
                    inner: model.widths(layer, matrix.modules[0]).0,
                    outer: parts.iter().map(|part| part.rows).sum(),
                    parts,
                });
            }
        }
        Ok(targets)
    }

    /// The list of all modules stands for all linear layers, whatever the model calls them.
    fn targets_in_transformers(&self, model: &TransformersModel) -> Result<Vec<LoraTarget>> {
        let is_adapted = |module: &LoraModule| self.target_modules.contains(module);
        let mut targets = model.linears.clone();
        if LoraModule::ALL.iter().all(is_adapted) && !targets.is_empty() {
            return Ok(targets);
        }
        targets.retain(|target| {
            modules_named(target.name()).is_some_and(|modules| modules.iter().all(is_adapted))
        });
        let found: Vec<LoraModule> = targets
            .iter()
            .filter_map(|target| modules_named(target.name()))
            .flatten()
            .collect();
        match self
            .target_modules
            .iter()
            .find(|module| !found.contains(module))
        {
            None => Ok(targets),
            Some(missing) => Err(ModelError::Adapter(format!(
                "this model has no {missing}; remove lora.target_modules to adapt all its linear layers ({})",
                model
                    .linears
                    .iter()
                    .map(LoraTarget::name)
                    .unique()
                    .join(", ")
            ))),
        }
    }

    /// Like [`LoraConfig::check_is`], but accepts other target modules if they are the same layers of
    /// this model.
    pub fn check_is_for(&self, config: &Self, model: &ModelConfig) -> Result<()> {
        let mut own = self.clone();
        if self
            .targets(model)
            .is_ok_and(|targets| config.targets(model).ok() == Some(targets))
        {
            own.target_modules.clone_from(&config.target_modules);
        }
        own.check_is(config)
    }
}
