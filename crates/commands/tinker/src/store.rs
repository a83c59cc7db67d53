//! Stores checkpoints on disk. `tinker://RUN/weights/NAME` is the folder `RUN/weights/NAME`, which
//! has an adapter in PEFT format and the optimizer state.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    str::FromStr,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tina_base::atomic_file::replace_file;
use tina_config::RunConfig;
use tina_model::{
    ADAPTER_CONFIG, ADAPTER_WEIGHTS, AdapterFolder, LoraConfig, ModelConfig, ModelSource,
};
use tina_net::http::HttpError;
use tina_run::atomic::{recover_folders, remove_folder, replace_folder};
use tina_trainer::SavedTrainer;

const MOMENTS: &str = "optimizer.safetensors";
const ABOUT: &str = "checkpoint.json";
/// The folder for temporary adapter snapshots, which clients save for sampling without giving them
/// a name.
const SNAPSHOTS: &str = ".snapshots";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SaveKind {
    /// A checkpoint for resuming training, which includes the optimizer state.
    Training,
    Sampler,
    External,
}

impl SaveKind {
    const ALL: [Self; 3] = [Self::Training, Self::Sampler, Self::External];

    /// The name of the folder for a run's checkpoints of this kind, which is also part of their
    /// paths.
    pub(crate) fn folder(self) -> &'static str {
        match self {
            Self::Training => "weights",
            Self::Sampler => "sampler_weights",
            Self::External => "external_weights",
        }
    }

    /// Returns the `checkpoint_type` in listings, and the name of the API call that saves this kind
    /// of checkpoint.
    pub(crate) fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Training => ("training", "save_weights"),
            Self::Sampler => ("sampler", "save_weights_for_sampler"),
            Self::External => ("external", "save_weights_external"),
        }
    }
}

/// Returns the Unix time at which a checkpoint expires, `ttl_seconds` after `now`. The result is
/// capped, because clients can't parse dates beyond the year 9999.
pub(crate) fn expiry(now: u64, ttl_seconds: u64) -> u64 {
    const END_OF_9999: u64 = 253_402_300_799;
    now.saturating_add(ttl_seconds).min(END_OF_9999)
}

/// The name of a checkpoint: `tinker://RUN/KIND/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TinkerPath {
    /// The id of the model (training run) that saved the checkpoint.
    pub(crate) run: String,
    pub(crate) kind: SaveKind,
    pub(crate) name: String,
}

/// The contents of `checkpoint.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct CheckpointInfo {
    pub(crate) base_model: String,
    pub(crate) updates: u64,
    /// The checkpoint's creation time, in Unix seconds.
    pub(crate) created: u64,
    /// The time after which the checkpoint may be deleted, in Unix seconds.
    pub(crate) expires: Option<u64>,
    pub(crate) user_metadata: Option<Value>,
}

fn is_name(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-_.:=+@".contains(c);
    (1..=128).contains(&name.len()) && !name.starts_with('.') && name.chars().all(fits)
}

impl TinkerPath {
    /// Validates the components of a checkpoint path. `kind` must be `weights`, `sampler_weights`
    /// or `external_weights`.
    pub(crate) fn checked(run: &str, kind: &str, name: &str) -> Result<Self, HttpError> {
        let Some(kind) = SaveKind::ALL
            .into_iter()
            .find(|known| known.folder() == kind)
        else {
            return Err(HttpError::bad_request(format!(
                "{kind:?}: the checkpoint type must be weights, sampler_weights or external_weights"
            )));
        };
        if !is_name(run) || !is_name(name) {
            let problem = format!(
                "{name:?}: a checkpoint's name must have 1 to 128 characters from letters, digits \
                 and -_.:=+@"
            );
            return Err(HttpError::bad_request(problem));
        }
        Ok(Self {
            run: run.to_owned(),
            kind,
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for TinkerPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { run, kind, name } = self;
        write!(f, "tinker://{run}/{}/{name}", kind.folder())
    }
}

impl FromStr for TinkerPath {
    type Err = HttpError;

    fn from_str(path: &str) -> Result<Self, HttpError> {
        let parts = path
            .strip_prefix("tinker://")
            .map(|rest| rest.split('/').collect::<Vec<_>>());
        match parts.as_deref() {
            Some([run, kind, name]) => Self::checked(run, kind, name),
            _ => Err(HttpError::bad_request(format!(
                "{path:?} is not a path of the form tinker://RUN/weights/NAME"
            ))),
        }
    }
}

/// The folder of all checkpoints.
#[derive(Clone, Debug)]
pub(crate) struct Checkpoints {
    folder: PathBuf,
    source: ModelSource,
    model: ModelConfig,
}

impl Checkpoints {
    /// Opens the folder of checkpoints for the base model `source`, and removes the snapshots of
    /// earlier processes.
    pub(crate) fn open(folder: &Path, source: ModelSource, model: ModelConfig) -> io::Result<Self> {
        // The path must be absolute, because the working directory may change before an engine
        // reads from it.
        let folder = std::path::absolute(folder)?;
        tina_base::private_folder::create(&folder)?;
        remove_snapshots(&folder)?;
        for run in names(&folder) {
            let kinds = SaveKind::ALL.map(|kind| folder.join(&run).join(kind.folder()));
            let mut there = kinds.iter().filter(|kind| kind.is_dir());
            there.try_for_each(|kind| recover_folders(kind))?;
        }
        Ok(Self {
            folder,
            source,
            model,
        })
    }

    pub(crate) fn run(&self, run: &str) -> PathBuf {
        self.folder.join(run)
    }

    /// Builds the config file for a run's folder. It has only the run name, the model and the LoRA
    /// settings.
    pub(crate) fn config(&self, run: &str, lora: &LoraConfig) -> Result<String, HttpError> {
        let config = RunConfig::for_adapter(run, &self.source.to_string(), lora);
        Ok(config.map_err(HttpError::internal)?.to_toml())
    }

    pub(crate) fn folder(&self, place: &TinkerPath) -> PathBuf {
        let TinkerPath { run, kind, name } = place;
        self.run(run).join(kind.folder()).join(name)
    }

    pub(crate) fn snapshot(&self, digest: &str) -> PathBuf {
        self.folder.join(SNAPSHOTS).join(digest)
    }

    /// Writes a checkpoint atomically.
    pub(crate) fn write(
        &self,
        folder: &Path,
        weights: &SavedTrainer,
        about: &CheckpointInfo,
        overwrite: bool,
    ) -> Result<(), HttpError> {
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        if folder.exists() && !overwrite {
            return Err(HttpError::bad_request(format!(
                "there is a checkpoint {name} already; overwrite=True replaces it"
            )));
        }
        let peft_config = weights.lora.peft_json(&self.source, &self.model);
        let about = serde_json::to_vec_pretty(about).map_err(HttpError::internal)?;
        let mut files: Vec<(&str, &[u8])> = vec![
            (ADAPTER_WEIGHTS, &weights.adapter),
            (ADAPTER_CONFIG, peft_config.as_bytes()),
            (ABOUT, &about),
        ];
        if let Some((_, moments)) = &weights.optimizer {
            files.push((MOMENTS, moments));
        }
        replace_folder(folder, &files).map_err(|error| {
            HttpError::internal(format!("{}: can't be written: {error}", folder.display()))
        })
    }

    /// Reads a checkpoint. With `optimizer` it also reads Adam's moments, and fails if they are
    /// missing.
    pub(crate) fn read(
        &self,
        place: &TinkerPath,
        optimizer: bool,
    ) -> Result<(SavedTrainer, CheckpointInfo), HttpError> {
        let folder = self.folder(place);
        let about = self.checkpoint_info(place)?;
        let missing = |error: &dyn fmt::Display| {
            HttpError::bad_request(format!("{place} can't be read: {error}"))
        };
        let adapter = AdapterFolder::open(&folder).map_err(|error| missing(&error))?;
        let moments = optimizer
            .then(|| fs::read(folder.join(MOMENTS)))
            .transpose();
        let moments = moments.map_err(|error| missing(&format!("{MOMENTS}: {error}")))?;
        let weights = SavedTrainer {
            adapter: adapter.weights.into(),
            lora: adapter.config,
            optimizer: moments.map(|moments| (about.updates, moments)),
        };
        Ok((weights, about))
    }

    pub(crate) fn checkpoint_info(&self, place: &TinkerPath) -> Result<CheckpointInfo, HttpError> {
        let text = fs::read(self.folder(place).join(ABOUT));
        let text =
            text.map_err(|_| HttpError::bad_request(format!("there is no checkpoint {place}")))?;
        serde_json::from_slice(&text)
            .map_err(|error| HttpError::internal(format!("{place}: {error}")))
    }

    /// Sets the time after which a checkpoint may be deleted.
    pub(crate) fn expire(&self, place: &TinkerPath, expires: Option<u64>) -> Result<(), HttpError> {
        let about = CheckpointInfo {
            expires,
            ..self.checkpoint_info(place)?
        };
        let text = serde_json::to_vec_pretty(&about).map_err(HttpError::internal)?;
        replace_file(&self.folder(place).join(ABOUT), text).map_err(HttpError::internal)
    }

    pub(crate) fn remove(&self, place: &TinkerPath) -> Result<(), HttpError> {
        self.checkpoint_info(place)?;
        fs::remove_dir_all(self.folder(place)).map_err(HttpError::internal)
    }

    pub(crate) fn runs(&self) -> Vec<String> {
        names(&self.folder)
    }

    /// Lists a model's checkpoints with their sizes in bytes, oldest first. Expired checkpoints are
    /// deleted along the way.
    pub(crate) fn checkpoints(
        &self,
        run: &str,
        now: u64,
    ) -> Vec<(TinkerPath, CheckpointInfo, u64)> {
        let mut found = Vec::new();
        for kind in SaveKind::ALL {
            let place = |name| TinkerPath {
                run: run.to_owned(),
                kind,
                name,
            };
            let folder = self.folder(&place(String::new()));
            for place in names(&folder).into_iter().map(place) {
                let Ok(about) = self.checkpoint_info(&place) else {
                    continue;
                };
                if about.expires.is_some_and(|expires| expires <= now) {
                    let _ = self.remove(&place);
                    continue;
                }
                let files = fs::read_dir(self.folder(&place)).into_iter().flatten();
                let sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
                found.push((place, about, sizes.sum()));
            }
        }
        found.sort_by_key(|(_, about, _)| about.created);
        found
    }
}

/// Deletes all temporary adapter snapshots that were saved for sampling. Call this only when no
/// server is using `folder`.
pub fn remove_snapshots(folder: &Path) -> io::Result<()> {
    remove_folder(&folder.join(SNAPSHOTS))
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| is_name(name)).collect();
    names.sort_unstable();
    names
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_longest_time_to_live_ends_in_the_future() {
        assert_eq!(expiry(100, 60), 160);
        let last = crate::listing::date(expiry(100, u64::MAX));
        assert_eq!(last, "9999-12-31T23:59:59+00:00");
    }

    #[test]
    fn a_checkpoint_s_path_is_its_folder_and_leads_nowhere_else() {
        let place: TinkerPath = "tinker://s1:train:0/weights/000001".parse().unwrap();
        assert_eq!(place.to_string(), "tinker://s1:train:0/weights/000001");
        let store = Checkpoints::open(
            Path::new("/state"),
            ModelSource::Folder("m".into()),
            ModelConfig::from_hf_json(r#"{"model_type": "llama", "vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}"#).unwrap(),
        )
        .unwrap();
        assert_eq!(
            store.folder(&place),
            Path::new("/state/s1:train:0/weights/000001")
        );
        for wrong in [
            "s1:train:0/weights/a",
            "tinker://s1/weights/../a",
            "tinker://../weights/a",
            "tinker://s1/weights/.snapshots",
            "tinker://s1/other/a",
            "tinker://s1/weights/",
        ] {
            assert_matches!(
                wrong.parse::<TinkerPath>(),
                Err(HttpError { status: 400, .. }),
                "{wrong}"
            );
        }
    }
}
