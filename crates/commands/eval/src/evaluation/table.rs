//! Writes an evaluation's report as Markdown.

use std::collections::BTreeSet;

use tina_results::{
    answers::labels_text,
    measure::{format_rewards, reward_decimals},
    statistics::{Estimate, Verdict},
    task_metrics, words,
};

use super::{AdapterReport, EvaluationReport, SuiteReport};

impl EvaluationReport {
    pub fn markdown(&self) -> String {
        let scorer = match &*self.reward {
            "" => "the sum of the rewards".to_owned(),
            name => format!("the reward {name:?}"),
        };
        let mut text = format!(
            "# Evaluation\n\n{}: {} per example, temperature {}, top-p {}, {} tokens at most, {}, \
             seed {}, scored by {scorer}. Ranges are 95 % confidence intervals over examples.\n\n",
            self.model,
            completions(self.samples),
            self.temperature,
            self.top_p,
            self.max_tokens,
            match self.prompt {
                "paper" => "the paper's prompt",
                _ => "the config's prompt",
            },
            self.seed,
        );

        text += &results(self);
        for caveat in &self.caveats {
            text += &format!("\n{caveat}\n");
        }
        text += &repeats(self);
        if self.measure.has_accuracy() {
            text += &majority(self);
            text += &sources(self);
        }
        text += &metrics(self);

        let suites = self.adapters.iter().flat_map(|adapter| {
            let name = &adapter.adapter;
            adapter.suites.iter().map(move |suite| (name, suite))
        });
        let labels = suites.filter_map(|(adapter, suite)| {
            let labels = labels_text(&suite.labels)?;
            Some(format!("- {adapter}, {}: {labels}\n", suite.suite))
        });
        let labels: String = labels.collect();
        if !labels.is_empty() && self.measure.has_accuracy() {
            text += &format!("\n## Per-label accuracy\n\n{labels}");
        }
        text + &changes(self)
    }
}

fn changes(report: &EvaluationReport) -> String {
    if report.changes.is_empty() {
        return String::new();
    }
    let mut rows = Vec::new();
    for change in &report.changes {
        let difference = match change.mean_reward {
            _ if change.result == Verdict::Unscored => "-".to_owned(),
            Some(reward) => signed_reward(reward),
            None => signed(&change.difference),
        };
        let verdict = match change.result {
            Verdict::Better => "better",
            Verdict::Worse => "worse",
            Verdict::NotSignificant => "not significant",
            Verdict::Unscored => "unscored",
        };
        rows.push(vec![
            change.adapter.clone(),
            change.than.clone(),
            change.suite.clone(),
            difference,
            verdict.to_owned(),
        ]);
    }

    let what = if report.measure.is_graded() {
        "the mean reward"
    } else {
        "pass@1 in percentage points"
    };
    let header = ["adapter", "baseline", "suite", "difference", "result"];
    let table = table(&header, rows);
    format!("\n## Changes\n\nDifference of {what}, paired by example.\n\n{table}")
}

/// A column of the results that shows how good an adapter is.
#[derive(Clone, Copy)]
enum ScoreColumn {
    MeanReward,
    PassAt(u32),
}

impl ScoreColumn {
    fn all(report: &EvaluationReport) -> Vec<Self> {
        let mut columns = Vec::from_iter(report.measure.is_graded().then_some(Self::MeanReward));
        if report.measure.has_accuracy() {
            let suites = report.adapters.iter().flat_map(|adapter| &adapter.suites);
            let all = suites.flat_map(|suite| &suite.pass_at_k).map(|pass| pass.k);
            let powers: BTreeSet<u32> = all.chain([1]).collect();
            columns.extend(powers.into_iter().map(Self::PassAt));
        }
        columns
    }

    fn title(self) -> String {
        match self {
            Self::MeanReward => "mean reward".to_owned(),
            Self::PassAt(k) => format!("pass@{k}"),
        }
    }

    fn of_suite(self, suite: &SuiteReport) -> String {
        if suite.unscored_share >= 1.0 {
            return "unscored".to_owned();
        }
        let text = match self {
            Self::MeanReward => suite.mean_reward.map(words::number),
            Self::PassAt(k) => {
                let found = suite.pass_at_k.iter().find(|pass| pass.k == k);
                found.map(|pass| percent(pass.value, pass.low, pass.high))
            }
        };
        text.unwrap_or_else(|| "-".to_owned())
    }

    fn of_adapter(self, adapter: &AdapterReport) -> String {
        match (self, adapter.mean_reward_of_suites) {
            (Self::MeanReward, Some(mean)) => format_rewards([mean]).concat(),
            (Self::PassAt(1), _) => format!("{:.2}", 100.0 * adapter.mean_of_suites),
            _ => String::new(),
        }
    }
}

fn results(report: &EvaluationReport) -> String {
    let columns = ScoreColumn::all(report);
    let titles: Vec<String> = columns.iter().map(|column| column.title()).collect();
    let mut header = vec!["adapter", "suite", "examples"];
    header.extend(titles.iter().map(String::as_str));
    header.extend(["length", "truncated", "unscored", "tokens", "time", "cost"]);

    let mut rows = Vec::new();
    for adapter in &report.adapters {
        for suite in &adapter.suites {
            let mut row = vec![
                adapter.adapter.clone(),
                suite.suite.clone(),
                suite.problems.to_string(),
            ];
            row.extend(columns.iter().map(|column| column.of_suite(suite)));
            row.extend([
                format!("{:.1}", suite.length_mean),
                format!("{:.1} %", 100.0 * suite.truncated_share),
                suite.not_judged.to_string(),
                suite.tokens.to_string(),
                clock(suite.seconds),
                cost(suite.cost_usd),
            ]);
            rows.push(row);
        }
        if adapter.suites.len() > 1 {
            let mut row = vec![
                adapter.adapter.clone(),
                "mean of suites".to_owned(),
                String::new(),
            ];
            row.extend(columns.iter().map(|column| column.of_adapter(adapter)));
            row.resize(header.len() - 3, String::new());
            row.extend([
                adapter.tokens.to_string(),
                clock(adapter.seconds),
                cost(adapter.cost_usd),
            ]);
            rows.push(row);
        }
    }
    table(&header, rows)
}

/// Explains why suites have fewer examples than rows.
fn repeats(report: &EvaluationReport) -> String {
    let suites = report.adapters.iter().take(1).flat_map(|one| &one.suites);
    let note = |suite: &SuiteReport| {
        format!(
            "\n{} rows of {} repeat an earlier question, and count as further completions of it.\n",
            suite.repeated_rows, suite.suite
        )
    };
    suites
        .filter(|suite| suite.repeated_rows > 0)
        .map(note)
        .collect()
}

/// Returns a section with the rows that `rows_of` gives for each adapter and suite, if there are any.
fn section(
    report: &EvaluationReport,
    title: &str,
    columns: &[&str],
    rows_of: impl Fn(&SuiteReport) -> Vec<Vec<String>>,
) -> String {
    let mut rows = Vec::new();
    for adapter in &report.adapters {
        for suite in &adapter.suites {
            let names = vec![adapter.adapter.clone(), suite.suite.clone()];
            rows.extend(
                rows_of(suite)
                    .into_iter()
                    .map(|row| [names.clone(), row].concat()),
            );
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let header = [&["adapter", "suite"], columns].concat();
    format!("\n## {title}\n\n{}", table(&header, rows))
}

fn majority(report: &EvaluationReport) -> String {
    section(report, "Majority voting", &["k", "maj@k"], |suite| {
        let votes = suite.maj_at_k.iter().map(|one| {
            let Estimate { mean, low, high } = one.accuracy;
            vec![one.k.to_string(), percent(mean, low, high)]
        });
        votes.collect()
    })
}

fn sources(report: &EvaluationReport) -> String {
    let columns = ["dataset", "examples", "pass@1"];
    section(report, "Accuracy per dataset", &columns, |suite| {
        let sources = suite.sources.iter().map(|one| {
            let accuracy = percent(one.accuracy, one.low, one.high);
            vec![one.source.clone(), one.examples.to_string(), accuracy]
        });
        sources.collect()
    })
}

/// Returns the section with the task's metrics, which has a column for each adapter and suite.
fn metrics(report: &EvaluationReport) -> String {
    let mut header = vec!["metric".to_owned()];
    let mut columns = Vec::new();
    for adapter in &report.adapters {
        for suite in &adapter.suites {
            header.push(format!("{}, {}", adapter.adapter, suite.suite));
            columns.push(&suite.metrics);
        }
    }

    let mut names: Vec<&String> = Vec::new();
    for metric in columns.iter().copied().flatten() {
        if !names.contains(&&metric.name) {
            names.push(&metric.name);
        }
    }
    if names.is_empty() {
        return String::new();
    }

    let row = |name: &&String| {
        let cells = columns.iter().map(|metrics| {
            let found = metrics.iter().find(|metric| metric.name == **name);
            found.map_or("-".to_owned(), task_metrics::value_text)
        });
        [task_metrics::title(name)]
            .into_iter()
            .chain(cells)
            .collect()
    };
    let header: Vec<&str> = header.iter().map(String::as_str).collect();
    format!(
        "\n## Task metrics\n\n{}",
        table(&header, names.iter().map(row).collect())
    )
}

fn table(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let line = |cells: Vec<String>| {
        let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
        format!("| {} |\n", cells.join(" | "))
    };
    let mut text = line(header.iter().map(ToString::to_string).collect());
    text += &line(vec!["---".to_owned(); header.len()]);
    text.extend(rows.into_iter().map(line));
    text
}

/// Formats an estimate and its interval as percentages: `33.33 (19.00 to 51.00)`.
fn percent(value: f64, low: f64, high: f64) -> String {
    let [value, low, high] = [value, low, high].map(|x| 100.0 * x);
    format!("{value:.2} ({low:.2} to {high:.2})")
}

fn signed(difference: &Estimate) -> String {
    let [value, low, high] = [difference.mean, difference.low, difference.high].map(|x| 100.0 * x);
    format!("{value:+.2} ({low:+.2} to {high:+.2})")
}

fn signed_reward(Estimate { mean, low, high }: Estimate) -> String {
    let decimals = reward_decimals([mean, low, high]);
    format!("{mean:+.decimals$} ({low:+.decimals$} to {high:+.decimals$})")
}

/// Formats a count as `1 completion` or `8 completions`.
pub(super) fn completions(count: u32) -> String {
    match count {
        1 => "1 completion".to_owned(),
        _ => format!("{count} completions"),
    }
}

/// Formats a cost in dollars, or a dash if no price is set.
fn cost(usd: f64) -> String {
    if usd > 0.0 {
        format!("${usd:.4}")
    } else {
        "-".to_owned()
    }
}

fn clock(seconds: f64) -> String {
    let all = seconds.max(0.0).round() as u64;
    let (hours, minutes, seconds) = (all / 3600, all / 60 % 60, all % 60);
    format!("{hours}:{minutes:02}:{seconds:02}")
}
