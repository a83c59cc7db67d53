//! Lists checkpoints.

use serde_json::{Value, json};
use tina_model::LoraModule;
use tina_net::http::{HttpError, now};

use crate::{
    service::Service,
    store::{CheckpointInfo, TinkerPath},
};

impl Service {
    pub(crate) fn training_runs(&self) -> Value {
        let runs = self.store.runs();
        let runs: Vec<Value> = runs.iter().filter_map(|run| self.run(run)).collect();
        json!({"cursor": cursor(runs.len()), "training_runs": runs})
    }

    pub(crate) fn training_run(&self, run: &str) -> Result<Value, HttpError> {
        self.run(run)
            .ok_or_else(|| HttpError::new(404, format!("there is no training run {run}")))
    }

    pub(crate) fn checkpoints_of(&self, run: &str) -> Value {
        json!({"checkpoints": self.listed(run)})
    }

    pub(crate) fn checkpoints(&self) -> Value {
        let runs = self.store.runs();
        let all: Vec<Value> = runs.iter().flat_map(|run| self.listed(run)).collect();
        json!({"cursor": cursor(all.len()), "checkpoints": all})
    }

    /// Returns the LoRA settings that a client needs to resume training from a checkpoint.
    pub(crate) fn weights_info(&self, place: &TinkerPath) -> Result<Value, HttpError> {
        let (weights, about) = self.store.read(place, false)?;
        let has = |module| weights.lora.target_modules.contains(&module);
        Ok(json!({
            "base_model": about.base_model, "is_lora": true, "lora_rank": weights.lora.rank,
            "train_mlp": has(LoraModule::Up), "train_attn": has(LoraModule::Q), "train_unembed": false,
        }))
    }

    fn listed(&self, run: &str) -> Vec<Value> {
        let one = |(place, about, bytes): (TinkerPath, CheckpointInfo, u64)| {
            json!({
                "checkpoint_id": format!("{}/{}", place.kind.folder(), place.name),
                "checkpoint_type": place.kind.names().0,
                "time": date(about.created), "tinker_path": place.to_string(), "size_bytes": bytes,
                "expires_at": about.expires.map(date),
            })
        };
        let all = self.store.checkpoints(run, now());
        all.into_iter().map(one).collect()
    }

    /// Describes a training run, based on its latest checkpoint.
    fn run(&self, run: &str) -> Option<Value> {
        let (place, about, _) = self.store.checkpoints(run, now()).pop()?;
        let (weights, _) = self.store.read(&place, false).ok()?;
        Some(json!({
            "training_run_id": run, "base_model": about.base_model, "model_owner": "me", "is_lora": true,
            "corrupted": false, "lora_rank": weights.lora.rank, "last_request_time": date(about.created),
            "user_metadata": about.user_metadata, "last_checkpoint": self.listed(run).pop(),
        }))
    }
}

fn cursor(count: usize) -> Value {
    json!({"offset": 0, "limit": count, "total_count": count})
}

pub(crate) fn date(seconds: u64) -> String {
    let date = chrono::DateTime::from_timestamp(seconds as i64, 0);
    date.map(|date| date.to_rfc3339()).unwrap_or_default()
}
