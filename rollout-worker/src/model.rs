//! Finds and loads the run's base model, and starts an engine for it.

use std::sync::Arc;

use tina_base::{device::DeviceName, host, threads};
use tina_config::{AdapterTransport, MAX_SLOTS, RunConfig, WorkerSection};
use tina_grammar::GrammarCompiler;
use tina_model::{
    BackendNeeds, BatchSizes, Decoder, Device, LoadOptions, ModelConfig, ModelError, ModelSource,
    OpenedModel,
    gpu_plan::{GpuPlan, torch::TorchPlan},
};
use tina_net::gpu_link::NcclTransport;
use tina_proto::v1::{DeviceInfo, WorkerReady, WorkerWelcome};
use tina_sampler::{Engine, EngineOptions, EngineThread};
use tokio::runtime::Handle;
use tracing::{info, warn};

use crate::{
    EngineError, LocalModelError, WorkerError, WorkerOptions,
    adapter::AdapterLoader,
    check::{self, ParsedRunSpec, SpecError},
    model_download::download,
    state::LoadedModel,
    switch_check::check_adapter_switch,
};

/// An engine on its own thread, and the loader that prepares adapters for it.
pub(crate) struct RunningEngine {
    pub(crate) thread: EngineThread,
    pub(crate) loader: AdapterLoader,
}

pub(crate) type Loaded = Result<(LoadedModel, RunningEngine), WorkerError>;

pub(crate) async fn obtain_and_load(
    run: Arc<ParsedRunSpec>,
    offer: WorkerWelcome,
    options: WorkerOptions,
    links: NcclTransport,
) -> Loaded {
    let mut model = obtain(&run.config, &offer.model_digest, &options).await?;
    let context = run.config.model.longer_context();
    model.text.config.extend_context(context)?;
    blocking(move || {
        let device = choose_backend(options.device, &model, &run.config)?;
        let options = WorkerOptions { device, ..options };
        load(model, run, &offer, &options, &links)
    })
    .await
}

/// The coordinator has chosen only for the workers on its own machine.
fn choose_backend(
    device: DeviceName,
    model: &OpenedModel,
    config: &RunConfig,
) -> Result<DeviceName, ModelError> {
    let needs = BackendNeeds {
        uses_nccl: config.cluster.adapter_transport == AdapterTransport::Nccl,
        ..BackendNeeds::new(model, config.model.dtype)
    };
    Device::resolve(device, &needs)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, WorkerError> + Send + 'static,
) -> Result<T, WorkerError> {
    let joined = threads::run_blocking(work).await;
    joined.map_err(EngineError::LoadTask)?
}

async fn open(source: ModelSource) -> Result<OpenedModel, WorkerError> {
    info!(source = %source, "opening the model");
    blocking(move || Ok(tina_model::open(&source)?)).await
}

/// Opens the model that the user gave, or else `model.source`. If this machine can't open that, or
/// has other weights under its name, the model comes from the coordinator. `digest` is that of the
/// run's model, or empty if it isn't known yet.
async fn obtain(
    config: &RunConfig,
    digest: &str,
    options: &WorkerOptions,
) -> Result<OpenedModel, WorkerError> {
    if let Some(source) = &options.model {
        return open(source.clone()).await;
    }

    let local = match open(config.model.source.parse()?).await {
        // The coordinator's own workers have the same files as it does.
        opened if options.is_supervised => return opened,
        Ok(model) if digest.is_empty() || model.digest == digest => return Ok(model),
        Ok(_) => LocalModelError::OtherWeights {
            name: config.model.source.clone(),
        },
        Err(error) => LocalModelError::Open(Box::new(error)),
    };

    info!(
        why = local.to_string(),
        "getting the model from the coordinator instead"
    );
    match download(&options.coordinator, options.give_up_after).await {
        Ok(source) => open(source).await,
        Err(error) => Err(WorkerError::ModelUnavailable {
            local,
            source: Box::new(error),
        }),
    }
}

/// Loads the model, and builds the engine. This blocks for seconds.
fn load(
    model: OpenedModel,
    run: Arc<ParsedRunSpec>,
    offer: &WorkerWelcome,
    options: &WorkerOptions,
    links: &NcclTransport,
) -> Loaded {
    let [slots, max_slots] = slots(options.slots, offer)?;
    let config = &run.config;
    info!(device = %options.device, "loading the model");
    let plan = check::run_plan(&run, &model.text.config)?;
    let sizes = BatchSizes {
        decoding_rows: u64::from(slots).min(config.completions_in_flight()) as usize,
        ..config.batch_sizes(plan.max_sequence_tokens)
    };
    let decoder = load_decoder(&model, config, options, sizes)?;
    // Tina's own backends compute sampling and training with the same code, and have self-tests.
    if matches!(options.device, DeviceName::Torch(_)) {
        check_adapter_switch(&decoder, &plan.lora, &plan.probe)?;
    }

    let text = model.text;
    let engine_options = EngineOptions {
        seed: plan.seed,
        max_sequence_tokens: plan.max_sequence_tokens,
        slots: slots as usize,
        max_slots: max_slots as usize,
        kv_bytes: match offer.kv_memory_mb {
            0 => kv_bytes(config, &decoder, options, plan.max_sequence_tokens)?,
            mb => usize::try_from(mb << 20).ok(),
        },
        shares_gpu: options.device.is_gpu() && config.trains_on(options.device),
        has_environment: config.has_environment(),
        swap: plan.swap,
        draft_tokens: config.rollout.draft_tokens as usize,
        grammars: Some(Arc::new(GrammarCompiler::new(&text))),
        ..EngineOptions::new(Arc::new(text.tokenizer))
    };

    let wants_link = config.cluster.adapter_transport == AdapterTransport::Nccl
        && options.device.native_gpu().is_some();
    let ready = WorkerReady {
        model_digest: model.digest,
        slots,
        device: Some(device_info(options.device, decoder.numerics())),
        gpu_link: if wants_link {
            Handle::current().block_on(links.unique_id())
        } else {
            Vec::new()
        },
        // A colocated learner reports the same warning, but its other ranks report none.
        warning: if options.colocated.is_some() && options.device == config.learner.device {
            String::new()
        } else {
            decoder.take_warning()
        },
    };

    let engine = Engine::new(Arc::clone(&decoder), engine_options)?;
    let updates = options.colocated.clone().unwrap_or_default();
    let thread =
        EngineThread::start_with_pauses(engine, updates.running()).map_err(EngineError::Spawn)?;
    let loader = AdapterLoader::new(decoder, plan.clone());
    Ok((
        LoadedModel { run, ready, plan },
        RunningEngine { thread, loader },
    ))
}

/// A colocated worker shares the learner's copy of the model.
fn load_decoder(
    model: &OpenedModel,
    config: &RunConfig,
    options: &WorkerOptions,
    mut sizes: BatchSizes,
) -> Result<Arc<Decoder>, ModelError> {
    let dtype = config.model.dtype;
    if options.colocated.is_some() {
        return Decoder::load_shared(model, options.device, dtype, &sizes);
    }
    let load_options = LoadOptions {
        dtype,
        ..LoadOptions::for_sampling(Device::open(options.device)?)
    };
    let decoder = Decoder::load_verified(model, &load_options)?;
    sizes.training = None;
    decoder.check_for_run(model, &sizes)?;
    Ok(Arc::new(decoder))
}

/// The default KV cache limit: at most half of the free memory on a CPU or with PyTorch, and else all of it.
/// If other processes of the run share the GPU, or training is pipelined on it, the planned memory is left free.
fn kv_bytes(
    config: &RunConfig,
    decoder: &Decoder,
    options: &WorkerOptions,
    longest: usize,
) -> Result<Option<usize>, ModelError> {
    let free = decoder.available_bytes();
    let Some(total) = decoder.gpu_bytes() else {
        return Ok(free.map(|bytes| bytes / 2));
    };

    let config = config_on_this_machine(config, options);
    let workload = config.gpu_workload(options.device);
    // An evaluation has the run's config, but starts no learner.
    let is_alone = workload.processes == 1 && options.colocated.is_none();
    if matches!(options.device, DeviceName::Torch(_)) {
        if is_alone {
            return Ok(free.map(|bytes| bytes / 2));
        }
        let teacher = teacher_on(options.device, &config)?;
        let plan = TorchPlan::new(&workload, decoder, teacher.as_ref(), longest);
        let bytes = plan.kv_bytes(free.unwrap_or(total), total);
        if bytes <= 1 {
            warn!(
                "training leaves no GPU memory for the KV cache, so one sequence is sampled at a time: \
                 set algorithm.max_staleness = 0, or lower sampling.max_tokens"
            );
        }
        return Ok(Some(bytes));
    }

    let mut plan = GpuPlan::new(&workload, decoder.config(), longest)?;
    if is_alone || !plan.splits_memory() {
        return Ok(free);
    }
    if let Some(teacher) = teacher_on(options.device, &config)? {
        plan = plan.with_model(&teacher, config.model.dtype)?;
    }

    let usable = match free {
        // Whatever is taken beyond this process's own memory belongs to other programs.
        Some(free) if plan.processes == 1 => total.min(free + plan.fixed),
        _ => total,
    };
    let planned = plan.kv_bytes(usable);
    Ok(Some(free.map_or(planned, |free| planned.min(free))))
}

/// Returns the config with the roles that run on this worker's machine.
fn config_on_this_machine(config: &RunConfig, options: &WorkerOptions) -> RunConfig {
    let mut config = config.clone();
    if !options.is_supervised {
        // Whatever the config says, a worker that was started manually has a process of its own.
        config.rollout.share_model = false;
    }
    let workers = &mut config.rollout.workers;
    if !host::is_loopback_url(&options.coordinator.url) {
        // The coordinator is remote, so the devices in the config belong to another machine.
        config.learner.device = DeviceName::Cpu;
        config.learner.rank_devices = Some(Vec::new());
        workers.clear();
    }

    // A worker that was started manually or by an operator may be missing from the memory plan.
    let planned = workers.iter().filter(|one| one.device == options.device);
    let planned = planned.count();
    if planned == 0 {
        // Otherwise it would be taken for a part of the learner's process.
        config.rollout.share_model = false;
    }
    for _ in planned..options.workers_on_device {
        workers.push(WorkerSection {
            device: options.device,
            slots: options.slots,
        });
    }
    config
}

fn teacher_on(device: DeviceName, config: &RunConfig) -> Result<Option<ModelConfig>, ModelError> {
    match config.teacher_on(device) {
        Some(source) => Ok(Some(tina_model::open_text(&source.parse()?)?.config)),
        None => Ok(None),
    }
}

/// Returns the initial and the maximum number of sequences to decode at a time.
fn slots(own: Option<u32>, offer: &WorkerWelcome) -> Result<[u32; 2], WorkerError> {
    let own = own.filter(|&own| own > 0);
    let slots = match (own, offer.slots) {
        (Some(own), 0) => own,
        (Some(own), suggested) => own.min(suggested),
        (None, suggested) => suggested,
    };
    if !(1..=MAX_SLOTS).contains(&slots) {
        return Err(SpecError::Slots(slots).into());
    }
    // If the user set the number of concurrent sequences, the engine doesn't scale it
    // automatically.
    let most = match own {
        Some(_) => slots,
        None => offer.max_slots.clamp(slots, MAX_SLOTS),
    };
    Ok([slots, most])
}

pub(crate) fn device_info(device: DeviceName, numerics: String) -> DeviceInfo {
    tina_net::device_info(
        device,
        tina_model::gpu_name(device),
        numerics,
        tina_model::kernels::thread_pool::max_threads(),
    )
}
