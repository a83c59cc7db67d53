//! The run's config: one TOML file, read once into plain data.
//!
//! 1. [`RunConfig::load`] reads the file (`files`), and the files that it `extends`, and puts the `--set`
//!    overrides on top.
//! 2. [`Reader`] reads the sections, and collects every error: unknown keys, wrong types, values out of range
//!    (`rules`).
//! 3. `check` finds keys that don't fit together. The caller's [`Check`] adds what this crate can't know,
//!    for instance whether a data filter parses.
//!
//! - `sections`: every key, its default, unit and range; `tina-reward` has those of `[[reward]]`, which
//!   `rewards` checks.
//! - `derived`: keys that follow from the model. `escapes`: backslashes that a text has lost. `foreign`: other trainers' names for our keys. `retired`: keys that only
//!   stored configs have. `reference`: the documentation of all keys.
//! - `programs`: the files of programs that a config names. `release`: whether two roles are of one build.
//! - `wire`: parts of a config in the types of other crates.

mod check;
mod derived;
mod escapes;
mod files;
mod foreign;
mod form;
mod programs;
mod reference;
mod release;
mod retired;
mod rewards;
mod rules;
mod sections;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    fmt,
    path::{Path, PathBuf},
};

pub use derived::{Derived, MICRO_BATCH_TOKENS};
pub use reference::SetKey;
pub use release::{check_release, release};
pub use retired::without_retired_keys;
pub use rewards::ENVIRONMENT_REWARD;
pub use rules::{DEFAULT_ADDRESS, MAX_SLOTS, MAX_STOP_BYTES, MAX_STOPS, Shares};
pub use sections::{
    AdapterSwap, AdapterTransport, Advantage, AlgorithmSection, Answers, BadRows, ClusterSection,
    CostSection, DataSection, EnvironmentSection, EvalSection, ExampleSource, Importance,
    ImportanceMode, KlEstimator, KlIn, LearnerSection, LoraSection, LossName, ModelSection,
    RewardAggregation, RolloutSection, RunSection, SamplingSection, SourceSection, TeacherSection,
    Tracker, WarmupSection, WorkerSection,
};

use tina_net::auth::{Role, TokenError, read_token};
use tina_reward::Reward;
use tina_schema::{
    Finding, FromNode as _, Section as _, SectionInfo, nearest, toml,
    tree::{self, Node, Place, Tree},
};
pub use tina_schema::{Reader, Reload};

use files::Files;

macro_rules! run_config {
    ($($(#[doc = $doc:expr])* $field:ident: $section:ty,)*) => {
        /// The whole config of a run. See `docs/keys.md` for every key.
        #[derive(Clone, Debug, PartialEq)]
        pub struct RunConfig {
            $($(#[doc = $doc])* pub $field: $section,)*
            /// `[[reward]]`, in order.
            pub reward: Vec<Reward>,
        }

        const TABLES: &[&str] = &[$(stringify!($field)),*];

        impl RunConfig {
            /// Every section in the order of [`RunConfig::to_toml`], with all that is known of its
            /// keys; of `[[reward]]` those that all kinds have.
            fn sections() -> Vec<(&'static str, SectionInfo)> {
                let mut sections = vec![$((stringify!($field), <$section>::info())),*];
                let at = sections.iter().position(|(name, _)| *name == "algorithm");
                sections.insert(at.unwrap_or(sections.len()), ("reward", Reward::info()));
                sections
            }

            fn read(root: &[tree::Entry], reader: &mut Reader) -> Option<Self> {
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
                Some(Self { $($field: $field?,)* reward: reward? })
            }

            fn tables(&self) -> Vec<(&'static str, Vec<(&'static str, toml::Value)>)> {
                vec![$((stringify!($field), self.$field.entries())),*]
            }
        }
    };
}

run_config! {
    /// `[run]`
    run: RunSection,
    /// `[model]`
    model: ModelSection,
    /// `[lora]`
    lora: LoraSection,
    /// `[data]`
    data: DataSection,
    /// `[sampling]`
    sampling: SamplingSection,
    /// `[environment]`
    environment: EnvironmentSection,
    /// `[warmup]`
    warmup: WarmupSection,
    /// `[teacher]`
    teacher: TeacherSection,
    /// `[algorithm]`
    algorithm: AlgorithmSection,
    /// `[learner]`
    learner: LearnerSection,
    /// `[rollout]`
    rollout: RolloutSection,
    /// `[eval]`
    eval: EvalSection,
    /// `[cluster]`
    cluster: ClusterSection,
    /// `[cost]`
    cost: CostSection,
}

/// Checks what this crate can't, and reports problems to the reader.
pub type Check = fn(&RunConfig, &mut Reader);

/// The path with the home folder in place of a `~` at its beginning: a config has no shell that would do it.
fn in_home(path: &str) -> String {
    let below = path
        .strip_prefix('~')
        .filter(|rest| rest.is_empty() || rest.starts_with('/'));
    match (below, std::env::var("HOME")) {
        (Some(below), Ok(home)) => home + below,
        _ => path.to_owned(),
    }
}

/// What stands before the colon of `hf:...`; a file's path has none.
pub fn scheme(text: &str) -> Option<&str> {
    let (scheme, _) = text.split_once(':')?;
    (scheme.len() > 1 && scheme.chars().all(|c| c.is_ascii_alphanumeric())).then_some(scheme)
}

/// Why a config was refused: everything that is wrong with it, a line each.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("{path}: can't be read")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The file was read, and this is wrong with it.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Problems(Vec<Problem>),
}

/// One thing wrong with a config.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    /// `FILE:LINE:COLUMN`, `--set OVERRIDE`, or the file where the place is unknown.
    pub place: String,
    /// The key, as a path from the root.
    pub key: String,
    /// What is wrong, and what would be right.
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            place,
            key,
            message,
        } = self;
        if key.is_empty() {
            write!(f, "{place}: {message}")
        } else {
            write!(f, "{place}: {key}: {message}")
        }
    }
}

impl RunConfig {
    /// Reads a config file, lays it over the one that it extends (`extends = "base.toml"`, a path
    /// relative to the file; that one may extend another), and lays the overrides
    /// (`section.key=value`) over both, in order. Tables are merged key by key; lists, `[[reward]]`
    /// among them, are replaced as a whole.
    ///
    /// Paths to files in it (data, model, chat template, token, certificates) are made absolute, from
    /// the folder of the file that they stand in; what is unset and follows from other keys
    /// (`learner.warmup_steps`) is filled in.
    ///
    /// # Errors
    /// The file can't be read, or everything that is wrong with it.
    pub fn load(path: &Path, sets: &[String], check: Check) -> Result<Self, ConfigError> {
        Self::build(&mut Files::open(path)?, sets, check).map(|(config, _)| config)
    }

    /// [`RunConfig::load`] for a run that is resumed. Keys that neither the files nor the overrides set have
    /// their values in `stored`, the config that the run was begun with, so that a default that has changed
    /// since doesn't change the run.
    pub fn load_resumed(
        path: &Path,
        sets: &[String],
        stored: &str,
        check: Check,
    ) -> Result<Self, ConfigError> {
        let mut files = Files::open(path)?;
        files.resume(stored);
        Self::build(&mut files, sets, check).map(|(config, _)| config)
    }

    /// [`RunConfig::load`] on text: `name` is what errors call the file, `folder` what relative
    /// paths start from.
    pub fn parse(
        text: &str,
        name: &str,
        folder: &Path,
        sets: &[String],
        check: Check,
    ) -> Result<Self, ConfigError> {
        Self::build(&mut Files::of_text(text, name, folder), sets, check).map(|(config, _)| config)
    }

    /// [`RunConfig::load`], as TOML with a comment after each key that was written: in which file
    /// and line, or that it came from the command line.
    pub fn explain(path: &Path, sets: &[String], check: Check) -> Result<String, ConfigError> {
        let mut files = Files::open(path)?;
        let (config, reader) = Self::build(&mut files, sets, check)?;
        Ok(config.write_toml(|key| match reader.place_of(key)? {
            Place::File { file, offset } => {
                let (name, line, _) = files.position(file, offset);
                Some(format!("{name}:{line}"))
            }
            Place::Set(_) => Some("--set".to_owned()),
        }))
    }

    /// The config, and the reader that knows where each key was written.
    fn build(
        files: &mut Files,
        sets: &[String],
        check: Check,
    ) -> Result<(Self, Reader), ConfigError> {
        let mut reader = Self::reader();
        let is_resumed = files.is_resumed();
        let config = match files.merged() {
            Ok(root) => {
                if !is_resumed {
                    escapes::complain(&root, "", &mut reader);
                }
                Self::read_all(root, sets, &mut reader).map(|mut config| {
                    config.resolve(files, &reader);
                    check::check(&config, &mut reader);
                    check(&config, &mut reader);
                    config
                })
            }
            Err(finding) => {
                reader.findings.push(finding);
                None
            }
        };
        match config {
            Some(config) if reader.findings.is_empty() => Ok((config, reader)),
            _ => Err(ConfigError::Problems(locate(reader.findings, files, sets))),
        }
    }

    /// A reader that knows every section's keys, a `[[reward]]`'s by each kind.
    fn reader() -> Reader {
        let rewards = Reward::kinds().map(|(_, info)| ("reward", info));
        let known = Self::sections().into_iter().chain(rewards);
        let names = |info: SectionInfo| info.keys.iter().map(|key| key.name).collect();
        let known = known.map(|(section, info)| (section, names(info)));
        Reader::new(known.collect(), foreign::ours)
    }

    /// Reads a config that another role, or an earlier release, wrote by [`RunConfig::to_toml`]: with all that follows from
    /// other keys filled in, to the same bits. Keys, their types and their ranges are checked; what
    /// lies beyond a key was, where the config's files are.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let text = without_retired_keys(text);
        let files = Files::of_text(&text, "the run's config", Path::new(""));
        let mut reader = Self::reader();
        let config = match files.parse(0) {
            Ok(root) => Self::read_all(root, &[], &mut reader),
            Err(finding) => {
                reader.findings.push(finding);
                None
            }
        };
        match config {
            Some(config) if reader.findings.is_empty() => Ok(config),
            _ => Err(ConfigError::Problems(locate(reader.findings, &files, &[]))),
        }
    }

    fn read_all(mut root: Node, sets: &[String], reader: &mut Reader) -> Option<Self> {
        for (index, set) in sets.iter().enumerate() {
            if let Err(message) = tree::apply(&mut root, index, set) {
                reader.complain("", Some(Place::Set(index)), message);
            }
        }
        let Node {
            tree: Tree::Table(entries),
            ..
        } = &root
        else {
            return None;
        };
        for entry in entries {
            let known = || TABLES.iter().copied().chain(["reward"]);
            if !known().any(|name| name == entry.key) {
                let near = nearest(&entry.key, known(), 0.75);
                let message = match entry.node.tree {
                    _ if entry.key == files::EXTENDS => {
                        "stands in the file; --set can't change it".to_owned()
                    }
                    Tree::Table(_) | Tree::Array(_) => match near {
                        Some(near) => format!("unknown section; did you mean [{near}]?"),
                        None => {
                            let all: Vec<String> =
                                known().map(|name| format!("[{name}]")).collect();
                            format!("unknown section; there are {}", all.join(", "))
                        }
                    },
                    _ => match foreign::ours(&entry.key) {
                        Some(ours) => format!("unknown key; Tina calls it `{ours}`"),
                        None => {
                            "a key outside every section; sections are [run], [model], ...".into()
                        }
                    },
                };
                reader.complain(&entry.key, Some(entry.place), message);
            }
        }
        Self::read(entries, reader)
    }

    /// The config with every key that is set, as TOML that [`RunConfig::load`] reads back to the
    /// same config.
    pub fn to_toml(&self) -> String {
        self.write_toml(|_| None)
    }

    /// [`RunConfig::to_toml`] with a comment after the keys (paths from the root) that have one.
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
                _ => false,
            };
            if is_off {
                continue; // The section would be there, and say nothing.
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

    /// The shared secret, from `cluster.token_file` or the environment.
    pub fn token(&self) -> Result<Option<String>, TokenError> {
        read_token(self.cluster.token_file.as_deref().map(Path::new))
    }

    /// The files of the certificate and of the private key that a role shows to this run's coordinator;
    /// `None`: it asks for none.
    pub fn client_files(&self, role: Role) -> Option<(PathBuf, PathBuf)> {
        let authority = Path::new(self.cluster.tls_client_ca.as_ref()?);
        let folder = match &self.cluster.tls_client_dir {
            Some(folder) => Path::new(folder),
            None => authority.parent().unwrap_or(Path::new("")),
        };
        let file = |ending: &str| folder.join(format!("{role}.{ending}"));
        Some((file("pem"), file("key")))
    }

    /// The index of the worker that runs in the learner's process, if there is one (`rollout.share_model`).
    pub fn sharing_worker(&self) -> Option<usize> {
        let takes_turns = self.algorithm.max_staleness == 0;
        let is_possible = self.rollout.share_model
            && takes_turns
            && self.learner.ranks <= 1
            && self.client_files(Role::Worker).is_none()
            && self.cluster.adapter_transport == AdapterTransport::Grpc;
        let mut workers = self.rollout.workers.iter();
        let sharing = workers.position(|worker| worker.device == self.learner.device);
        sharing.filter(|_| is_possible)
    }

    /// When a worker takes a new adapter.
    pub fn adapter_swap(&self) -> AdapterSwap {
        let own = match self.algorithm.max_staleness {
            0 => AdapterSwap::Drain,
            _ => AdapterSwap::Keep,
        };
        self.rollout.adapter_swap.unwrap_or(own)
    }

    /// Whether workers end what they sample before they take a new adapter.
    pub fn drains(&self) -> bool {
        self.adapter_swap() == AdapterSwap::Drain
    }

    /// Whether samples are episodes that a program plays, instead of completions of prompts.
    pub fn has_environment(&self) -> bool {
        !self.environment.command.is_empty()
    }

    /// Whether the policy also learns from a teacher's log-probs.
    pub fn has_teacher(&self) -> bool {
        let teacher = &self.teacher;
        let keys = [
            &teacher.source,
            &teacher.adapter,
            &teacher.url,
            &teacher.system_prompt,
        ];
        keys.iter().any(|key| key.is_some())
    }

    /// The run's folder.
    pub fn run_dir(&self) -> PathBuf {
        Path::new(&self.run.dir).join(&self.run.name)
    }

    /// Turns `data.epochs` into steps, now that the number of problems to train on is known: from
    /// here on `run.steps` alone says when the run ends. Without `data.epochs` nothing changes.
    pub fn settle_steps(&mut self, problems: usize) {
        let Some(epochs) = self.data.epochs.take() else {
            return;
        };
        let per_step = f64::from(self.algorithm.prompts_per_step.max(1));
        // 0.1 x 170 prompts are 17, whatever floats make of it.
        let steps = (epochs * problems as f64 / per_step - 1e-9).ceil().max(1.0) as u64;
        self.run.steps = match self.run.steps {
            0 => steps,
            limit => limit.min(steps),
        };
        self.fill_schedule();
    }

    /// Whether a step, counted from 1, learns from answers that were there before it, so that nothing is sampled for it.
    pub fn learns_from_answers(&self, step: u64) -> bool {
        let are_there = self.warmup.from == ExampleSource::Answers || self.data.pass_rate.is_some();
        step <= self.warmup.steps && are_there
    }

    /// Whether a reward compares the functions that are called.
    pub fn rewards_calls(&self) -> bool {
        let mut kinds = self.reward.iter().map(|reward| &reward.kind);
        kinds.any(|kind| matches!(kind, tina_reward::RewardKind::ToolCall(_)))
    }

    /// How many steps of a warm-up suit a run of this length whose answers are labels or extracts.
    pub fn suggested_warmup(&self) -> u64 {
        match self.run.steps {
            0 => 20, // data.epochs says how long the run is.
            steps => (2 * steps / 3).clamp(1, 20),
        }
    }

    /// The learning rate of the steps that learn from examples.
    pub fn warmup_lr(&self) -> f64 {
        // A rate that falls can begin higher.
        let factor = if self.warmup.min_lr_ratio < 1.0 {
            10.0
        } else {
            2.0
        };
        (self.warmup.lr).unwrap_or(factor * self.learner.lr.unwrap_or(0.0))
    }

    fn fill_schedule(&mut self) {
        let rest = self.run.steps.saturating_sub(self.warmup.steps).max(1);
        let schedule = *self.learner.schedule_steps.get_or_insert(rest);
        self.learner.warmup_steps.get_or_insert(schedule / 10);
    }

    /// Makes paths absolute: each from the folder of the file that it was written in.
    fn resolve_paths(&mut self, files: &Files, reader: &Reader) {
        let is_path = |source: &str| !source.is_empty() && scheme(source).is_none();
        let in_folder = |key: &str, path: &mut String| {
            let folder = files.folder(reader.place_of(key));
            *path = folder.join(in_home(path)).display().to_string();
        };
        let run = &mut self.run;
        for path in [Some(&mut run.dir), run.store.as_mut()]
            .into_iter()
            .flatten()
        {
            *path = in_home(path);
        }
        let data = &mut self.data;
        let sources = data.sources.iter_mut().enumerate();
        let sources = sources
            .map(|(at, source)| (format!("data.sources.{at}.source"), &mut source.source))
            .chain(
                data.source
                    .iter_mut()
                    .map(|s| ("data.source".to_owned(), s)),
            )
            .chain(
                data.held_out_source
                    .iter_mut()
                    .map(|s| ("data.held_out_source".to_owned(), s)),
            );
        for (key, source) in sources {
            if is_path(source) {
                in_folder(&key, source);
            }
        }
        let teacher = self.teacher.source.iter_mut();
        let models = [("model.source", &mut self.model.source)]
            .into_iter()
            .chain(teacher.map(|source| ("teacher.source", source)));
        for (key, source) in models.filter(|(_, source)| is_path(source)) {
            in_folder(key, source);
        }
        let folder = files.folder(reader.place_of("sampling.schema"));
        self.sampling.read_schema(folder);
        form::read_json(&mut data.tools, files.folder(reader.place_of("data.tools")));
        let cluster = &mut self.cluster;
        let optional = [
            ("lora.init_from", &mut self.lora.init_from),
            ("teacher.adapter", &mut self.teacher.adapter),
            ("data.chat_template", &mut data.chat_template),
            ("cluster.token_file", &mut cluster.token_file),
            ("cluster.tls_cert", &mut cluster.tls_cert),
            ("cluster.tls_key", &mut cluster.tls_key),
            ("cluster.tls_ca", &mut cluster.tls_ca),
            ("cluster.tls_client_ca", &mut cluster.tls_client_ca),
            ("cluster.tls_client_dir", &mut cluster.tls_client_dir),
        ];
        for (key, path) in optional {
            if let Some(path) = path {
                in_folder(key, path);
            }
        }

        for (key, command) in programs::commands(self) {
            programs::find_files(command, files.folder(reader.place_of(&key)));
        }
    }

    /// Makes paths absolute, and fills in what follows from other keys.
    fn resolve(&mut self, files: &Files, reader: &Reader) {
        self.resolve_paths(files, reader);
        let steps = reader.place_of("run.steps");
        match self.data.epochs {
            // Known when the problems are.
            Some(_) if steps.is_none_or(|place| files.is_stored(place)) => self.run.steps = 0,
            Some(_) => {}
            None => self.fill_schedule(),
        }
        self.eval.problems.get_or_insert(self.data.held_out);
        self.eval.top_p.get_or_insert(self.sampling.top_p);
        for worker in &mut self.rollout.workers {
            worker.slots.get_or_insert(self.rollout.slots);
        }
        self.add_eval_reward();
        self.name_eval_reward();
        if self.sampling.max_tokens.is_some() {
            self.fill_token_limits();
        }
    }
}

/// Findings in the order they were written, each with its file, line and column (from 1).
fn locate(mut findings: Vec<Finding>, files: &Files, sets: &[String]) -> Vec<Problem> {
    findings.sort_by_key(|finding| match finding.place {
        Some(Place::File { file, offset }) => (0, file, offset),
        Some(Place::Set(index)) => (1, index, 0),
        None => (2, 0, 0),
    });
    let place_of = |place: Option<Place>| match place {
        Some(Place::File { file, offset }) => {
            let (name, line, column) = files.position(file, offset);
            format!("{name}:{line}:{column}")
        }
        Some(Place::Set(index)) => {
            format!("--set {}", sets.get(index).map_or("", String::as_str))
        }
        None => files.name().to_owned(),
    };
    findings
        .into_iter()
        .map(|f| Problem {
            place: place_of(f.place),
            key: f.key,
            message: f.message,
        })
        .collect()
}
