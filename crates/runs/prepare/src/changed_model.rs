//! Refuses to resume a run on another base model, and says what has changed.

use std::collections::BTreeSet;

use serde_json::Value;
use tina_config::{RunConfig, SettingChange};
use tina_model::ModelSource;
use tina_run::{
    journal::is_same_on_hub,
    open::{local_model_config, local_model_digest},
};

use crate::{EarlierStart, PrepareError, model_error};

/// A resumed run's base model is not the one that it was trained on. The fields `found` and
/// `recorded` are digests.
#[derive(Debug, thiserror::Error)]
pub enum ChangedModel {
    #[error(
        "model.source: {is} has other weights or another config.json than {was}, which the run was trained on (digest \
         {found:.12} instead of {recorded:.12}). Name a revision that has the same files, or start a new run"
    )]
    Revision {
        was: String,
        is: String,
        found: String,
        recorded: String,
    },
    #[error(
        "model.source: {name} is not the base model that the run began with: its weights or its config.json \
         differ (digest {found:.12} instead of {recorded:.12}){}. Restore the model's files, or start a new run, \
         which lora.init_from can give this run's adapter{}",
        list_edits(.edits),
        context_remedy(.edits)
    )]
    Files {
        name: String,
        found: String,
        recorded: String,
        /// The fields of `config.json` that differ, as far as the run has recorded them.
        edits: Vec<SettingChange>,
    },
}

fn list_edits(edits: &[SettingChange]) -> String {
    let list = edits.iter().map(|edit| format!("; {edit}"));
    list.collect::<Vec<_>>().concat()
}

fn context_remedy(edits: &[SettingChange]) -> String {
    let edit_of = |field: &str| edits.iter().find(|edit| edit.key == field);
    let Some(length) = edit_of("max_position_embeddings") else {
        return String::new();
    };
    let scaling = match edit_of("rope_scaling").or(edit_of("rope_parameters")) {
        Some(_) => "",
        None => " --set model.rope_scaling=none",
    };
    format!(
        ". For a longer context, restore config.json, and fork the run with --set model.context_length={}{scaling}",
        length.is
    )
}

/// Fails if a resumed run's model has moved to a commit with other weights.
pub(crate) fn check_new_commit(
    config: &RunConfig,
    earlier: &EarlierStart,
) -> Result<(), PrepareError> {
    let (Some(latest), Some(recorded)) = (earlier.settings.latest(), &earlier.model_digest) else {
        return Ok(());
    };
    let (was, is) = (&latest.model.source, &config.model.source);
    if earlier.is_of_parent || was == is || !is_same_on_hub(was, is) {
        return Ok(());
    }

    let source: ModelSource = is.parse().map_err(model_error(config))?;
    let found = tina_model::open(&source)
        .map_err(model_error(config))?
        .digest;
    if found == *recorded {
        return Ok(());
    }
    let changed = ChangedModel::Revision {
        was: was.clone(),
        is: is.clone(),
        found,
        recorded: recorded.clone(),
    };
    Err(changed.into())
}

/// Fails if a resumed run has other weights. The learner would refuse them too, but by then the
/// run's `config.toml` would name them.
pub(crate) fn check_weights(
    config: &RunConfig,
    earlier: &EarlierStart,
) -> Result<(), ChangedModel> {
    let Some(recorded) = &earlier.model_digest else {
        return Ok(());
    };
    let Some(found) = local_model_digest(&config.model.source).filter(|found| found != recorded)
    else {
        return Ok(());
    };
    Err(ChangedModel::Files {
        name: config.model.source.clone(),
        found,
        recorded: recorded.to_owned(),
        edits: edited_fields(config, earlier),
    })
}

fn edited_fields(config: &RunConfig, earlier: &EarlierStart) -> Vec<SettingChange> {
    let was = earlier.origin.as_ref().map(|origin| &origin.model_config);
    let Some(was) = was.filter(|was| !was.is_empty()) else {
        return Vec::new();
    };
    let is = local_model_config(&config.model.source);
    let text = |value: Option<&Value>| value.map_or("unset".to_owned(), Value::to_string);

    let mut edits = Vec::new();
    for key in BTreeSet::from_iter(was.keys().chain(is.keys())) {
        if was.get(key) != is.get(key) {
            edits.push(SettingChange {
                key: key.clone(),
                was: text(was.get(key)),
                is: text(is.get(key)),
            });
        }
    }
    edits
}
