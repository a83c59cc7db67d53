//! Expands a sweep into its members, chooses their devices, and validates all of them.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use tina_config::RunConfig;
use tina_coordinator::{Preflight, load_config, preflight};
use tina_device::DeviceName;
use tina_model::Gpu;
use tina_reward::RewardKind;
use tina_run_state::folder::JOURNAL_FILE;
use tina_sweep::{
    grid::{self, Axis},
    halving::{Rung, first_rung},
};

use super::Args;
use crate::{Failure, run};

/// The keys that put a run on a device.
const DEVICE_KEYS: [&str; 4] = [
    "learner.device",
    "learner.ranks",
    "learner.rank_devices",
    "rollout.workers",
];

pub(super) struct Plan {
    pub(super) folder: PathBuf,
    pub(super) settings: Vec<Setting>,
    /// Each entry trains one member at a time. `None` leaves the devices to the member's config.
    pub(super) devices: Vec<Option<DeviceName>>,
    pub(super) first_rung: Rung,
}

pub(super) struct Setting {
    pub(super) label: String,
    pub(super) values: Vec<(String, String)>,
    pub(super) members: Vec<Member>,
}

pub(super) struct Member {
    pub(super) config_file: PathBuf,
    /// The overrides, except for the device.
    pub(super) sets: Vec<String>,
    /// The config with those overrides and its derived keys.
    pub(super) config: RunConfig,
    /// The files of reward programs that have changed since the member was last started.
    pub(super) changed_programs: Vec<String>,
}

impl Member {
    pub(super) fn name(&self) -> &str {
        &self.config.run.name
    }
}

impl Plan {
    pub(super) async fn new(args: &Args) -> Result<Self, Failure> {
        let base = load_config(&args.configs[0], &args.sets)?;
        let axes = axes(args, &base)?;
        let grid = grid::expand(&args.configs, &axes)?;
        let name = args
            .name
            .clone()
            .unwrap_or_else(|| format!("{}-sweep", base.run.name));
        let named = [args.sets.clone(), vec![text_set("run.name", &name)]].concat();
        let folder = std::path::absolute(load_config(&args.configs[0], &named)?.run_dir())?;
        if folder.join(JOURNAL_FILE).exists() {
            return Err(format!(
                "{} is a run; give the sweep another --name",
                folder.display()
            )
            .into());
        }
        let devices = devices(args, &base, &axes)?;
        let mut shared = args.sets.clone();
        shared.extend(sweep_sets(&base, &folder, devices.len())?);
        let is_halving = args.halving || base.sweep.halving;

        let mut first: Option<Preflight> = None;
        let mut settings = Vec::new();
        for setting in grid {
            let mut members = Vec::new();
            for member in setting.members {
                let sets = [
                    &shared[..],
                    &member.sets,
                    &[text_set("run.name", &member.name)],
                ]
                .concat();
                let checked = check_member(&setting.config, &sets, devices[0]).await;
                let in_member = |error| member_error(&folder, &member.name, &error);
                let checked = checked.map_err(in_member)?;
                check_comparable(&checked, first.as_ref()).map_err(in_member)?;
                if is_halving && checked.config.eval.patience > 0 {
                    return Err("halving adds evaluations, which would change where eval.patience ends a run; \
                                add --set eval.patience=0"
                        .into());
                }
                members.push(Member {
                    config_file: setting.config.clone(),
                    sets,
                    config: checked.config.clone(),
                    changed_programs: checked.changed_programs.clone(),
                });
                first.get_or_insert(checked);
            }
            settings.push(Setting {
                label: setting.label,
                values: setting.values,
                members,
            });
        }
        Ok(Self {
            first_rung: first_rung(if is_halving { settings.len() } else { 1 }),
            folder,
            settings,
            devices,
        })
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.settings.iter().flat_map(|setting| &setting.members)
    }
}

fn member_error(folder: &Path, name: &str, error: &Failure) -> String {
    if !folder.join(name).join(JOURNAL_FILE).exists() {
        return format!("{name}: {error}");
    }
    format!(
        "{name}: {error}\nTo start the sweep anew and keep its earlier runs, give it another --name"
    )
}

fn text_set(key: &str, value: &str) -> String {
    format!("{key}={}", toml::Value::from(value))
}

/// Returns the axes of the config and of the command line.
fn axes(args: &Args, base: &RunConfig) -> Result<Vec<Axis>, Failure> {
    let mut axes = Vec::new();
    for text in &base.sweep.vary {
        let axis: Axis = text
            .parse()
            .map_err(|error| format!("sweep.vary: {error}"))?;
        if args.vary.iter().all(|given| given.key != axis.key) {
            axes.push(axis);
        }
    }
    axes.extend(args.vary.iter().cloned());
    if axes.is_empty() && args.configs.len() == 1 {
        return Err(
            "nothing is varied; add --vary learner.lr=3e-5,1e-4, or sweep.vary in the config"
                .into(),
        );
    }
    let set_keys = args.sets.iter().filter_map(|set| set.split_once('='));
    for (key, _) in set_keys {
        if axes.iter().any(|axis| axis.key == key.trim()) {
            return Err(format!(
                "{key} is both set and varied; for one value, write --vary {key}=VALUE"
            )
            .into());
        }
    }
    for config in &args.configs[1..] {
        let own = load_config(config, &args.sets)?.sweep;
        if !own.vary.is_empty() && own != base.sweep {
            let config = config.display();
            return Err(format!(
                "{config} has another [sweep] than the first config; remove one of them"
            )
            .into());
        }
    }
    Ok(axes)
}

fn devices(
    args: &Args,
    base: &RunConfig,
    axes: &[Axis],
) -> Result<Vec<Option<DeviceName>>, Failure> {
    let is_device_key = |axis: &Axis| DEVICE_KEYS.iter().any(|key| axis.key.starts_with(key));
    let has_own_layout = axes.iter().any(is_device_key)
        || base.learner.ranks > 1
        || base.rollout.workers.is_empty()
        || !base.cluster.launch;
    if !args.devices.is_empty() {
        if has_own_layout {
            return Err("--device gives each run one device, but these runs vary their devices, have several \
                        learner.ranks, or wait for other processes; omit --device"
                .into());
        }
        return Ok(args.devices.iter().copied().map(Some).collect());
    }
    let device = base.learner.device;
    let gpus = match device.hardware() {
        tina_device::Hardware::Cuda(_) if !has_own_layout => Gpu::count().unwrap_or(0),
        _ => 0,
    };
    if gpus == 0 {
        return Ok(vec![None]);
    }
    let mut first = DeviceName::Cuda(0);
    if device.native_gpu().is_none() {
        first = first.with_torch();
    }
    Ok((0..gpus as u32)
        .map(|ordinal| Some(first.plus(ordinal)))
        .collect())
}

/// Returns the overrides that make a run a member of the sweep in `folder`.
fn sweep_sets(
    base: &RunConfig,
    folder: &Path,
    parallel_runs: usize,
) -> Result<Vec<String>, Failure> {
    let mut sets = vec![
        text_set("run.dir", &folder.to_string_lossy()),
        format!("data.held_out_seed={}", base.held_out_seed()),
        "sweep={}".to_owned(),
    ];
    if parallel_runs > 1 {
        let mut address: SocketAddr = base.cluster.listen.parse()?;
        address.set_port(0);
        sets.push(text_set("cluster.listen", &address.to_string()));
    }
    if let Some(root) = &base.run.store {
        // A store has its runs by name, and other sweeps may have members of the same names.
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let store = format!("{}/{name}", root.trim_end_matches('/'));
        if Path::new(root).is_dir() {
            fs::create_dir_all(&store).map_err(|error| format!("run.store: {store}: {error}"))?;
        }
        sets.push(text_set("run.store", &store));
    }
    Ok(sets)
}

async fn check_member(
    config_file: &Path,
    sets: &[String],
    device: Option<DeviceName>,
) -> Result<Preflight, Failure> {
    let (path, sets) = (
        config_file.to_owned(),
        [sets, &run::overrides(device, &[])].concat(),
    );
    let checked = tokio::task::spawn_blocking(move || preflight(&path, &sets)).await??;
    run::check_rewards(&checked.config, config_file).await?;
    Ok(checked)
}

fn check_comparable(member: &Preflight, first: Option<&Preflight>) -> Result<(), Failure> {
    let config = &member.config;
    if !config.eval.after || config.eval_examples() == 0 {
        return Err(
            "a sweep compares the final evaluations, so it needs eval.after and held-out examples"
                .into(),
        );
    }
    if member.steps_done > config.run.steps {
        let (done, steps) = (member.steps_done, config.run.steps);
        return Err(format!(
            "it has already trained {done} steps, and run.steps is {steps}; restore that"
        )
        .into());
    }
    let Some(first) = first else { return Ok(()) };
    let other = &first.config.run.name;
    let has_same_files = held_out_files(config) == held_out_files(&first.config);
    if member.held_out != first.held_out || !has_same_files && member.questions != first.questions {
        return Err(format!(
            "its held-out examples differ from those of {other}; give all runs one data.held_out_source, and the \
             same data.held_out"
        )
        .into());
    }
    if eval_reward(config) != eval_reward(&first.config) {
        return Err(format!(
            "it is evaluated by another reward than {other}; give all runs one more [[reward]] with weight = 0, \
             and name that in eval.reward"
        )
        .into());
    }
    Ok(())
}

fn held_out_files(config: &RunConfig) -> Vec<&String> {
    let data = &config.data;
    if let Some(source) = &data.held_out_source {
        return vec![source];
    }
    let mixed = data.sources.iter().map(|one| &one.source);
    data.source.iter().chain(mixed).collect()
}

/// Returns what scores the evaluations: a reward's rule without its weight, or the environment.
fn eval_reward(config: &RunConfig) -> (Option<&RewardKind>, &[String]) {
    let name = config.eval.reward.as_ref();
    let reward = config
        .reward
        .iter()
        .find(|reward| Some(&reward.name) == name);
    (
        reward.map(|reward| &reward.kind),
        &config.environment.command,
    )
}
