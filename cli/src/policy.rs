//! Loads a model and an optional adapter for `sample`, `serve` and `logprobs`.

use std::path::{Path, PathBuf};
use tina_device::DeviceName;

use tina_config::RunConfig;
use tina_coordinator::load_run_config;
use tina_model::{
    Adapter, AdapterFolder, Decoder, Device, Dtype, LoadOptions, ModelSource, TextModel,
};

use crate::{Failure, commands::report};

/// Arguments that select a model, an adapter and a device.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PolicyArgs {
    /// Model: hf:ORG/NAME[@REV], wheel:PACKAGE==VERSION, a folder or a .gguf file [default: the model of the run
    /// or of the adapter]
    #[arg(long, value_name = "SOURCE", required_unless_present_any = ["adapter", "run"])]
    model: Option<String>,
    /// Folder of an adapter in PEFT's format, e.g. runs/NAME/adapters/latest
    #[arg(long, value_name = "DIR")]
    adapter: Option<PathBuf>,
    /// Folder of a run, e.g. runs/NAME, to use its model, latest adapter and system message
    #[arg(long, value_name = "DIR", conflicts_with = "adapter")]
    run: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) compute: Compute,
}

/// Arguments that select the device and the dtype.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Compute {
    /// Device to compute on: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps
    #[arg(long, default_value = "cpu")]
    device: DeviceName,
    /// Data type or quantization of the weights: auto, f32, bf16, q8_0, q4_1 or q4_0. auto uses the
    /// run's dtype, or else bf16 (f32 on a CPU if the model is stored in f32 or f16)
    #[arg(
        long,
        default_value = "auto",
        value_name = "auto|f32|bf16|q8_0|q4_1|q4_0"
    )]
    dtype: Dtype,
}

impl Compute {
    /// Returns the flags that pass these settings on to a subprocess.
    pub(crate) fn arguments(&self) -> [String; 2] {
        [
            format!("--device={}", self.device),
            format!("--dtype={}", self.dtype.as_str()),
        ]
    }

    /// Returns a copy of the settings with the dtype from the run's config, unless `--dtype`
    /// specifies one.
    pub(crate) fn as_in_run(&self, config: &RunConfig) -> Self {
        let own = Some(self.dtype).filter(|dtype| *dtype != Dtype::Auto);
        Self {
            dtype: own.unwrap_or(config.model.dtype),
            ..self.clone()
        }
    }

    /// Loads a model and an optional adapter. With `train`, the model supports backward passes.
    /// This function blocks.
    pub(crate) fn load(
        &self,
        source: &str,
        lora: Option<&AdapterFolder>,
        train: bool,
    ) -> Result<(TextModel, Decoder, Option<Adapter>), Failure> {
        let device = Device::open(self.device)?;
        let model = tina_model::open(&source.parse::<ModelSource>()?)?;
        let options = LoadOptions {
            dtype: self.dtype,
            train,
            ..LoadOptions::for_sampling(device.clone())
        };
        let shape = &model.text.config;
        let adapter = lora.map(|lora| lora.load(shape, &device)).transpose()?;
        let decoder = Decoder::load_verified(&model, &options)?;
        Ok((model.text, decoder, adapter))
    }
}

/// Loads a run's config and checks that its base model still exists. `model` overrides the model's
/// location.
pub(crate) fn run_config(run: &Path, model: Option<&str>) -> Result<RunConfig, Failure> {
    let model = model.map(|source| {
        // A relative `--model` path is resolved against the current directory, not against the
        // run's folder.
        let here = std::path::absolute(source)
            .ok()
            .filter(|path| path.exists());
        let source = here.map_or(source.to_owned(), |path| path.display().to_string());
        format!("model.source={source:?}")
    });
    let config = load_run_config(run, model.as_slice())?;
    let source = Path::new(&config.model.source);
    if source.is_absolute() && !source.exists() {
        let (run, source) = (run.display(), source.display());
        return Err(format!(
            "{run}: the run's model was at {source}, which no longer exists; give its new location with --model"
        )
        .into());
    }
    Ok(config)
}

/// A loaded model with its adapter.
pub(crate) struct Policy {
    pub(crate) text: TextModel,
    pub(crate) decoder: Decoder,
    pub(crate) adapter: Option<Adapter>,
    /// The run's config, if the policy was loaded from a run.
    pub(crate) config: Option<RunConfig>,
}

impl Policy {
    /// Loads the model, the adapter and the config. This function blocks.
    pub(crate) fn load(args: &PolicyArgs) -> Result<Self, Failure> {
        let run = args.run.as_deref().map(report::folder);
        let run = run.as_deref();
        let config = run
            .map(|run| run_config(run, args.model.as_deref()))
            .transpose()?;
        let folder = run
            .map(|run| run.join("adapters/latest"))
            .or_else(|| args.adapter.clone());
        let lora = folder.as_deref().map(AdapterFolder::open).transpose()?;
        let source = match (&args.model, &config, &lora) {
            (Some(source), _, _) => source.clone(),
            (None, Some(config), _) => config.model.source.clone(),
            (None, None, Some(lora)) => lora.base_model()?,
            (None, None, None) => return Err("specify a model with --model SOURCE".into()),
        };
        let compute = config.as_ref().map(|config| args.compute.as_in_run(config));
        let compute = compute.as_ref().unwrap_or(&args.compute);
        let (text, decoder, adapter) = compute.load(&source, lora.as_ref(), false)?;
        Ok(Self {
            text,
            decoder,
            adapter,
            config,
        })
    }
}
