//! Decides to which examples a reward applies: those of some datasets (`reward.sources`), or the
//! rows that meet some conditions (`reward.filter`).

use tina_config::{ConfigReader, RunConfig};
use tina_reward::Reward;

use crate::{
    Filter, Source,
    conversion::row_reward::{filter_of, keeps},
    sources::spec::{is_named, reward_applies},
};

/// The examples to which a reward applies.
#[derive(Clone, Debug, Default)]
pub struct RewardScope {
    /// The prefix of the example ids of each dataset to which the reward doesn't apply.
    excluded_prefixes: Vec<String>,
    filter: Vec<Filter>,
}

impl RewardScope {
    pub fn new(config: &RunConfig, reward: &Reward) -> Self {
        let excluded = sources(config).filter(|source| !reward_applies(reward, source));
        Self {
            excluded_prefixes: excluded
                .map(|source| format!("{}/", source.name()))
                .collect(),
            filter: filter_of(reward),
        }
    }

    /// Whether the reward applies to an example. `row` is its row as JSON, which datasets keep if
    /// a reward has a filter.
    pub fn contains(&self, example_id: &str, row: &str) -> bool {
        let mut excluded = self.excluded_prefixes.iter();
        if excluded.any(|prefix| example_id.starts_with(prefix)) {
            return false;
        }
        self.filter.is_empty()
            || keeps(&self.filter, &serde_json::from_str(row).unwrap_or_default())
    }
}

fn sources(config: &RunConfig) -> impl Iterator<Item = Source> {
    let sections = config.data.sources.iter();
    sections.filter_map(|section| section.source.parse().ok())
}

/// Reports invalid conditions, names that don't identify exactly one dataset, and datasets that are
/// left without a reward.
pub(crate) fn check(config: &RunConfig, reader: &mut ConfigReader) {
    let sources: Vec<Source> = sources(config).collect();
    let known: Vec<&str> = sources.iter().map(Source::name).collect();
    for (at, reward) in config.reward.iter().enumerate() {
        for error in reward
            .filter
            .iter()
            .filter_map(|text| Filter::parse(text).err())
        {
            let message = error.to_string().replacen("data.filter: ", "", 1);
            reader.error_at(&format!("reward.{at}.filter"), message);
        }
        for name in reward.sources.iter().flatten() {
            let matches = sources.iter().filter(|source| is_named(source, name));
            let message = match matches.count() {
                1 => continue,
                0 if known.is_empty() => "needs several datasets, as [[data.sources]]".to_owned(),
                0 => format!(
                    "no dataset is called {name:?}; there are {}",
                    known.join(", ")
                ),
                _ => format!("several datasets are called {name:?}; rename one of the files"),
            };
            reader.error_at(&format!("reward.{at}.sources"), message);
        }
    }
    if config.reward.iter().all(|reward| reward.sources.is_none()) {
        return;
    }
    for (at, source) in sources.iter().enumerate() {
        if !config
            .reward
            .iter()
            .any(|reward| reward_applies(reward, source))
        {
            let message = "no reward applies to this dataset; add it to a reward's `sources`";
            reader.error_at(&format!("data.sources.{at}.source"), message);
        }
    }
}
