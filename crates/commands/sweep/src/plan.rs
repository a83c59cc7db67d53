//! Expands a sweep into its members, chooses their devices, and validates all of them.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use tina_base::{device::DeviceName, shell, threads};
use tina_config::{RunConfig, Settings, overrides_with_devices};
use tina_model::Gpu;
use tina_prepare::{Preflight, StartFrom, load_config, preflight, resolve_settings};
use tina_reward::RewardKind;
use tina_run::{
    folder::{self, JOURNAL_FILE, LockHolder},
    open::check_config,
};
use tina_run_store::restore;
use tina_scoring::readiness::check_rewards;

use crate::{
    SweepError, SweepOptions, changes,
    grid::{self, Axis},
    halving::{Rung, first_rung},
    queue::{starts_anew, wait_until_unlocked},
};

/// The keys that put a run on a device.
const DEVICE_KEYS: [&str; 4] = [
    "learner.device",
    "learner.ranks",
    "learner.rank_devices",
    "rollout.workers",
];

/// A sweep whose members have all been validated.
pub struct Plan {
    pub(crate) folder: PathBuf,
    pub(crate) settings: Vec<Setting>,
    /// Each entry trains one member at a time. `None` leaves the devices to the member's config.
    pub(crate) devices: Vec<Option<DeviceName>>,
    pub(crate) first_rung: Rung,
    /// Keeps other sweeps out of the folder.
    _lock: File,
}

pub(crate) struct Setting {
    pub(crate) label: String,
    pub(crate) values: Vec<(String, String)>,
    pub(crate) members: Vec<Member>,
}

pub(crate) struct Member {
    /// The config as it was when the sweep started, with the overrides. The member trains with this one,
    /// so the user's files can be edited meanwhile.
    pub(crate) given: RunConfig,
    /// That config without its derived keys, which the member's run must not record as choices.
    pub(crate) config_text: String,
    pub(crate) checked: Preflight,
}

impl Member {
    async fn new(
        config_file: &Path,
        sets: &[String],
        note: &dyn Fn(String),
    ) -> Result<Self, SweepError> {
        // The paths of a built-in config are relative to the current folder, unlike those of a written one.
        let text = resolve_settings(config_file, sets, StartFrom::Scratch, |_| ())?
            .choices
            .given;
        let name = config_file.to_string_lossy();
        let settings = Settings::parse(&text, &name, &std::env::current_dir()?, &[], check_config)?;
        let given = settings.config;

        // A member that only `run.store` has must be checked and ranked like a local one.
        if given.run.store.is_some() && !starts_anew(&given)? {
            wait_until_unlocked(&given.run_dir()).await;
            restore(&given, |text| note(format!("{}: {text}", given.run.name))).await?;
        }

        let config = given.clone();
        let checked = threads::run_blocking(move || preflight(config)).await??;
        check_rewards(&checked.config, config_file).await?;
        changes::check_unchanged(&checked)?;
        Ok(Self {
            given,
            config_text: settings.choices.given,
            checked,
        })
    }

    /// Returns the config with its derived keys.
    pub(crate) fn config(&self) -> &RunConfig {
        &self.checked.config
    }

    pub(crate) fn name(&self) -> &str {
        &self.given.run.name
    }
}

impl Plan {
    /// Also locks the sweep's folder, which is created only if all members are valid. `note` receives
    /// lines of progress.
    pub async fn new(options: &SweepOptions, note: &dyn Fn(String)) -> Result<Self, SweepError> {
        check_no_stray_values(options)?;
        let base = load_config(&options.configs[0], &options.sets)?;
        let axes = axes(options, &base)?;
        let grid = grid::expand(&options.configs, &axes)?;
        let folder = sweep_folder(options, &base)?;

        let mut lock = None;
        if folder.is_dir() {
            lock = Some(lock_folder(&folder)?);
        }

        let devices = devices(options, &base, &axes)?;
        let mut shared = options.sets.clone();
        shared.extend(sweep_sets(&base, &folder, devices.len())?);
        let is_halving = options.halving || base.sweep.halving;

        let mut settings: Vec<Setting> = Vec::new();
        for setting in grid {
            let mut members = Vec::new();
            for planned in setting.members {
                let sets = [
                    &shared[..],
                    &planned.sets,
                    &[text_set("run.name", &planned.name)],
                    &overrides_with_devices(devices[0].as_slice(), &[]),
                ]
                .concat();
                let in_member = |error| member_error(&folder, &planned.name, error);
                let member = Member::new(&setting.config, &sets, note).await;
                let member = member.map_err(in_member)?;
                let first = settings.first().map_or(&members, |first| &first.members);
                let first = first.first().map(|first| &first.checked);
                check_comparable(&member.checked, first).map_err(in_member)?;
                if is_halving && member.config().eval.patience > 0 {
                    return Err(SweepError::HalvingWithPatience);
                }
                members.push(member);
            }
            settings.push(Setting {
                label: setting.label,
                values: setting.values,
                members,
            });
        }
        changes::check_same_commits(settings.iter().flat_map(|setting| &setting.members))?;

        Ok(Self {
            first_rung: first_rung(if is_halving { settings.len() } else { 1 }),
            _lock: lock.map_or_else(|| lock_folder(&folder), Ok)?,
            folder,
            settings,
            devices,
        })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn setting_count(&self) -> usize {
        self.settings.len()
    }

    pub fn run_count(&self) -> usize {
        self.members().count()
    }

    /// Returns the number of runs that train at a time.
    pub fn parallel_runs(&self) -> usize {
        self.devices.len()
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        self.settings.iter().flat_map(|setting| &setting.members)
    }
}

/// Values that are separated by spaces end up among the configs.
fn check_no_stray_values(options: &SweepOptions) -> Result<(), SweepError> {
    let Some(axis) = options.vary.last() else {
        return Ok(());
    };
    let is_stray = |path: &&PathBuf| {
        let is_toml = path
            .extension()
            .is_some_and(|extension| extension == "toml");
        !is_toml && !path.is_file() && path.as_os_str() != "quickstart"
    };
    // A single argument is meant as the config, whatever its name.
    match options.configs.iter().find(is_stray) {
        Some(stray) if options.configs.len() > 1 => Err(SweepError::StrayValue {
            value: stray.clone(),
            key: axis.key.clone(),
        }),
        _ => Ok(()),
    }
}

fn sweep_folder(options: &SweepOptions, base: &RunConfig) -> Result<PathBuf, SweepError> {
    let name = options
        .name
        .clone()
        .unwrap_or_else(|| format!("{}-sweep", base.run.name));
    let named = [options.sets.clone(), vec![text_set("run.name", &name)]].concat();
    let folder = std::path::absolute(load_config(&options.configs[0], &named)?.run_dir())?;
    if folder.join(JOURNAL_FILE).exists() {
        return Err(SweepError::FolderIsRun(folder));
    }
    Ok(folder)
}

fn lock_folder(folder: &Path) -> Result<File, SweepError> {
    tina_base::private_folder::create(folder)
        .map_err(SweepError::in_file(&shell::short_path(folder)))?;
    Ok(folder::lock(folder, LockHolder::Sweep)?)
}

fn member_error(folder: &Path, name: &str, error: SweepError) -> SweepError {
    let has_started = folder.join(name).join(JOURNAL_FILE).exists();
    let name = name.to_owned();
    let reason = Box::new(error);
    if has_started {
        SweepError::StartedMember { name, reason }
    } else {
        SweepError::NewMember { name, reason }
    }
}

fn text_set(key: &str, value: &str) -> String {
    format!("{key}={}", toml::Value::from(value))
}

/// Returns the axes of the config and of the command line.
fn axes(options: &SweepOptions, base: &RunConfig) -> Result<Vec<Axis>, SweepError> {
    let mut axes = Vec::new();
    for text in &base.sweep.vary {
        let axis: Axis = text.parse().map_err(SweepError::ConfiguredAxis)?;
        if options.vary.iter().all(|given| !given.varies(&axis.key)) {
            axes.push(axis);
        }
    }
    axes.extend(options.vary.iter().cloned());
    if axes.is_empty() && options.configs.len() == 1 {
        return Err(SweepError::NothingVaried);
    }

    let set_keys = options.sets.iter().filter_map(|set| set.split_once('='));
    for (key, _) in set_keys {
        if axes.iter().any(|axis| axis.varies(key.trim())) {
            return Err(SweepError::SetAndVaried(key.to_owned()));
        }
    }

    for config in &options.configs[1..] {
        let own = load_config(config, &options.sets)?.sweep;
        if !own.vary.is_empty() && own != base.sweep {
            return Err(SweepError::OtherSweepSection(config.clone()));
        }
    }
    Ok(axes)
}

fn devices(
    options: &SweepOptions,
    base: &RunConfig,
    axes: &[Axis],
) -> Result<Vec<Option<DeviceName>>, SweepError> {
    let is_device_key = |axis: &Axis| DEVICE_KEYS.iter().any(|key| axis.key.starts_with(key));
    let has_own_layout = axes.iter().any(is_device_key)
        || base.learner.ranks > 1
        || base.rollout.workers.is_empty()
        || !base.cluster.launch;
    if !options.devices.is_empty() {
        if has_own_layout {
            return Err(SweepError::OwnDevices);
        }
        return Ok(options.devices.iter().copied().map(Some).collect());
    }

    let device = base.learner.device;
    let gpus = match device.hardware() {
        tina_base::device::Hardware::Cuda(_) if !has_own_layout => Gpu::count().unwrap_or(0),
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
) -> Result<Vec<String>, SweepError> {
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
            fs::create_dir_all(&store).map_err(|source| SweepError::Store {
                path: store.clone().into(),
                source,
            })?;
        }
        sets.push(text_set("run.store", &store));
    }
    Ok(sets)
}

fn check_comparable(member: &Preflight, first: Option<&Preflight>) -> Result<(), SweepError> {
    let config = &member.config;
    if !config.eval.after || config.eval_examples() == 0 {
        return Err(SweepError::NoFinalEvaluation);
    }
    let Some(first) = first else { return Ok(()) };
    let other = &first.config.run.name;
    let has_same_files = held_out_files(config) == held_out_files(&first.config);
    if member.held_out != first.held_out || !has_same_files && member.questions != first.questions {
        return Err(SweepError::OtherExamples {
            other: other.clone(),
        });
    }
    let has_other_sum = config.has_rival_rewards() && config.reward != first.config.reward;
    if has_other_sum || eval_reward(config) != eval_reward(&first.config) {
        return Err(SweepError::OtherReward {
            other: other.clone(),
        });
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
