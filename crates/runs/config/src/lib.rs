//! The run's config: one TOML file, read once into plain data.
//!
//! 1. [`RunConfig::load`] reads the file (`files`), and the files that it `extends`, and puts the `--set`
//!    overrides on top.
//! 2. [`ConfigReader`] reads the sections, and collects every error: unknown keys, wrong types, values out of range
//!    (`rules`).
//! 3. `check` finds keys that don't fit together. The caller's [`Check`] adds what this crate can't know,
//!    for instance whether a data filter parses.
//!
//! - `sections`: every key, its default, unit and range; `tina-reward` has those of `[[reward]]`, which
//!   `rewards` checks.
//! - `derived`: keys whose defaults depend on the model. `learning_rate`: the defaults of the rates and
//!   their schedules. `escapes`: unintended TOML escapes.
//!   `foreign`: other trainers' names for our keys. `reference`: the documentation of all keys.
//! - `differences`: the settings that tell several runs apart. `changes`: those that a resumed or
//!   forked run has changed.
//! - `resolve`: takes the steps above for any start, and adds what a resumed run or a fork inherits.
//!   `choices`: who chose each setting.
//! - `limit`: the limits of time and cost. `live`: the keys that may change in a running job.
//! - `public`: what others may see of the settings.
//! - `unset`: keys that `{ unset = true }` returns to their defaults.
//! - `warnings`: settings that are valid, but have no useful effect. `distillation`: runs without a reward signal.
//! - `run_reference`: the syntax `RUN@ADAPTER`.
//! - `paths`: where input files are looked for. `placement`: the devices and processes of the roles.
//!   `workload`: what they place on one GPU. `device_overrides`: the keys that `--device` sets.
//! - `programs`: the files of reward programs and environments. `stages`: which steps are SFT, and which RL.
//! - `conversions`: to the types of other crates. `grammar`: the constraint for constrained
//!   decoding.

mod changes;
mod check;
mod choices;
mod conversions;
mod correctness;
mod derived;
mod device_overrides;
mod differences;
mod distillation;
mod escapes;
mod files;
mod foreign;
mod grammar;
mod learning_rate;
mod limit;
mod live;
mod paths;
mod placement;
mod programs;
mod public;
mod reference;
mod resolve;
mod rewards;
mod rules;
mod run_reference;
mod sections;
mod source;
mod stages;
#[cfg(test)]
mod tests;
mod unset;
mod warnings;
mod workload;

use std::path::{Path, PathBuf};

pub use changes::{FILE_KEYS, SettingChange, change_rule};
pub use choices::{Choices, SettingOrigin, retain_keys, value_at};
pub use derived::{Derived, MICRO_BATCH_TOKENS, REASONING_TOKENS};
pub use device_overrides::overrides_with_devices;
pub use differences::differing_settings;
use files::ConfigFiles;
pub use files::{ConfigPath, Rewrite};
pub use learning_rate::SCHEDULE_KEYS;
pub use limit::RunLimit;
pub use live::{UpdateError, live_keys};
pub use programs::{MissingProgramOrKey, is_script};
pub use public::{OMITTED, is_public_value, public_command, public_location, public_override};
pub use reference::{SetKey, without_paths};
pub use resolve::{Settings, Start};
pub use rewards::ENVIRONMENT_REWARD;
pub use rules::{DEFAULT_ADDRESS, MAX_PROMPTS, MAX_SLOTS, MAX_STOP_BYTES, MAX_STOPS, Shares};
pub use run_reference::{AdapterName, RunReference, UnknownAdapter};
pub use sections::{
    AdapterSwap, AdapterTransport, Advantage, AlgorithmSection, Answers, Backend, BadRows,
    ClusterSection, CostSection, DataSection, Decay, EnvironmentSection, EvalSection,
    ExampleSource, FrozenPolicy, Importance, ImportanceMode, KlEstimator, KlIn, LearnerSection,
    LoraSection, LossName, ModelSection, OptimizerName, PromptStyle, Repair, ResampleOn,
    RewardAggregation, RolloutSection, RunSection, SamplingSection, SftSection, SourceSection,
    SweepSection, TeacherSection, Tracker, WorkerSection,
};
pub use source::ConfigSource;
pub use stages::{SftTargets, StageSchedule, TrainingStage};
use tina_base::{
    Role,
    token::{TokenError, read_token},
};
pub use tina_config_schema::{Artifact, ChangeRule, ConfigReader, KeyInfo, Mutability, Reload};
use tina_config_schema::{
    FromNode as _, KeyError, Section as _, SectionInfo, nearest, toml,
    tree::{self, Location, Node, Tree},
};
use tina_reply::ReasoningMode;
use tina_reward::Reward;

/// The name under which a run stores its config in its folder.
pub const CONFIG_FILE: &str = "config.toml";
/// The value of `algorithm.self_imitation` in the learning benchmark of
/// `bench/results/training.md`.
pub const RECOMMENDED_SELF_IMITATION: f64 = 0.5;
/// The value of `algorithm.entropy_bonus` in the learning benchmark of `bench/results/training.md`.
pub const RECOMMENDED_ENTROPY_BONUS: f64 = 1.5;

macro_rules! run_config {
    ($($field:ident: $section:ty,)*) => {
        /// The whole config of a run. See `docs/keys.md` for every key.
        #[derive(Clone, Debug, PartialEq)]
        pub struct RunConfig {
            $(pub $field: $section,)*
            /// The reward functions, one per `[[reward]]` table, in the order of the config file.
            pub reward: Vec<Reward>,
            /// The folder in which the programs run. It is no key, and is empty for the current folder.
            pub working_folder: std::path::PathBuf,
        }

        const SECTIONS: &[&str] = &[$(stringify!($field),)* "reward"];

        impl RunConfig {
            /// Returns the metadata of every section, in the order of [`RunConfig::to_toml`]. For
            /// `[[reward]]` it has only the keys that all kinds share.
            fn sections() -> Vec<(&'static str, SectionInfo)> {
                let mut sections = vec![$((stringify!($field), <$section>::section_info())),*];
                let at = sections.iter().position(|(name, _)| *name == "algorithm");
                sections.insert(at.unwrap_or(sections.len()), ("reward", Reward::section_info()));
                sections
            }

            fn read(root: &[tree::Entry], reader: &mut ConfigReader) -> Option<Self> {
                let find = |name: &str| root.iter().find(|entry| entry.key == name);
                $(let $field = <$section>::from_node(
                    find(stringify!($field)).map(|entry| &entry.node),
                    stringify!($field),
                    reader,
                );)*
                let reward = match find("reward") {
                    Some(entry) => {
                        reader.remember("reward", entry.place);
                        Vec::<Reward>::read(&entry.node, "reward", reader)
                    }
                    None => Some(Vec::new()),
                };
                Some(Self { $($field: $field?,)* reward: reward?, working_folder: Default::default() })
            }

            fn tables(&self) -> Vec<(&'static str, Vec<(&'static str, toml::Value)>)> {
                vec![$((stringify!($field), self.$field.entries())),*]
            }
        }
    };
}

run_config! {
    run: RunSection,
    model: ModelSection,
    lora: LoraSection,
    data: DataSection,
    sampling: SamplingSection,
    environment: EnvironmentSection,
    sft: SftSection,
    teacher: TeacherSection,
    algorithm: AlgorithmSection,
    learner: LearnerSection,
    rollout: RolloutSection,
    eval: EvalSection,
    cluster: ClusterSection,
    cost: CostSection,
    sweep: SweepSection,
}

/// A validation callback for checks that need other crates, such as parsing data filters. It
/// reports errors to the [`ConfigReader`].
pub type Check = fn(&RunConfig, &mut ConfigReader);

/// Expands a leading `~` to the home folder, because paths in a config file don't pass through a
/// shell.
fn expand_home(path: &str) -> String {
    let below = path
        .strip_prefix('~')
        .filter(|rest| rest.is_empty() || rest.starts_with('/'));
    match (below, std::env::var("HOME")) {
        (Some(below), Ok(home)) => home + below,
        _ => path.to_owned(),
    }
}

/// Returns the scheme of a source, such as `hf` in `hf:org/name`, or `None` for a file path.
pub fn scheme(text: &str) -> Option<&str> {
    let (scheme, _) = text.split_once(':')?;
    (scheme.len() > 1 && scheme.chars().all(|c| c.is_ascii_alphanumeric())).then_some(scheme)
}

/// Why a config is invalid. It lists all errors, one per line.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{path}: can't be read")]
    Unreadable {
        path: PathBuf,
        source: std::io::Error,
    },
    /// The config's errors, each formatted as `LOCATION: KEY: MESSAGE`. The key is omitted if the
    /// error isn't about a specific key. The location is `FILE:LINE:COLUMN`, `--set OVERRIDE`, or
    /// just the file.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
}

impl RunConfig {
    /// Reads a config file, merges it over the file that it extends (`extends = "base.toml"`, which
    /// may extend another), and applies the overrides (`section.key=value`) in order. Tables are
    /// merged key by key; lists, including `[[reward]]`, are replaced as a whole.
    ///
    /// Relative paths are resolved against the folder of the file that contains them. A path in an
    /// override that doesn't exist there is looked for in the current folder. Unset keys that
    /// depend on other keys, such as `learner.warmup_steps`, are filled in.
    ///
    /// # Errors
    /// Fails if the file can't be read, or with a list of all invalid keys.
    pub fn load<'a>(
        path: impl Into<ConfigPath<'a>>,
        sets: &[String],
        check: Check,
    ) -> Result<Self, ConfigError> {
        Ok(Settings::resolve(path, None, sets, Start::New, check)?.config)
    }

    /// Reads only the sections that name a run and its cluster. The others get their defaults, because
    /// they may be valid only with what a resumed run or a fork inherits.
    pub fn locate<'a>(
        path: impl Into<ConfigPath<'a>>,
        sets: &[String],
    ) -> Result<Self, ConfigError> {
        let mut files = ConfigFiles::open(path.into())?;
        files.allow_missing_inputs = true;
        let root = files.merged();
        let mut root = root.map_err(|finding| invalid_config(vec![finding], &files, sets))?;

        // An override that fails here is reported when the whole config is resolved.
        resolve::apply_overrides(&mut root, sets, &mut Self::reader());
        let is_needed =
            |name: &str| ["run", "model", "cluster"].contains(&name) || !SECTIONS.contains(&name);
        if let Tree::Table(sections) = &mut root.tree {
            sections.retain(|section| is_needed(&section.key));
        }

        let mut reader = Self::reader();
        let mut config = Self::read_all(&mut root, &[], &mut reader);
        if let Some(config) = &mut config {
            config.resolve_paths(&files, &mut reader);
            check::check_ports(config, &mut reader);
        }
        match config {
            Some(config) if reader.errors.is_empty() => Ok(config),
            _ => Err(invalid_config(reader.errors, &files, sets)),
        }
    }

    /// Like [`RunConfig::load`], but parses a string instead of a file. `name` is the file name
    /// shown in errors, and relative paths are resolved against `folder`.
    pub fn parse(
        text: &str,
        name: &str,
        folder: &Path,
        sets: &[String],
        check: Check,
    ) -> Result<Self, ConfigError> {
        Ok(Settings::parse(text, name, folder, sets, check)?.config)
    }

    /// Loads a config and returns it as TOML, with a comment after each explicitly set key that
    /// names its file and line, or `--set`. `owner` is as in [`Settings::resolve`].
    pub fn explain<'a>(
        path: impl Into<ConfigPath<'a>>,
        owner: Option<&Settings>,
        sets: &[String],
        check: Check,
    ) -> Result<String, ConfigError> {
        let mut files = ConfigFiles::open(path.into())?;
        let (settings, reader) = resolve::resolve(&mut files, owner, sets, Start::New, check)?;
        Ok(settings
            .config
            .write_toml(|key| match reader.place_of(key)? {
                Location::File { file, .. } if files.is_inherited(file) => {
                    Some(files::INHERITED.to_owned())
                }
                Location::File { file, offset } => Some(match files.position(file, offset) {
                    (name, Some((line, _))) => format!("{name}:{line}"),
                    (name, None) => name.to_owned(),
                }),
                Location::Set(_) => Some("--set".to_owned()),
            }))
    }

    /// Creates a reader that knows the keys of every section and of every kind of reward.
    fn reader() -> ConfigReader {
        ConfigReader::new(Self::schema(), foreign::equivalent_key)
    }

    /// Reads a complete config that another process of the run has serialized
    /// with [`RunConfig::to_toml`]. Floats round-trip exactly. Only names, types and ranges are
    /// checked, because the other checks need files on the machine that wrote the config.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let files = ConfigFiles::from_text(text, "the run's config", Path::new(""));
        let root = files.parse(0);
        let mut root = root.map_err(|finding| invalid_config(vec![finding], &files, &[]))?;
        let mut reader = Self::reader();
        match Self::read_all(&mut root, &[], &mut reader) {
            Some(config) if reader.errors.is_empty() => Ok(config),
            _ => Err(invalid_config(reader.errors, &files, &[])),
        }
    }

    fn read_all(root: &mut Node, sets: &[String], reader: &mut ConfigReader) -> Option<Self> {
        resolve::apply_overrides(root, sets, reader);
        unset::remove_unset(root, &[], reader);
        let Tree::Table(entries) = &root.tree else {
            return None;
        };
        for entry in entries
            .iter()
            .filter(|entry| !SECTIONS.contains(&&*entry.key))
        {
            reader.report_error(&entry.key, Some(entry.place), why_no_section(entry));
        }
        Self::read(entries, reader)
    }

    /// Serializes every key that has a value to TOML. Loading the result with [`RunConfig::load`]
    /// gives the same config.
    pub fn to_toml(&self) -> String {
        self.write_toml(|_| None)
    }

    pub fn to_table(&self) -> toml::Table {
        self.to_toml().parse().unwrap_or_default()
    }

    /// Writes the config as TOML. `comment` returns the comment, if any, for a key's dotted path.
    fn write_toml(&self, comment: impl Fn(&str) -> Option<String>) -> String {
        let mut text = String::new();
        let mut table = |header: String, path: &str, entries: Vec<(&'static str, toml::Value)>| {
            let gap = if text.is_empty() { "" } else { "\n" };
            text.push_str(&format!("{gap}{header}\n"));
            for (key, value) in entries {
                let comment = comment(&format!("{path}.{key}"));
                let comment = comment.map_or(String::new(), |comment| format!("  # {comment}"));
                text.push_str(&format!("{key} = {value}{comment}\n"));
            }
        };
        for (name, entries) in self.tables() {
            let is_off = match name {
                "environment" => !self.has_environment(),
                "teacher" => !self.has_teacher(),
                "sweep" => self.sweep.vary.is_empty() && !self.sweep.halving,
                _ => false,
            };
            if is_off {
                continue; // A disabled section is omitted.
            }
            if name == "algorithm" {
                for (at, reward) in self.reward.iter().enumerate() {
                    let path = format!("reward.{at}");
                    table("[[reward]]".to_owned(), &path, reward.entries());
                }
            }
            table(format!("[{name}]"), name, entries);
        }
        text
    }

    /// Returns the cluster's authentication secret, from `cluster.token_file` or the `TINA_TOKEN`
    /// environment variable.
    pub fn token(&self) -> Result<Option<String>, TokenError> {
        read_token(self.cluster.token_file.as_deref().map(Path::new))
    }

    /// Returns the file with which clients verify the coordinator, or `None` without TLS. Without a
    /// CA, that is the coordinator's own, self-signed certificate.
    pub fn ca_file(&self) -> Option<&str> {
        let cluster = &self.cluster;
        cluster.tls_ca.as_deref().or(cluster.tls_cert.as_deref())
    }

    /// Returns the client certificate and private key files that a process of type `role`, such as
    /// a worker, uses for mutual TLS. Returns `None` if the coordinator doesn't require client
    /// certificates.
    pub fn client_files(&self, role: Role) -> Option<(PathBuf, PathBuf)> {
        let authority = Path::new(self.cluster.tls_client_ca.as_ref()?);
        let folder = match &self.cluster.tls_client_dir {
            Some(folder) => Path::new(folder),
            None => authority.parent().unwrap_or(Path::new("")),
        };
        let file = |ending: &str| folder.join(format!("{role}.{ending}"));
        Some((file("pem"), file("key")))
    }

    /// Returns how rollout workers switch to new LoRA weights: after their running generations
    /// finish, or in the middle of them.
    pub fn adapter_swap(&self) -> AdapterSwap {
        let own = match self.algorithm.max_staleness {
            0 => AdapterSwap::Drain,
            _ => AdapterSwap::Keep,
        };
        self.rollout.adapter_swap.unwrap_or(own)
    }

    /// Whether workers finish their running samples before they load a new adapter.
    pub fn drains(&self) -> bool {
        self.adapter_swap() == AdapterSwap::Drain
    }

    /// Whether rollouts are episodes in an environment instead of single completions.
    pub fn has_environment(&self) -> bool {
        !self.environment.command.is_empty()
    }

    /// Whether the reference model of the KL penalty has an adapter. A new adapter changes nothing,
    /// so without earlier training the initial policy is the base model.
    pub fn has_reference_adapter(&self) -> bool {
        self.algorithm.kl_beta > 0.0
            && self.algorithm.kl_reference == FrozenPolicy::Initial
            && self.is_trained_before_rl()
    }

    /// Whether the first RL step, if there is one, updates an adapter that is already trained.
    fn is_trained_before_rl(&self) -> bool {
        self.lora.init_from.is_some() || self.has_sft()
    }

    /// Whether a teacher or the user's advantage function can give a gradient to a group whose rewards
    /// are all equal.
    pub fn learns_from_equal_rewards(&self) -> bool {
        self.has_teacher() || self.algorithm.advantage_path.is_some()
    }

    /// Whether self-imitation or the entropy bonus is on.
    pub fn explores(&self) -> bool {
        self.algorithm.explores()
    }

    /// Whether on-policy distillation is enabled.
    pub fn has_teacher(&self) -> bool {
        let teacher = &self.teacher;
        let names_a_model = teacher.source.is_some() || teacher.url.is_some();
        names_a_model || teacher.adapter.is_some() || teacher.system_prompt.is_some()
    }

    pub fn held_out_seed(&self) -> u64 {
        self.data.held_out_seed.unwrap_or(self.run.seed)
    }

    pub fn run_dir(&self) -> PathBuf {
        Path::new(&self.run.dir).join(&self.run.name)
    }

    /// Converts `data.epochs` into `run.steps`, once the size of the training set is known. Without
    /// `data.epochs` nothing changes.
    pub fn settle_steps(&mut self, examples: usize) {
        self.settle_steps_after(examples, 0);
    }

    /// Like [`RunConfig::settle_steps`], for a fork whose inherited steps used `surplus` more prompts
    /// than they would have with its own batch size.
    pub fn settle_steps_after(&mut self, examples: usize, surplus: i64) {
        let Some(epochs) = self.data.epochs.take() else {
            return;
        };
        let per_step = f64::from(self.algorithm.prompts_per_step.max(1));
        // The small subtraction keeps rounding errors from adding a step: 0.1 x 170 must give 17.
        let prompts = epochs * examples as f64 - surplus as f64;
        let steps = (prompts / per_step - 1e-9).ceil().max(1.0) as u64;
        let steps = steps.saturating_add(self.steps_on_sft_source());
        self.run.steps = match self.run.steps {
            0 => steps,
            limit => limit.min(steps),
        };
        self.fill_schedule();
    }

    /// Returns whether `step` (counted from 1) is an SFT step whose targets are known in advance,
    /// so that it needs no rollouts.
    pub fn is_offline_sft_step(&self, step: u64) -> bool {
        self.stage_schedule().is_offline(step)
    }

    /// Returns the dataset that the held-out examples come from, unless they are drawn from the training
    /// examples.
    pub fn held_out_source(&self) -> Option<&str> {
        self.own_or_filtered_source(
            self.data.held_out_source.as_deref(),
            &self.data.held_out_filter,
        )
    }

    /// Returns the dataset of the SFT steps, unless they have the same examples as RL.
    pub fn sft_source(&self) -> Option<&str> {
        self.own_or_filtered_source(self.sft.source.as_deref(), &self.sft.filter)
    }

    fn own_or_filtered_source<'a>(
        &'a self,
        own: Option<&'a str>,
        filter: &[String],
    ) -> Option<&'a str> {
        if filter.is_empty() {
            return own;
        }
        own.or(self.data.source.as_deref())
    }

    /// Returns the number of steps at the start of the run that train on [`Self::sft_source`].
    pub fn steps_on_sft_source(&self) -> u64 {
        if self.sft_source().is_some() {
            self.sft.steps
        } else {
            0
        }
    }

    /// Whether any reward scores tool calls.
    pub fn has_tool_call_reward(&self) -> bool {
        let mut kinds = self.reward.iter().map(|reward| &reward.kind);
        kinds.any(|kind| matches!(kind, tina_reward::RewardKind::ToolCall(_)))
    }

    pub fn reasoning_mode(&self) -> ReasoningMode {
        if self.data.require_reasoning {
            ReasoningMode::Required
        } else {
            ReasoningMode::Optional
        }
    }

    /// Returns the recommended number of SFT steps for a classification or extraction task: two
    /// thirds of `run.steps`, up to 20.
    pub fn suggested_sft_steps(&self) -> u64 {
        match self.run.steps {
            0 => 20, // The run's length depends on data.epochs and isn't known yet.
            steps => (2 * steps / 3).clamp(1, 20),
        }
    }

    /// Whether every step is an SFT step whose targets are known in advance.
    pub fn is_sft_only(&self) -> bool {
        self.run.steps > 0 && self.is_offline_sft_step(self.run.steps)
    }

    /// Whether any reward function scores all completions of a step together.
    pub fn scores_whole_steps(&self) -> bool {
        let mut rules = self.reward.iter().map(|reward| reward.kind.rule());
        rules.any(|rule| rule.scores_whole_steps())
    }

    /// Returns the source of each model and dataset, with its key.
    pub fn sources_mut(&mut self) -> Vec<(String, &mut String)> {
        let data = &mut self.data;
        let mut sources = vec![
            ("data.source".to_owned(), data.source.as_mut()),
            (
                "data.held_out_source".to_owned(),
                data.held_out_source.as_mut(),
            ),
            ("sft.source".to_owned(), self.sft.source.as_mut()),
            ("model.source".to_owned(), Some(&mut self.model.source)),
            ("teacher.source".to_owned(), self.teacher.source.as_mut()),
        ];
        for (at, one) in data.sources.iter_mut().enumerate() {
            sources.push((format!("data.sources.{at}.source"), Some(&mut one.source)));
        }
        let sources = sources.into_iter();
        sources
            .filter_map(|(key, source)| Some((key, source?)))
            .collect()
    }

    /// Converts the config's relative paths to absolute paths, using [`paths::locate`].
    fn resolve_paths(&mut self, files: &ConfigFiles, reader: &mut ConfigReader) {
        self.run.dir = expand_home(&self.run.dir);
        self.run.store = self.run.store.as_deref().map(expand_home);
        for (key, path) in self.sources_mut() {
            if !path.is_empty() && scheme(path).is_none() {
                *path = paths::locate(&key, path, files, reader)
                    .display()
                    .to_string();
            }
        }
        let data = &mut self.data;
        grammar::read_json("sampling.schema", &mut self.sampling.schema, files, reader);
        grammar::read_json("data.tools", &mut data.tools, files, reader);

        let adapters = [
            ("lora.init_from", &mut self.lora.init_from),
            ("teacher.adapter", &mut self.teacher.adapter),
        ];
        for (key, path) in adapters {
            if let Some(path) = path {
                *path = paths::locate_adapter(key, path, files, reader)
                    .display()
                    .to_string();
            }
        }

        let cluster = &mut self.cluster;
        let optional = [
            ("data.chat_template", &mut data.chat_template),
            ("eval.suite_dir", &mut self.eval.suite_dir),
            ("cluster.token_file", &mut cluster.token_file),
            ("cluster.tls_cert", &mut cluster.tls_cert),
            ("cluster.tls_key", &mut cluster.tls_key),
            ("cluster.tls_ca", &mut cluster.tls_ca),
            ("cluster.tls_client_ca", &mut cluster.tls_client_ca),
            ("cluster.tls_client_dir", &mut cluster.tls_client_dir),
        ];
        for (key, path) in optional {
            if let Some(path) = path {
                *path = paths::locate(key, path, files, reader)
                    .display()
                    .to_string();
            }
        }

        for suite in &mut self.eval.suites {
            // A bare name is that of a benchmark, or of a file in `eval.suite_dir`.
            let is_in_folder = self
                .eval
                .suite_dir
                .as_deref()
                .is_some_and(|folder| paths::has_suite(folder, suite));
            if suite.contains(['.', '/']) && !is_in_folder && scheme(suite).is_none() {
                let path = paths::locate("eval.suites", suite, files, reader);
                *suite = path.display().to_string();
            }
        }

        for (key, command) in programs::commands(self) {
            programs::find_files(command, files.folder(reader.place_of(&key)));
        }
    }

    /// Fills in the unset keys that follow from other keys.
    pub fn fill_dependent_keys(&mut self) {
        if self.data.epochs.is_none() {
            self.fill_schedule();
        }
        self.eval.examples.get_or_insert(self.data.held_out);
        self.eval.top_p.get_or_insert(self.sampling.top_p);
        self.sft.warmup_steps = Some(self.sft_warmup_steps());
        self.algorithm.importance = Some(self.algorithm.importance());
        self.model.fill_yarn_from();
        self.apply_backend();
        self.fill_ranks();
        self.add_eval_reward();
        self.apply_task();
        self.name_eval_reward();
        if self.sampling.max_tokens.is_some() {
            self.fill_token_limits();
        }
    }
}

/// Returns the error message for a top-level entry that isn't a known section.
fn why_no_section(entry: &tree::Entry) -> String {
    if entry.key == files::EXTENDS {
        return "must be written in the config file; --set can't change it".to_owned();
    }
    if !matches!(
        entry.node.tree,
        Tree::Table(_) | Tree::Array(_) | Tree::Unset
    ) {
        return match foreign::equivalent_key(&entry.key) {
            Some(ours) => format!("unknown key; Tina calls it `{ours}`"),
            None => "this key must be inside a section, such as [run], [model], ...".to_owned(),
        };
    }
    match nearest(&entry.key, SECTIONS.iter().copied(), 0.75) {
        Some(near) => format!("unknown section; did you mean [{near}]?"),
        None => format!("unknown section; there are [{}]", SECTIONS.join("], [")),
    }
}

/// Formats the errors in the order in which their keys were written, each with its file, line and
/// column.
fn invalid_config(
    mut findings: Vec<KeyError>,
    files: &ConfigFiles,
    sets: &[String],
) -> ConfigError {
    findings.sort_by_key(|finding| match finding.place {
        Some(Location::File { file, offset }) => (0, file, offset),
        Some(Location::Set(index)) => (1, index, 0),
        None => (2, 0, 0),
    });
    let place_of = |place: Option<Location>| match place {
        Some(Location::File { file, .. }) if files.is_inherited(file) => {
            files::INHERITED.to_owned()
        }
        Some(Location::File { file, offset }) => match files.position(file, offset) {
            (name, Some((line, column))) => format!("{name}:{line}:{column}"),
            (name, None) => name.to_owned(),
        },
        Some(Location::Set(index)) => {
            format!("--set {}", sets.get(index).map_or("", String::as_str))
        }
        None => files.name().to_owned(),
    };
    let line = |finding: &KeyError| match finding.key.as_str() {
        "" => format!("{}: {}", place_of(finding.place), finding.message),
        key => format!("{}: {key}: {}", place_of(finding.place), finding.message),
    };
    ConfigError::Invalid(findings.iter().map(line).collect())
}
