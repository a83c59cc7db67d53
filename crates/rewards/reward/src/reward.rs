//! Parses one `[[reward]]` table of a config: the common keys, and the keys of its kind.

use tina_config_schema::{
    ConfigReader, FromNode, Section, SectionInfo, choices, section, toml,
    tree::{Entry, Node},
};

use crate::Rule;

/// Declares the reward kinds, each with its name in a config and its config section, which
/// implements [`Rule`].
macro_rules! kinds {
    ($($name:literal: $module:ident::$rule:ident,)*) => {
        /// A reward function together with its kind-specific settings.
        #[derive(Clone, Debug, PartialEq)]
        pub enum RewardKind {
            $(#[doc = concat!("`", $name, "`")] $rule(crate::$module::$rule),)*
        }

        choices! {
            /// The name of a reward kind.
            Kind { $($rule = $name,)* }
        }

        impl Kind {
            fn keys(self) -> &'static [&'static str] {
                match self { $(Self::$rule => crate::$module::$rule::KEYS,)* }
            }

            fn section_info(self) -> SectionInfo {
                match self { $(Self::$rule => crate::$module::$rule::section_info(),)* }
            }

            /// Reads the kind-specific keys.
            fn read_keys(
                self,
                entries: &[Entry],
                path: &str,
                reader: &mut ConfigReader,
            ) -> Option<RewardKind> {
                match self {
                    $(Self::$rule => Section::from_entries(entries, path, reader)
                        .map(RewardKind::$rule),)*
                }
            }
        }

        impl RewardKind {
            /// Returns the kind's name as it is written in a config.
            pub fn as_str(&self) -> &'static str {
                match self { $(Self::$rule(_) => $name,)* }
            }

            pub fn rule(&self) -> &dyn Rule {
                match self { $(Self::$rule(rule) => rule,)* }
            }

            pub fn rule_mut(&mut self) -> &mut dyn Rule {
                match self { $(Self::$rule(rule) => rule,)* }
            }

            fn entries(&self) -> Vec<(&'static str, toml::Value)> {
                match self { $(Self::$rule(rule) => rule.entries(),)* }
            }
        }
    };
}

kinds! {
    "accuracy": accuracy::Accuracy,
    "format": format::Format,
    "tag_count": tag_count::TagCount,
    "reasoning_steps": reasoning_steps::ReasoningSteps,
    "length": length::Length,
    "cosine": cosine::Cosine,
    "repetition_penalty": repetition::RepetitionPenalty,
    "l1_exact": l1::L1Exact,
    "l1_max": l1::L1Max,
    "soft_overlong": soft_overlong::SoftOverlong,
    "tool_call": tool_call::ToolCall,
    "code": code::Code,
    "metric": metric::Metric,
    "boxed": accuracy::Boxed,
    "numeric": accuracy::Numeric,
    "regex": pattern::Regex,
    "external": external::External,
    "python": python::Python,
    "caller": caller::Caller,
    "judge": llm_judge::LlmJudge,
}

choices! {
    /// How to handle a completion that a reward function could not score.
    UnscoredPolicy {
        /// The completion is left out of its group.
        Skip = "skip",
        /// The reward counts as 0.
        Zero = "zero",
        /// The other rewards count without this one. If no reward has a value, the completion is
        /// left out of its group. This is TRL's rule for `None`.
        Omit = "omit",
    }
}

section! {
    /// A reward function. A completion's reward is the weighted sum of all reward functions; write
    /// one `[[reward]]` for each. Every kind has these keys, in addition to its own keys below.
    Common {
        /// The reward function; `docs/reward-reference.md` has the formula and source of each.
        kind: Kind;
        /// Name in logs and metrics. Unset: its kind.
        #[change = Fork(Scores, Evaluations)]
        #[public = Text]
        name: Option<String> = None;
        /// Weight in the sum. 0: the value is logged but doesn't count.
        #[change = Fork(Scores)]
        weight: f64 = 1.0;
        /// How to handle an unscored completion (the reference answer can't be parsed, or a reward
        /// program doesn't respond). `skip`: leave the completion out of its group; `zero`: count
        /// the reward as 0; `omit`: sum the other rewards, and skip the completion only if none has
        /// a value, as TRL does for `None`.
        unscored: UnscoredPolicy = UnscoredPolicy::Skip;
        /// The datasets of data.sources to which this reward applies, each by its file name, with
        /// or without the extension. Unset: all of them.
        #[public = Location]
        sources: Option<Vec<String>> = None;
        /// Conditions that a row must meet for this reward to apply to it, written as in
        /// data.filter: `['data_source == "gsm8k"']`.
        #[public = Text]
        filter: Vec<String> = Vec::new();
    }
}

/// One configured reward function of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Reward {
    /// The reward's name in logs and metrics.
    pub name: String,
    pub weight: f64,
    /// How to handle a completion that this reward can't score.
    pub unscored: UnscoredPolicy,
    /// The names of the datasets to which the reward applies, or `None` if it applies to all.
    pub sources: Option<Vec<String>>,
    /// The conditions for the rows to which the reward applies.
    pub filter: Vec<String>,
    pub kind: RewardKind,
}

impl From<RewardKind> for Reward {
    fn from(kind: RewardKind) -> Self {
        Self {
            name: kind.as_str().to_owned(),
            weight: 1.0,
            unscored: UnscoredPolicy::Skip,
            sources: None,
            filter: Vec::new(),
            kind,
        }
    }
}

impl Reward {
    /// Returns the schema of the keys that every reward has.
    pub fn section_info() -> SectionInfo {
        Common::section_info()
    }

    /// Returns each kind's name and the schema of its own keys.
    pub fn kinds() -> impl Iterator<Item = (&'static str, SectionInfo)> {
        let described = |kind: Kind| (kind.as_str(), kind.section_info());
        Kind::ALL.into_iter().map(described)
    }

    /// Returns the keys that are set, with their values, in declaration order.
    pub fn entries(&self) -> Vec<(&'static str, toml::Value)> {
        let common = [
            ("kind", self.kind.as_str().into()),
            ("name", self.name.as_str().into()),
            ("weight", self.weight.into()),
            ("unscored", self.unscored.as_str().into()),
        ];
        let sources = self.sources.clone().map(|names| ("sources", names.into()));
        let filter = (!self.filter.is_empty()).then(|| ("filter", self.filter.clone().into()));
        let common = common.into_iter().chain(sources).chain(filter);
        common.chain(self.kind.entries()).collect()
    }
}

impl FromNode for Reward {
    fn kind() -> String {
        "a table with a kind".to_owned()
    }

    fn example_table() -> Option<String> {
        Some("{ kind = ... }".to_owned())
    }

    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        let entries = reader.open(node, path);
        let common = Common::from_entries(entries, path, reader)?;
        let (kind, name) = (common.kind, common.kind.as_str());
        let known = [Common::KEYS, kind.keys()].concat();
        for entry in entries.iter().filter(|entry| !known.contains(&&*entry.key)) {
            let key = entry.key.as_str();
            if !Kind::ALL.iter().any(|kind| kind.keys().contains(&key)) {
                reader.report_unknown_key(entry, path, &known);
                continue;
            }
            let takes = match kind.keys() {
                [] => "only the keys that all rewards have".to_owned(),
                own => own.join(", "),
            };
            let message = format!("kind {name:?} takes no `{key}`; it takes {takes}");
            reader.error_at(&format!("{path}.{key}"), message);
        }
        for key in kind.section_info().keys {
            if key.required && !entries.iter().any(|entry| entry.key == key.name) {
                let message = format!("missing; kind {name:?} needs it");
                reader.error_at(&format!("{path}.{}", key.name), message);
                return None;
            }
        }
        Some(Self {
            name: common.name.unwrap_or_else(|| name.to_owned()),
            weight: common.weight,
            unscored: common.unscored,
            sources: common.sources,
            filter: common.filter,
            kind: kind.read_keys(entries, path, reader)?,
        })
    }

    fn to_toml(&self) -> Option<toml::Value> {
        let entry = |(key, value): (&str, toml::Value)| (key.to_owned(), value);
        let entries = self.entries().into_iter().map(entry);
        Some(toml::Value::Table(entries.collect()))
    }
}
