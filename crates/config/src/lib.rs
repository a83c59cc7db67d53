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
//! - `sft_alias`: `[warmup]`, the older name of `[sft]`.
//! - `paths`: where input files are looked for.
//! - `programs`: the files of programs that a config names. `release`: whether two roles are of one build.
//! - `wire`: parts of a config in the types of other crates.

mod check;
mod derived;
mod escapes;
mod files;
mod foreign;
mod grammar;
mod paths;
mod programs;
mod reference;
mod release;
mod retired;
mod rewards;
mod rules;
mod sections;
mod sft_alias;
#[cfg(test)]
mod tests;
mod wire;

use std::path::{Path, PathBuf};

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
    RewardAggregation, RolloutSection, RunSection, SamplingSection, SftSection, SourceSection,
    TeacherSection, Tracker, WorkerSection,
};
pub use sft_alias::with_documented_section;

use tina_config_schema::{
    Finding, FromNode as _, Section as _, SectionInfo, nearest, toml,
    tree::{self, Node, Place, Tree},
};
pub use tina_config_schema::{Reader, Reload};
use tina_net::auth::{Role, TokenError, read_token};
use tina_reward::Reward;

use files::Files;

macro_rules! run_config {
    ($($field:ident: $section:ty,)*) => {
        /// The whole config of a run. See `docs/keys.md` for every key.
        #[derive(Clone, Debug, PartialEq)]
        pub struct RunConfig {
            $(pub $field: $section,)*
            /// `[[reward]]`, in order.
            pub reward: Vec<Reward>,
        }

        const SECTIONS: &[&str] = &[$(stringify!($field),)* "reward"];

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
    #[error("{path}: can't be read")]
    Unreadable {
        path: PathBuf,
        source: std::io::Error,
    },
    /// Each line is `PLACE: KEY: MESSAGE`, without the key if it is about none. The place is `FILE:LINE:COLUMN`,
    /// `--set OVERRIDE`, or the file alone.
    #[error("{}", .0.join("\n"))]
    Problems(Vec<String>),
}

impl RunConfig {
    /// Reads a config file, lays it over the one that it extends (`extends = "base.toml"`, a path
    /// relative to the file; that one may extend another), and lays the overrides
    /// (`section.key=value`) over both, in order. Tables are merged key by key; lists, `[[reward]]`
    /// among them, are replaced as a whole.
    ///
    /// Paths to files in it (data, model, chat template, token, certificates) are made absolute, from
    /// the folder of the file that they stand in. A path of an override that doesn't exist beside the
    /// config is looked for in the current folder. What is unset and follows from other keys
    /// (`learner.warmup_steps`) is filled in.
    ///
    /// # Errors
    /// The file can't be read, or everything that is wrong with it.
    pub fn load(path: &Path, sets: &[String], check: Check) -> Result<Self, ConfigError> {
        Self::build(&mut Files::open(path)?, sets, check).map(|(config, _)| config)
    }

    /// [`RunConfig::load`] for finding a run that may be resumed. Input files may be missing, since such a run doesn't
    /// need all of them again.
    pub fn load_before_resume(
        path: &Path,
        sets: &[String],
        check: Check,
    ) -> Result<Self, ConfigError> {
        let mut files = Files::open(path)?;
        files.allow_missing_inputs = true;
        Self::build(&mut files, sets, check).map(|(config, _)| config)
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
        Ok(config.write_toml(
            |section| section,
            |key| match reader.place_of(key)? {
                Place::File { file, offset } => {
                    let (name, line, _) = files.position(file, offset);
                    Some(format!("{name}:{line}"))
                }
                Place::Set(_) => Some("--set".to_owned()),
            },
        ))
    }

    /// The config, and the reader that knows where each key was written.
    fn build(
        files: &mut Files,
        sets: &[String],
        check: Check,
    ) -> Result<(Self, Reader), ConfigError> {
        let root = files.merged();
        let root = root.map_err(|finding| refusal(vec![finding], files, sets))?;
        let mut reader = Self::reader();
        if !files.is_resumed() {
            escapes::report_error(&root, "", &mut reader);
        }
        let mut config = Self::read_all(root, sets, &mut reader);
        if let Some(config) = &mut config {
            config.resolve(files, &mut reader);
            check::check(config, &mut reader);
            check(config, &mut reader);
        }
        match config {
            Some(config) if reader.findings.is_empty() => Ok((config, reader)),
            _ => Err(refusal(reader.findings, files, sets)),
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
        let root = files.parse(0);
        let root = root.map_err(|finding| refusal(vec![finding], &files, &[]))?;
        let mut reader = Self::reader();
        match Self::read_all(root, &[], &mut reader) {
            Some(config) if reader.findings.is_empty() => Ok(config),
            _ => Err(refusal(reader.findings, &files, &[])),
        }
    }

    fn read_all(mut root: Node, sets: &[String], reader: &mut Reader) -> Option<Self> {
        for (index, set) in sets.iter().enumerate() {
            if let Err(message) = tree::apply(&mut root, index, &with_documented_section(set)) {
                reader.report_error("", Some(Place::Set(index)), message);
            }
        }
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

    /// The config with every key that is set, as TOML that [`RunConfig::load`] reads back to the
    /// same config.
    pub fn to_toml(&self) -> String {
        self.write_toml(sft_alias::stored_section_name, |_| None)
    }

    /// [`RunConfig::to_toml`] with a comment after the keys (paths from the root) that have one.
    fn write_toml(
        &self,
        section_name: fn(&str) -> &str,
        comment: impl Fn(&str) -> Option<String>,
    ) -> String {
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
            table(format!("[{}]", section_name(name)), name, entries);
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
        let names_a_model = teacher.source.is_some() || teacher.url.is_some();
        names_a_model || teacher.adapter.is_some() || teacher.system_prompt.is_some()
    }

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
        let are_there = self.sft.from == ExampleSource::Answers || self.data.pass_rate.is_some();
        step <= self.sft.steps && are_there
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
        let factor = if self.sft.min_lr_ratio < 1.0 {
            10.0
        } else {
            2.0
        };
        (self.sft.lr).unwrap_or(factor * self.learner.lr.unwrap_or(0.0))
    }

    fn fill_schedule(&mut self) {
        let rest = self.run.steps.saturating_sub(self.sft.steps).max(1);
        let schedule = *self.learner.schedule_steps.get_or_insert(rest);
        self.learner.warmup_steps.get_or_insert(schedule / 10);
    }

    /// Makes paths absolute, by [`paths::locate`].
    fn resolve_paths(&mut self, files: &Files, reader: &mut Reader) {
        self.run.dir = in_home(&self.run.dir);
        self.run.store = self.run.store.as_deref().map(in_home);
        let data = &mut self.data;
        let mut sources = vec![
            ("data.source".to_owned(), data.source.as_mut()),
            (
                "data.held_out_source".to_owned(),
                data.held_out_source.as_mut(),
            ),
            ("model.source".to_owned(), Some(&mut self.model.source)),
            ("teacher.source".to_owned(), self.teacher.source.as_mut()),
        ];
        for (at, one) in data.sources.iter_mut().enumerate() {
            sources.push((format!("data.sources.{at}.source"), Some(&mut one.source)));
        }
        for (key, source) in sources {
            if let Some(path) = source
                && !path.is_empty()
                && scheme(path).is_none()
            {
                *path = paths::locate(&key, path, files, reader)
                    .display()
                    .to_string();
            }
        }
        grammar::read_json("sampling.schema", &mut self.sampling.schema, files, reader);
        grammar::read_json("data.tools", &mut data.tools, files, reader);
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
                *path = paths::locate(key, path, files, reader)
                    .display()
                    .to_string();
            }
        }

        for (key, command) in programs::commands(self) {
            programs::find_files(command, files.folder(reader.place_of(&key)));
        }
    }

    /// Makes paths absolute, and fills in what follows from other keys.
    fn resolve(&mut self, files: &Files, reader: &mut Reader) {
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

/// Says what is wrong with an entry at the top of a config that is none of its sections.
fn why_no_section(entry: &tree::Entry) -> String {
    if entry.key == files::EXTENDS {
        return "stands in the file; --set can't change it".to_owned();
    }
    if !matches!(entry.node.tree, Tree::Table(_) | Tree::Array(_)) {
        return match foreign::ours(&entry.key) {
            Some(ours) => format!("unknown key; Tina calls it `{ours}`"),
            None => "a key outside every section; sections are [run], [model], ...".to_owned(),
        };
    }
    match nearest(&entry.key, SECTIONS.iter().copied(), 0.75) {
        Some(near) => format!("unknown section; did you mean [{near}]?"),
        None => format!("unknown section; there are [{}]", SECTIONS.join("], [")),
    }
}

/// The error that lists findings in the order they were written, each with its file, line and column (from 1).
fn refusal(mut findings: Vec<Finding>, files: &Files, sets: &[String]) -> ConfigError {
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
    let line = |finding: &Finding| match finding.key.as_str() {
        "" => format!("{}: {}", place_of(finding.place), finding.message),
        key => format!("{}: {key}: {}", place_of(finding.place), finding.message),
    };
    ConfigError::Problems(findings.iter().map(line).collect())
}
