//! What is declared about a metric, and the names that follow from it.

use std::fmt;

use crate::Metric;

#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// The path in JSON. Its prefix, `learner.` or `evals.`, gives the metric's [`Source`].
    pub name: &'static str,
    pub unit: Unit,
    pub range: Range,
    pub section: Section,
    /// Markdown, from the doc comment. Its first sentence must make sense alone.
    pub description: &'static str,
    /// What a healthy run shows. It has no threshold that isn't measured or in the code.
    pub healthy: Option<&'static str>,
    /// What to change if the run isn't healthy.
    pub otherwise: Option<&'static str>,
    /// The metric whose entry in the reference, with its advice, this one shares.
    pub listed_with: Option<Metric>,
    /// The label in a step's log line, for the few metrics that it shows.
    pub log: Option<&'static str>,
    /// The title of a main chart. Without one, the dashboard has a minor chart under the metric's name.
    pub title: Option<&'static str>,
    pub chart: Option<Chart>,
    /// Replaces the tag that [`Metric::tracker_name`] derives. It is TRL's, where TRL has the metric.
    pub tracker: Option<&'static str>,
    /// Replaces the name that [`Metric::prometheus_name`] derives.
    pub prometheus: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A number without a unit, or in the unit of the run's reward.
    Number,
    Count,
    /// 1 is true, and 0 is false.
    Flag,
    /// The log and the dashboard show it as a percentage.
    Fraction,
    Tokens,
    TokensPerSecond,
    NatsPerToken,
    PolicyVersions,
    Seconds,
    Bytes,
    Usd,
}

impl Unit {
    /// Returns the unit as a chart shows it.
    pub fn label(self) -> Option<&'static str> {
        match self {
            Self::Number | Self::Count | Self::Flag => None,
            Self::Fraction => Some("%"),
            Self::Tokens => Some("tokens"),
            Self::TokensPerSecond => Some("tokens/s"),
            Self::NatsPerToken => Some("nats/token"),
            Self::PolicyVersions => Some("policy versions"),
            Self::Seconds => Some("s"),
            Self::Bytes => Some("bytes"),
            Self::Usd => Some("USD"),
        }
    }

    fn prometheus_suffix(self) -> Option<&'static str> {
        match self {
            Self::Fraction => Some("ratio"),
            Self::NatsPerToken => Some("nats"),
            Self::Seconds => Some("seconds"),
            Self::Bytes => Some("bytes"),
            Self::Usd => Some("usd"),
            _ => None,
        }
    }
}

/// The valid values. The coordinator disconnects a learner that reports another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Range {
    Finite,
    NonNegative,
    ZeroToOne,
}

impl Range {
    pub fn contains(self, value: f64) -> bool {
        /// A quotient of long sums may exceed 1 by rounding.
        const ROUNDING_ERROR: f64 = 1e-6;

        match self {
            Self::Finite => value.is_finite(),
            Self::NonNegative => value.is_finite() && value >= 0.0,
            Self::ZeroToOne => (0.0..=1.0 + ROUNDING_ERROR).contains(&value),
        }
    }
}

impl fmt::Display for Range {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Finite => "finite",
            Self::NonNegative => "finite and not negative",
            Self::ZeroToOne => "between 0 and 1",
        })
    }
}

/// The sections of `docs/metrics.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    Rewards,
    Completions,
    Loss,
    Divergence,
    OffPolicy,
    Evaluation,
    Time,
    Resources,
}

/// How the dashboard treats a main chart. The charts are shown in this order, and then the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Chart {
    /// A reward or an accuracy, which is shown even if it is 0 throughout.
    Result,
    /// One of the first things to look at if the results are poor.
    Diagnostic,
    /// It has no noise, so it isn't smoothed.
    Exact,
}

/// Who measures a metric, and so which record has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The coordinator, for each step.
    Coordinator,
    /// The learner, for each step.
    Learner,
    Evaluation,
}

impl Source {
    fn prefix(self) -> &'static str {
        match self {
            Self::Coordinator => "",
            Self::Learner => "learner.",
            Self::Evaluation => "evals.",
        }
    }
}

impl Metric {
    pub fn name(self) -> &'static str {
        self.declaration().name
    }

    pub fn source(self) -> Source {
        if self.name().starts_with(Source::Learner.prefix()) {
            Source::Learner
        } else if self.name().starts_with(Source::Evaluation.prefix()) {
            Source::Evaluation
        } else {
            Source::Coordinator
        }
    }

    /// Returns the name without the prefix of its source.
    pub fn field_name(self) -> &'static str {
        &self.name()[self.source().prefix().len()..]
    }

    /// Returns the tag in TensorBoard and W&B.
    pub fn tracker_name(self) -> String {
        if let Some(name) = self.declaration().tracker {
            return name.to_owned();
        }
        match self.source() {
            Source::Coordinator => format!("train/{}", self.field_name()),
            Source::Learner => format!("train/learner/{}", self.field_name()),
            Source::Evaluation => format!("eval/{}", self.field_name()),
        }
    }

    /// Returns the name without the prefix `tina_`. As Prometheus expects, it ends with the unit.
    pub fn prometheus_name(self) -> String {
        let declaration = self.declaration();
        if let Some(name) = declaration.prometheus {
            return name.to_owned();
        }

        let mut words = vec![match self.source() {
            Source::Coordinator => "train",
            Source::Learner => "learner",
            Source::Evaluation => "eval",
        }];
        words.extend(self.field_name().split('_'));
        if let Some(suffix) = declaration.unit.prometheus_suffix() {
            words.retain(|word| *word != suffix);
            words.push(suffix);
        }
        words.join("_")
    }

    /// Returns the first sentence of the description as plain text, for a tooltip or a help text.
    pub fn summary(self) -> String {
        let text = without_markup(self.declaration().description.trim());
        match text.find(". ") {
            Some(end) => text[..=end].to_owned(),
            None => text,
        }
    }
}

/// Removes backticks, and replaces each link by its text.
fn without_markup(markdown: &str) -> String {
    let mut text = String::new();
    let mut rest = markdown;
    while let Some((before, link)) = rest.split_once("](") {
        text += before;
        rest = link.split_once(')').map_or("", |(_, after)| after);
    }
    text += rest;
    text.replace(['`', '['], "")
}

/// Defines [`Metric`]. An entry is a doc comment, and then `Variant(name, unit, range, section)` with
/// any of the optional fields of [`Declaration`] in braces.
macro_rules! declare_metrics {
    ($(
        $(#[doc = $doc:literal])+
        $metric:ident($name:literal, $unit:ident, $range:ident, $section:ident) {
            $($key:ident: $value:expr),* $(,)?
        }
    )*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub enum Metric {
            $($(#[doc = $doc])+ $metric,)*
        }

        impl Metric {
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$metric),*];

            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$metric),)*
                    _ => None,
                }
            }

            pub fn declaration(self) -> &'static Declaration {
                static DECLARATIONS: [Declaration; Metric::ALL.len()] = [$(
                    Declaration {
                        $($key: Some($value),)*
                        ..Declaration {
                            name: $name,
                            unit: Unit::$unit,
                            range: Range::$range,
                            section: Section::$section,
                            description: concat!($($doc),+),
                            healthy: None,
                            otherwise: None,
                            listed_with: None,
                            log: None,
                            title: None,
                            chart: None,
                            tracker: None,
                            prometheus: None,
                        }
                    },
                )*];
                &DECLARATIONS[self as usize]
            }
        }
    };
}
pub(crate) use declare_metrics;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_two_metrics_share_a_name_in_any_output() {
        for name_of in [Metric::tracker_name, Metric::prometheus_name] {
            let names = BTreeSet::from(Metric::ALL.map(name_of));
            assert_eq!(names.len(), Metric::ALL.len());
        }
    }

    #[test]
    fn every_name_is_valid_in_json_and_for_a_gauge() {
        for metric in Metric::ALL {
            let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
            assert!(metric.field_name().chars().all(is_allowed), "{metric:?}");

            let name = metric.prometheus_name();
            for suffix in ["_total", "_count", "_sum", "_bucket"] {
                assert!(!name.ends_with(suffix), "give {name} a `prometheus` name");
            }
        }
    }

    #[test]
    fn a_fraction_may_exceed_1_only_by_rounding() {
        let values = [-0.1, 0.0, 1.0 + f64::EPSILON, 1.1, f64::NAN];
        let are_valid = values.map(|value| Range::ZeroToOne.contains(value));
        assert_eq!(are_valid, [false, true, true, false, false]);
    }

    #[test]
    fn names_and_help_texts_are_derived() {
        let metric = Metric::SecondsForward;
        assert_eq!(metric.tracker_name(), "train/learner/seconds_forward");
        assert_eq!(metric.prometheus_name(), "learner_forward_seconds");
        assert_eq!(
            Metric::Kl.summary(),
            "The estimated KL divergence of the policy from the reference model, in nats per token."
        );
    }
}
