//! Makes the checks of `tina up`, and prints their warnings.

use std::path::Path;

use tina_config::RunConfig;
use tina_model::{ModelConfig, TextModel};
use tina_prepare::{
    Fallbacks, Inspection, LocalDevices, Obstacles, PrepareError, model_error, start_warnings,
};
use tina_scoring::{TestCheck, python::inspection::check_functions, readiness::check_rewards};

use crate::{Failure, block_on, chain, commands::data::print_note, cpu_threads};

/// The hardware that a config is checked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    ThisMachine,
    /// `--gpu` replaces the config's devices.
    KindOfGpu,
}

/// A config in which no mistake was found.
pub(super) struct Checked {
    /// The config without the keys that are derived from the model and the dataset.
    pub(super) config: RunConfig,
    /// This is `None` if the model isn't on this machine.
    pub(super) inspection: Option<Inspection>,
    pub(super) fallbacks: Fallbacks,
    /// What would stop the run on this machine, but need not on another.
    pub(super) obstacles: Vec<String>,
}

impl Checked {
    /// Checks the `config` that was read from `file`.
    pub(super) fn new(config: RunConfig, file: &Path, target: Target) -> Result<Self, Failure> {
        cpu_threads::follow(&config);
        let mut obstacles = Obstacles::default();
        let mut warnings = check_reward_functions(&config)?;
        let ready = block_on(async { Ok(check_rewards(&config, file).await) })?;
        let is_ready = obstacles.tolerate(ready)?.is_some();
        warnings.extend(machine_warnings(&config));
        print_warnings(&warnings);

        let mut inspection = None;
        let mut fallbacks = Fallbacks::default();
        if let Some(model) = obstacles.tolerate(open_model(&config))? {
            let found = Inspection::new(&config, &model, &mut obstacles, print_note)?;
            print_warnings(&found.warnings);
            if is_ready {
                check_tests(&found, &mut obstacles)?;
            }
            if target == Target::ThisMachine {
                fallbacks = check_devices(&config, &model.config, &mut obstacles)?;
            }
            inspection = Some(found);
        } else {
            print_warnings(&start_warnings(&config, None));
        }

        let obstacles = Vec::from_iter(obstacles.errors().iter().map(|error| chain(error)));
        warn_of_obstacles(&obstacles);
        Ok(Self {
            config,
            inspection,
            fallbacks,
            obstacles,
        })
    }
}

/// Imports the files of `python` rewards, and returns the warnings.
fn check_reward_functions(config: &RunConfig) -> Result<Vec<String>, Failure> {
    let findings = block_on(async { Ok(check_functions(config).await) })?;
    if findings.errors.is_empty() {
        return Ok(findings.warnings);
    }
    Err(findings.errors.join("\n").into())
}

/// `tina up` shows these when it starts its trackers and its threads.
fn machine_warnings(config: &RunConfig) -> Vec<String> {
    let mut warnings = Vec::from_iter(tina_trackers::missing_tracker_warning(config));
    warnings.extend(cpu_threads::warnings(config));
    warnings
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
}

fn open_model(config: &RunConfig) -> Result<TextModel, PrepareError> {
    let source = config.model.source.parse().map_err(model_error(config))?;
    let mut text = tina_model::open_text(&source).map_err(model_error(config))?;
    let extended = text.config.extend_context(config.model.longer_context());
    extended.map_err(model_error(config))?;
    Ok(text)
}

/// Runs the tests of a few examples, if a reward needs them.
fn check_tests(inspection: &Inspection, obstacles: &mut Obstacles) -> Result<(), Failure> {
    let Some(data) = &inspection.data else {
        return Ok(());
    };
    let warn = |warning| eprintln!("warning: {warning}");
    let checking = TestCheck::before_training(&inspection.config, data, warn);
    obstacles.tolerate(block_on(async { Ok(checking.await) })?)?;
    Ok(())
}

/// Says which GPUs of this machine would need PyTorch.
fn check_devices(
    config: &RunConfig,
    model: &ModelConfig,
    obstacles: &mut Obstacles,
) -> Result<Fallbacks, PrepareError> {
    let devices = LocalDevices::for_training(config);
    obstacles.tolerate(devices.check())?;
    let chosen = obstacles.tolerate(devices.choose_backends(model, None))?;
    let fallbacks = chosen.unwrap_or_default();
    if let Some(note) = fallbacks.note() {
        eprintln!("note: {note}. There is no estimate of PyTorch's memory");
    }
    Ok(fallbacks)
}

fn warn_of_obstacles(obstacles: &[String]) {
    for obstacle in obstacles {
        eprintln!("warning: on this machine, {obstacle}");
    }
    if !obstacles.is_empty() {
        eprintln!(
            "warning: `tina up` would fail here, and the check is incomplete; repeat it on the run's machine"
        );
    }
}
