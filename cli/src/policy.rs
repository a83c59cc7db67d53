//! Loads a model and an optional adapter for `sample`, `serve` and `logprobs`.

use std::path::{Path, PathBuf};

use tina_base::device::DeviceName;
use tina_config::{AdapterName, RunConfig, RunReference, scheme};
use tina_model::{
    ADAPTER_CONFIG, Adapter, AdapterFolder, BackendNeeds, Decoder, Device, Dtype, LoadOptions,
    OpenedModel, TextModel,
};
use tina_run::open::{ModelChoice, Run, run_folder};

use crate::{
    Failure,
    arguments::{self, UsageError, open_run},
    commands::data::print_note,
};

/// Arguments that select a model, an adapter and a device.
#[derive(Clone, Debug, clap::Args)]
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
pub(crate) struct PolicyArgs {
    /// Model: hf:ORG/NAME[@REV], wheel:PACKAGE==VERSION, a folder or a .gguf file [default: the model of the run
    /// or of the adapter]
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Adapter of the run, as in RUN@NAME; or, in place of RUN, the folder of an adapter in PEFT's format
    #[arg(long, value_name = "NAME|DIR")]
    adapter: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) compute: Compute,
}

/// What the arguments select.
enum Subject {
    Run(RunReference),
    Adapter(PathBuf),
    Model(String),
}

impl PolicyArgs {
    /// Whether the first positional argument is RUN. It is a prompt or an input file if flags already
    /// select a model, unless it is unmistakably a run.
    pub(crate) fn takes_as_run(&self, first: &Path) -> bool {
        let needs_run = match &self.adapter {
            Some(adapter) => {
                self.adapter_name().is_some() && !adapter.join(ADAPTER_CONFIG).exists()
            }
            None => self.model.is_none(),
        };
        let text = first.to_string_lossy();
        let names_run = |path: &Path| Run::exists(&run_folder(path));
        let is_run = match RunReference::parse(first, names_run) {
            Ok(found) => names_run(&found.path) || first.join(ADAPTER_CONFIG).is_file(),
            // A mistyped adapter of an existing run must be reported, and not become a prompt.
            Err(_) => true,
        };
        if needs_run || is_run && text.contains(['/', '@']) {
            return true;
        }

        if is_run || first.is_dir() || text.starts_with("hf:") {
            eprintln!(
                "warning: `{text}` is taken as input, because flags select the model; name a run as \
                 RUN@best, or a model with --model"
            );
        }
        false
    }

    fn adapter_name(&self) -> Option<AdapterName> {
        self.adapter.as_ref()?.to_str()?.parse().ok()
    }

    fn subject(&self, run: Option<&Path>) -> Result<Subject, Failure> {
        let Some(argument) = run else {
            return self.subject_of_flags();
        };
        let adapter = self
            .adapter
            .as_ref()
            .map(|name| name.to_string_lossy().parse::<AdapterName>());
        let adapter = adapter.transpose().map_err(|error| {
            UsageError(format!(
                "--adapter: {error}. A folder goes in place of the run"
            ))
        })?;
        let reference = arguments::reference(argument, adapter)?;
        if Run::exists(&reference.path) {
            return Ok(Subject::Run(reference));
        }

        let path = reference.path;
        if path.join(ADAPTER_CONFIG).is_file() {
            return Ok(Subject::Adapter(path));
        }
        let source = path.display().to_string();
        if !path.is_dir() && !source.ends_with(".gguf") && scheme(&source).is_none() {
            let message = format!(
                "`{source}` is not a run or a model; give one first, such as runs/NAME or hf:ORG/NAME"
            );
            return Err(UsageError(message).into());
        }
        if self.model.is_some() {
            return Err(UsageError("the model is given twice; omit --model".to_owned()).into());
        }
        Ok(Subject::Model(source))
    }

    fn subject_of_flags(&self) -> Result<Subject, Failure> {
        if let Some(folder) = &self.adapter {
            let reference = arguments::reference(folder, None)?;
            if Run::exists(&reference.path) && !folder.join(ADAPTER_CONFIG).exists() {
                return Ok(Subject::Run(reference));
            }
            return Ok(Subject::Adapter(folder.clone()));
        }
        match &self.model {
            Some(source) => Ok(Subject::Model(source.clone())),
            None => Err(UsageError(
                "give a run or a model, such as runs/NAME or hf:ORG/NAME".to_owned(),
            )
            .into()),
        }
    }
}

/// Arguments that select the device and the dtype.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Compute {
    /// Device to compute on: cpu, cuda:N, torch:cpu, torch:cuda:N or torch:mps
    #[arg(long, default_value = "cpu")]
    device: DeviceName,
    /// Data type or quantization of the weights: auto, f32, bf16, f16 (PyTorch only), q8_0, q4_1 or
    /// q4_0. auto uses the run's dtype, or else bf16 (f32 on a CPU if the model is stored in f32 or f16)
    #[arg(
        long,
        default_value = "auto",
        value_name = "auto|f32|bf16|f16|q8_0|q4_1|q4_0"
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
        let trained = match self.device {
            DeviceName::Torch(_) => config.model.dtype,
            DeviceName::Cpu | DeviceName::Cuda(_) => config.model.dtype.for_native_backend(),
        };
        Self {
            dtype: own.unwrap_or(trained),
            ..self.clone()
        }
    }

    /// Loads a model and an optional adapter. `open` is called after the device has been checked,
    /// because it may download the model. With `train`, the model supports backward passes. This
    /// function blocks.
    pub(crate) fn load(
        &self,
        open: impl FnOnce() -> Result<OpenedModel, Failure>,
        lora: Option<&AdapterFolder>,
        train: bool,
    ) -> Result<(TextModel, Decoder, Option<Adapter>), Failure> {
        let mut device = Device::open_early(self.device)?;
        let model = open()?;
        let name = Device::resolve(self.device, &BackendNeeds::new(&model, self.dtype))?;
        if name != device.name() {
            device = Device::open(name)?;
        }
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

/// Opens a run's verified base model, with the prompt format of training.
pub(crate) fn model_of_run(run: &Run) -> Result<OpenedModel, Failure> {
    let mut model = run.open_model(&print_note)?.model;
    run.install_chat_template(&mut model.text)?;
    Ok(model)
}

/// Opens a model that belongs to no run.
pub(crate) fn plain_model(source: &str) -> Result<OpenedModel, Failure> {
    Ok(tina_model::open(&source.parse()?)?)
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
    /// Loads the model, the adapter and the config. `run` is the positional argument RUN. This function
    /// blocks.
    pub(crate) fn load(args: &PolicyArgs, run: Option<&Path>) -> Result<Self, Failure> {
        let (compute, named) = (&args.compute, args.model.as_deref());
        let mut config = None;
        let (text, decoder, adapter) = match &args.subject(run)? {
            Subject::Run(reference) => {
                let mut run = open_run(&reference.path, named)?;
                let folder = arguments::use_adapter(
                    &mut run,
                    reference.adapter.unwrap_or(AdapterName::DEFAULT),
                )?;
                let lora = folder.as_deref().map(AdapterFolder::open).transpose()?;
                let compute = compute.as_in_run(config.insert(run.config().clone()));
                compute.load(|| model_of_run(&run), lora.as_ref(), false)?
            }
            Subject::Adapter(folder) => {
                let lora = AdapterFolder::open(folder)?;
                let source =
                    named.map_or_else(|| lora.base_model(), |named| Ok(named.to_owned()))?;
                let choice = ModelChoice {
                    trained: folder,
                    source: &source,
                    is_named: named.is_some(),
                };
                let open = || Ok(choice.open_for_adapter(&print_note)?.model);
                compute.load(open, Some(&lora), false)?
            }
            Subject::Model(source) => compute.load(|| plain_model(source), None, false)?,
        };
        Ok(Self {
            text,
            decoder,
            adapter,
            config,
        })
    }
}
