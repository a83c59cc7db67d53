//! Checks the devices of a run's local processes, and chooses their backends. Without these checks,
//! a process would crash and be restarted repeatedly.

use std::collections::BTreeSet;

use tina_base::device::DeviceName;
use tina_config::{AdapterTransport, RunConfig};
use tina_model::{
    BackendNeeds, Device, DeviceUnavailable, Dtype, FallbackError, FallbackReason, ModelConfig,
    ModelError, ModelSource, TorchFallback, TorchObstacle,
};

use super::{
    exclusive::{self, ExclusiveGpuError},
    obstacles::lacks_model,
};

/// A device of the config that can't run a local process.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("{key}: {device} is not available: {source}.{}", alternatives(.device, .cpu_options))]
    Unavailable {
        key: String,
        device: DeviceName,
        source: Box<DeviceUnavailable>,
        /// The command-line options for running without a GPU.
        cpu_options: String,
    },
    #[error("{key}: {} can't be used: {source}.{}", .source.device, without_gpu(.cpu_options))]
    NoBackend {
        key: String,
        source: Box<FallbackError>,
        cpu_options: String,
    },
    #[error("{key} is {device}: {source}")]
    UnsupportedDtype {
        key: String,
        device: DeviceName,
        dtype: Dtype,
        source: Box<ModelError>,
    },
    #[error("model.source: {0}")]
    UnsupportedModel(#[source] ModelError),
    #[error("teacher.source: {0}")]
    UnsupportedTeacher(#[source] ModelError),
    #[error(transparent)]
    Exclusive(#[from] ExclusiveGpuError),
}

impl DeviceError {
    /// Whether the same config could start on another machine.
    pub(crate) fn depends_on_machine(&self) -> bool {
        match self {
            Self::Unavailable { .. } | Self::Exclusive(_) => true,
            Self::NoBackend { source, .. } => {
                matches!(source.reason, FallbackReason::Card(_))
                    || matches!(source.obstacle, TorchObstacle::Unavailable(_))
            }
            // A GPU that isn't here may be an older one, on which `cuda:N` uses PyTorch.
            Self::UnsupportedDtype { device, dtype, .. } => {
                Device::check_dtype(device.with_torch(), *dtype).is_ok()
                    && device.native_gpu().is_some()
                    && Device::check(*device).is_err()
            }
            Self::UnsupportedTeacher(ModelError::Unsupported(_)) | Self::UnsupportedModel(_) => {
                false
            }
            Self::UnsupportedTeacher(error) => lacks_model(error),
        }
    }
}

/// Suggests what to use instead of an unavailable device, one line for each way.
fn alternatives(device: &DeviceName, cpu_options: &str) -> String {
    let mut lines = String::new();
    if device.native_gpu().is_some() {
        lines +=
            "\nTo try PyTorch on the same GPUs, as AMD's need, add `--set model.backend=torch`.";
    }
    if device.is_gpu() {
        lines += &without_gpu(cpu_options);
    }
    lines
}

fn without_gpu(cpu_options: &str) -> String {
    format!("\nTo run without a GPU, use `{cpu_options}`, and remove any `--set` that names a GPU.")
}

/// The GPUs that the config names `cuda:N`, and on which PyTorch computes in this start. They aren't
/// stored with the run, so a resume or a fork on another machine chooses again.
#[derive(Clone, Debug, Default)]
pub struct Fallbacks(Vec<TorchFallback>);

impl Fallbacks {
    pub fn contains(&self, device: DeviceName) -> bool {
        self.0.iter().any(|fallback| fallback.device == device)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the config that the run's processes follow.
    pub fn apply(&self, config: &RunConfig) -> RunConfig {
        let mut config = config.clone();
        config.use_torch_on(|device| self.contains(device));
        config
    }

    /// Tells the user about all GPUs at once.
    pub fn note(&self) -> Option<String> {
        let first = self.0.first()?;
        let devices: BTreeSet<_> = self.0.iter().map(|fallback| fallback.device).collect();
        let names = Vec::from_iter(devices.iter().map(ToString::to_string));
        Some(format!(
            "PyTorch computes on {}: {}",
            names.join(" and "),
            first.reason
        ))
    }
}

/// The device of a process, with the config key that names it.
struct Place {
    key: String,
    device: DeviceName,
}

impl Place {
    fn check_dtype(&self, dtype: Dtype) -> Result<(), DeviceError> {
        Device::check_dtype(self.device, dtype).map_err(|source| DeviceError::UnsupportedDtype {
            key: self.key.clone(),
            device: self.device,
            dtype,
            source: Box::new(source),
        })
    }
}

/// The devices of the processes that a start launches.
pub struct LocalDevices<'a> {
    config: &'a RunConfig,
    /// The learner comes first, and then its other ranks.
    ranks: Vec<Place>,
    workers: Vec<Place>,
}

impl<'a> LocalDevices<'a> {
    /// An evaluation has no learner.
    pub fn for_evaluation(config: &'a RunConfig) -> Self {
        let mut workers = Vec::new();
        if config.cluster.launch {
            for (index, worker) in config.rollout.workers.iter().enumerate() {
                workers.push(Place {
                    key: format!("rollout.workers.{index}.device"),
                    device: worker.device,
                });
            }
        }
        Self {
            config,
            ranks: Vec::new(),
            workers,
        }
    }

    pub fn for_training(config: &'a RunConfig) -> Self {
        let mut devices = Self::for_evaluation(config);
        if !config.cluster.launch {
            return devices;
        }
        for (rank, device) in config.learner_devices().into_iter().enumerate() {
            let key = match (rank, &config.learner.rank_devices) {
                (0, _) => "learner.device".to_owned(),
                (_, Some(_)) => format!("learner.rank_devices.{}", rank - 1),
                (_, None) => format!("learner.ranks: rank {rank}"),
            };
            devices.ranks.push(Place { key, device });
        }
        devices
    }

    fn places(&self) -> impl Iterator<Item = &Place> {
        self.ranks.iter().chain(&self.workers)
    }

    /// Fails if a device can't be used with any model. This needs no download.
    pub fn check(&self) -> Result<(), DeviceError> {
        let needs = self.needs(self.config.model.dtype);
        let mut checked = BTreeSet::new();
        for place in self.places() {
            if !checked.insert(place.device) {
                continue;
            }
            let fallback = TorchFallback::choose(place.device, &needs);
            if fallback.map_err(self.no_backend(place))?.is_some() {
                continue;
            }
            Device::check(place.device).map_err(|source| DeviceError::Unavailable {
                key: place.key.clone(),
                device: place.device,
                source: Box::new(source),
                cpu_options: self.cpu_options(),
            })?;
        }
        self.check_exclusive(self.config)
    }

    fn check_exclusive(&self, config: &RunConfig) -> Result<(), DeviceError> {
        if !self.ranks.is_empty() {
            exclusive::check_training(config)?;
        } else if !self.workers.is_empty() {
            exclusive::check_evaluation(config)?;
        }
        Ok(())
    }

    /// Chooses each device's backend. `begun_with` is the weight type of a resumed run or of a parent.
    pub fn choose_backends(
        &self,
        model: &ModelConfig,
        begun_with: Option<Dtype>,
    ) -> Result<Fallbacks, DeviceError> {
        let dtype = match self.config.model.dtype {
            Dtype::Auto => begun_with.unwrap_or(Dtype::Auto),
            dtype => dtype,
        };
        let teacher = self.teacher()?;
        let needs = |place: &Place| {
            let mut needs = self.needs(dtype);
            needs.model = Some(model);
            if let Some(source) = self.teacher_on(place.device) {
                needs.teacher = teacher.as_ref();
                needs.reads_gguf |= is_gguf(source);
            }
            needs
        };

        let mut chosen = Fallbacks::default();
        for place in self.places() {
            if !chosen.contains(place.device) {
                let fallback = TorchFallback::choose(place.device, &needs(place));
                chosen.0.extend(fallback.map_err(self.no_backend(place))?);
            }
            if !chosen.contains(place.device) {
                check_models(place.device, &needs(place))?;
            }
        }

        if self.ranks.iter().any(|rank| chosen.contains(rank.device)) {
            for rank in &self.ranks {
                if rank.device.native_gpu().is_some() && !chosen.contains(rank.device) {
                    let reason = FallbackReason::OtherRank;
                    let fallback = TorchFallback::new(rank.device, reason, &needs(rank));
                    chosen.0.push(fallback.map_err(self.no_backend(rank))?);
                }
            }
        }

        for place in self.places().filter(|place| !chosen.contains(place.device)) {
            place.check_dtype(dtype)?;
        }
        // PyTorch may need more processes than Tina's own kernels.
        self.check_exclusive(&chosen.apply(self.config))?;
        Ok(chosen)
    }

    fn needs<'m>(&self, dtype: Dtype) -> BackendNeeds<'m> {
        BackendNeeds {
            dtype,
            reads_gguf: is_gguf(&self.config.model.source),
            // Only a learner sends adapters over NCCL.
            uses_nccl: !self.ranks.is_empty()
                && self.config.cluster.adapter_transport == AdapterTransport::Nccl,
            ..BackendNeeds::default()
        }
    }

    fn teacher_on(&self, device: DeviceName) -> Option<&str> {
        if self.ranks.is_empty() {
            return None;
        }
        self.config.teacher_on(device)
    }

    fn teacher(&self) -> Result<Option<ModelConfig>, DeviceError> {
        let Some(source) = self.teacher_on(self.config.learner.device) else {
            return Ok(None);
        };
        let text = source
            .parse()
            .and_then(|source| tina_model::open_text(&source));
        Ok(Some(text.map_err(DeviceError::UnsupportedTeacher)?.config))
    }

    fn no_backend(&self, place: &Place) -> impl FnOnce(FallbackError) -> DeviceError {
        move |error| DeviceError::NoBackend {
            key: place.key.clone(),
            source: Box::new(error),
            cpu_options: self.cpu_options(),
        }
    }

    /// Returns the command-line options for running without a GPU.
    fn cpu_options(&self) -> String {
        let mut options = "--device cpu".to_owned();
        let others = self.ranks.get(1..).unwrap_or_default();
        let has_gpu = others.iter().any(|rank| rank.device.is_gpu());
        // `--device` doesn't override `learner.rank_devices`.
        if self.config.learner.rank_devices.is_some() && has_gpu {
            let devices = vec!["cpu"; others.len()];
            options += &format!(" --set 'learner.rank_devices={devices:?}'");
        }
        options
    }
}

fn check_models(device: DeviceName, needs: &BackendNeeds<'_>) -> Result<(), DeviceError> {
    if let Some(model) = needs.model {
        Device::check_model(device, model).map_err(DeviceError::UnsupportedModel)?;
    }
    if let Some(teacher) = needs.teacher {
        Device::check_model(device, teacher).map_err(DeviceError::UnsupportedTeacher)?;
    }
    Ok(())
}

fn is_gguf(source: &str) -> bool {
    let source = source.parse::<ModelSource>();
    source.is_ok_and(|source| source.is_gguf())
}
