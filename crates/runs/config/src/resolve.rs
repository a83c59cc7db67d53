//! Resolves the config of a new, resumed or forked run. A key takes its value from the first of these
//! that has one:
//!
//! 1. An update of the resumed run that still holds (`live`), `--set`, and then the user's files.
//!    Of the config in a run's folder, only the edits count here.
//! 2. The choices of the run whose folder has that config.
//! 3. The choices of the resumed run or of the parent, as far as the key's rule lets them be inherited.
//! 4. For a resumed run, what it has derived. For a fork, only its parent's constant defaults.
//! 5. The default, or the derivation.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use tina_config_schema::{
    ConfigReader,
    toml::Table,
    tree::{self, Location, Node, Tree},
};

use crate::{
    ChangeRule, Check, Choices, ConfigError, ConfigPath, Importance, RunConfig, SCHEDULE_KEYS,
    SettingOrigin, change_rule, changes::key_info, check, escapes, files::ConfigFiles,
    invalid_config, live::LiveValues, retain_keys, value_at,
};

/// Either key limits a run's length, so an inherited one would defeat the other one.
const LENGTH_KEYS: [&str; 2] = ["run.steps", "data.epochs"];

/// A config, with the choices that it follows from.
#[derive(Clone, Debug)]
pub struct Settings {
    pub config: RunConfig,
    pub choices: Choices,
}

/// A resumed run or a parent is described by the settings of its last start.
#[derive(Clone, Copy, Debug)]
pub enum Start<'a> {
    New,
    Resume(&'a Settings),
    Fork { parent: &'a Settings, step: u64 },
}

impl Settings {
    /// Reads the config at `path` as [`RunConfig::load`] does, and adds what `start` inherits. `owner`
    /// is the run that has written that file, if it is the config in a run's folder.
    pub fn resolve<'a>(
        path: impl Into<ConfigPath<'a>>,
        owner: Option<&Self>,
        sets: &[String],
        start: Start<'_>,
        check: Check,
    ) -> Result<Self, ConfigError> {
        let mut files = ConfigFiles::open(path.into())?;
        Ok(resolve(&mut files, owner, sets, start, check)?.0)
    }

    /// Works like [`RunConfig::parse`].
    pub fn parse(
        text: &str,
        name: &str,
        folder: &Path,
        sets: &[String],
        check: Check,
    ) -> Result<Self, ConfigError> {
        let mut files = ConfigFiles::from_text(text, name, folder);
        Ok(resolve(&mut files, None, sets, Start::New, check)?.0)
    }
}

/// Also returns the reader, which knows where each key was written.
pub(crate) fn resolve(
    files: &mut ConfigFiles,
    owner: Option<&Settings>,
    sets: &[String],
    start: Start<'_>,
    check: Check,
) -> Result<(Settings, ConfigReader), ConfigError> {
    let mut root = files
        .merged()
        .map_err(|error| invalid_config(vec![error], files, sets))?;
    let mut reader = RunConfig::reader();
    match start {
        Start::New => escapes::report_error(&root, "", &mut reader),
        _ => files.allow_missing_inputs = true,
    }

    let of_owner = owner.and_then(|owner| split_edits(&mut root, files.text(), owner, sets));
    let (in_files, live) = if of_owner.is_some() {
        (BTreeMap::new(), LiveValues::of_edits(&root, sets, start))
    } else {
        (
            tree::places(&root),
            LiveValues::of_files(&root, sets, start),
        )
    };
    let sets = &[sets, &live.overrides()].concat();
    // Programs may have been copied next to the config in a run's folder.
    let folder = owner.map_or_else(PathBuf::new, |_| files.folder(None).to_owned());
    let mut choices_by_file = BTreeMap::new();
    for Layer {
        mut values,
        choices,
    } in layers(of_owner, start, &tree::places(&root))
    {
        if sets_length(&root, sets) {
            retain_keys(&mut values, |path| !LENGTH_KEYS.contains(&path));
        }

        let file = files.add_inherited(&values.to_string(), &folder);
        let inherited = files
            .parse(file)
            .map_err(|error| invalid_config(vec![error], files, sets))?;
        root = tree::fill(root, inherited);
        choices_by_file.insert(file, choices);
    }

    let Some(mut config) = RunConfig::read_all(&mut root, sets, &mut reader) else {
        return Err(invalid_config(reader.errors, files, sets));
    };
    config.resolve_paths(files, &mut reader);
    if config.data.epochs.is_some() && reader.place_of("run.steps").is_none() {
        // The number of steps is known only after the dataset is loaded.
        config.run.steps = 0;
    }
    let choices = Choices {
        given: config.to_toml(),
        live,
        takes_config_as_written: false,
        source: None,
        origins: origins(&root, &in_files, &choices_by_file, start),
    };

    fill_derived_keys(&mut config, &choices, owner, start);
    check::check(&config, &mut reader);
    check(&config, &mut reader);
    if !reader.errors.is_empty() {
        return Err(invalid_config(reader.errors, files, sets));
    }
    Ok((Settings { config, choices }, reader))
}

/// Fills in the keys that follow from others, and keeps those that an earlier run has settled.
fn fill_derived_keys(
    config: &mut RunConfig,
    choices: &Choices,
    owner: Option<&Settings>,
    start: Start<'_>,
) {
    // A run that becomes pipelined needs a correction. One that becomes synchronous keeps its own,
    // because its open steps may have stale completions.
    if !choices.contains("algorithm.importance") {
        let importance = &mut config.algorithm.importance;
        importance.take_if(|importance| *importance == Importance::None);
    }
    if let Start::Fork { parent, .. } = start {
        keep_derived_context(config, choices, parent);
    }
    config.fill_dependent_keys();
    if let Some(owner) = owner {
        keep_only_reward(config, owner);
    }
    if let Start::Fork { parent, step } = start {
        keep_past_sft_rate(config, choices, parent, step);
    }
    if let Start::Resume(earlier)
    | Start::Fork {
        parent: earlier, ..
    } = start
    {
        keep_eval_reward(config, choices, earlier);
    }
}

/// A fork goes on with its parent's model, although that may have its context from `lora.init_from`, or its
/// scaling from an earlier default.
fn keep_derived_context(config: &mut RunConfig, choices: &Choices, parent: &Settings) {
    let is_derived = |key: &str| !choices.contains(key) && !parent.choices.contains(key);
    let (model, parents) = (&mut config.model, &parent.config.model);
    if is_derived("model.context_length") {
        model.context_length = parents.context_length;
    }
    if model.context_length != parents.context_length {
        return;
    }
    if is_derived("model.rope_scaling") {
        model.rope_scaling = parents.rope_scaling;
    }
    if is_derived("model.yarn_from") {
        model.yarn_from = parents.yarn_from;
    }
}

/// With the same rewards, evaluations go on measuring the same one, however it was chosen.
fn keep_eval_reward(config: &mut RunConfig, choices: &Choices, earlier: &Settings) {
    let rewards = |config: &RunConfig| {
        let rewards = config.reward.iter();
        Vec::from_iter(rewards.map(|reward| (reward.name.clone(), reward.kind.as_str())))
    };
    let is_chosen = choices.contains("eval.reward") || earlier.choices.contains("eval.reward");
    if !is_chosen
        && rewards(config) == rewards(&earlier.config)
        && let Some(name) = &earlier.config.eval.reward
    {
        config.eval.reward = Some(name.clone());
    }
}

/// Whether the config or its overrides say how long the run is, which replaces an inherited length.
fn sets_length(root: &Node, sets: &[String]) -> bool {
    let mut root = root.clone();
    apply_overrides(&mut root, sets, &mut RunConfig::reader());
    let places = tree::places(&root);
    LENGTH_KEYS.iter().any(|key| places.contains_key(*key))
}

pub(crate) fn apply_overrides(root: &mut Node, sets: &[String], reader: &mut ConfigReader) {
    for (index, set) in sets.iter().enumerate() {
        if let Err(error) = tree::apply(root, index, set) {
            reader.report_error("", Some(Location::Set(index)), error.to_string());
        }
    }
}

/// Values that fill in the keys which the layers above lack.
struct Layer<'a> {
    values: Table,
    /// This is `None` if nobody chose the values.
    choices: Option<&'a Choices>,
}

impl<'a> Layer<'a> {
    /// Takes the choices of `run` whose paths `keep` accepts. Sources get its commits on the Hub.
    fn chosen(run: &'a Settings, keep: impl Fn(&str) -> bool) -> Self {
        let mut used = run.config.clone();
        let mut given = RunConfig::from_toml(&run.choices.given).unwrap_or_else(|_| used.clone());
        for ((_, source), (_, pinned)) in given.sources_mut().into_iter().zip(used.sources_mut()) {
            source.clone_from(pinned);
        }

        let mut values = given.to_table();
        retain_keys(&mut values, |path| run.choices.contains(path) && keep(path));
        Self {
            values,
            choices: Some(&run.choices),
        }
    }

    /// Takes the values that `run` has used, if they are inherited and `keep` accepts their paths.
    fn used(run: &Settings, keep: impl Fn(&str) -> bool) -> Self {
        let mut values = run.config.to_table();
        retain_keys(&mut values, |path| is_inherited(path) && keep(path));
        Self {
            values,
            choices: None,
        }
    }
}

/// `written` has the paths that the user's files set.
fn layers<'a>(
    of_owner: Option<Layer<'a>>,
    start: Start<'a>,
    written: &BTreeMap<String, Location>,
) -> Vec<Layer<'a>> {
    let mut layers = Vec::from_iter(of_owner);
    match start {
        Start::New => {}
        Start::Resume(earlier) => {
            // A derived reward says nothing about the one that the user writes in its place.
            let replaces_reward =
                written.contains_key("reward") && !earlier.choices.contains("reward.0.kind");
            layers.push(Layer::chosen(earlier, is_inherited));
            layers.push(Layer::used(earlier, |path| match path {
                "reward" => !replaces_reward,
                // A stale name would be reported in place of the change of the rewards.
                "eval.reward" => false,
                // Unless the user has chosen it, the schedule follows the run's length.
                _ => !SCHEDULE_KEYS.contains(&path),
            }));
        }
        Start::Fork { parent, .. } => {
            let is_in_files = |path: &str| parent.choices.origin(path) == SettingOrigin::File;
            let is_kept =
                |path: &str| is_section(path) || written.contains_key(path) || !is_in_files(path);
            // The config in a run's folder is complete, so what it lacks has been removed on purpose.
            if layers.is_empty() {
                layers.push(Layer::chosen(parent, |path| {
                    is_inherited(path) && is_kept(path)
                }));
            }

            // A fork keeps the values that its parent had by default. Its steps may follow from its epochs.
            let has_default = |path: &str| {
                path != "run.steps" && key_info(path).is_some_and(|key| key.default.is_some())
            };
            layers.push(Layer::used(parent, |path| {
                is_section(path) || has_default(path) && !parent.choices.contains(path)
            }));
        }
    }
    layers
}

/// The config in a run's folder has every key, chosen or not. This reduces its tree `root` to what the
/// user has edited in its `text`, and returns the choices that the rest stands for. A list is edited as
/// a whole. Returns `None` if the text is no longer a complete config.
fn split_edits<'a>(
    root: &mut Node,
    text: &str,
    owner: &'a Settings,
    sets: &[String],
) -> Option<Layer<'a>> {
    let written = RunConfig::from_toml(text).ok()?.to_table();
    let recorded = owner.config.to_table();
    let is_edited = |path: &str| value_at(&written, path) != value_at(&recorded, path);
    // An override such as `reward.0.weight=2` needs its list, even if nobody has chosen that.
    let is_needed = |path: &str| {
        let prefix = format!("{path}.");
        !owner.choices.contains(path) && sets.iter().any(|set| set.starts_with(&prefix))
    };
    // A derived reward that is only adjusted keeps the task that it was derived with.
    let changes_kind = |key: &&str| is_edited(key) || sets.iter().any(|set| set.starts_with(*key));
    let keeps_task = (is_edited("reward") || is_needed("reward"))
        && !owner.choices.contains("data.task")
        && !["reward.0.kind", "reward.1"].iter().any(changes_kind);
    let is_users = |path: &str| {
        is_edited(path) || is_needed(path) || keeps_task && matches!(path, "data" | "data.task")
    };

    if let Tree::Table(sections) = &mut root.tree {
        sections.retain(|section| is_users(&section.key));
        for section in sections {
            if let Tree::Table(entries) = &mut section.node.tree {
                entries.retain(|entry| is_users(&format!("{}.{}", section.key, entry.key)));
            }
        }
    }

    let mut layer = Layer::chosen(owner, |_| true);
    if owner.choices.takes_config_as_written {
        layer.values = recorded.clone();
    }
    retain_keys(&mut layer.values, |path| {
        is_section(path) || !is_edited(path)
    });
    Some(layer)
}

/// `choices_by_file` has the layers by their index in a [`Location`].
fn origins(
    root: &Node,
    in_files: &BTreeMap<String, Location>,
    choices_by_file: &BTreeMap<usize, Option<&Choices>>,
    start: Start<'_>,
) -> BTreeMap<String, SettingOrigin> {
    let mut origins = BTreeMap::new();
    for (path, place) in tree::places(root) {
        let layer = match place {
            Location::File { file, .. } => choices_by_file.get(&file),
            Location::Set(_) => None,
        };
        let origin = match layer {
            None if in_files.contains_key(&path) => SettingOrigin::File,
            None => SettingOrigin::Override,
            Some(None) => continue,
            Some(Some(earlier)) => match (earlier.origin(&path), start) {
                (SettingOrigin::Override, Start::Fork { .. }) => SettingOrigin::Parent,
                (SettingOrigin::Derived, _) => continue,
                (origin, _) => origin,
            },
        };
        origins.insert(path, origin);
    }
    origins
}

/// The config in the folder of an SFT run shows its derived task and reward. If RL steps are added
/// without another reward, they train on that one instead of being refused.
fn keep_only_reward(config: &mut RunConfig, owner: &Settings) {
    let lacks_reward =
        config.reward.is_empty() && !config.has_environment() && !config.is_sft_only();
    if lacks_reward && !owner.choices.contains("data.task") {
        config.data.task = owner.config.data.task;
        config.fill_dependent_keys();
    }
}

/// If all SFT steps are inherited, a schedule that was derived again would misstate them. That happens
/// if it follows the fork's `learner.lr`, or depends on a trained adapter.
fn keep_past_sft_rate(config: &mut RunConfig, choices: &Choices, parent: &Settings, step: u64) {
    let is_past = config.stage_schedule().has_finished_sft(step) && !config.sft.shared_schedule;
    if !is_past {
        return;
    }

    let may_differ = config.learner.lr.is_some() || config.lora.init_from.is_some();
    if may_differ && !parent.choices.contains("sft.lr") {
        config.sft.lr = config.sft.lr.or(parent.config.sft.lr);
    }
    let is_chosen = |choices: &Choices| choices.contains("sft.warmup_steps");
    if config.has_sft() && !is_chosen(choices) && !is_chosen(&parent.choices) {
        config.sft.warmup_steps = parent.config.sft.warmup_steps;
    }
}

fn is_inherited(path: &str) -> bool {
    change_rule(path).is_none_or(ChangeRule::is_inherited)
}

fn is_section(path: &str) -> bool {
    !path.contains('.') && path != "reward"
}

#[cfg(test)]
mod tests;
