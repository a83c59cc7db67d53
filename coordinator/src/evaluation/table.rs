//! Writes an evaluation's report as Markdown.

use std::collections::BTreeSet;

use tina_run_state::{answers::labels_text, statistics::Estimate, task_metrics};

use super::{EvaluationReport, SuiteReport};

impl EvaluationReport {
    pub fn markdown(&self) -> String {
        let mut text = format!(
            "# Evaluation\n\n{}: {} per example, temperature {}, top-p {}, {} tokens at most, {}, \
             seed {}, scored by the reward {:?}. Ranges are 95 % confidence intervals over examples.\n\n",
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
            self.reward,
        );
        text += &results(self);
        for caveat in &self.caveats {
            text += &format!("\n{caveat}\n");
        }
        text += &repeats(self);
        text += &majority(self);
        text += &sources(self);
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
        if !labels.is_empty() {
            text += &format!("\n## Per-label accuracy\n\n{labels}");
        }
        if !self.changes.is_empty() {
            text +=
                "\n## Changes\n\nDifference of pass@1 in percentage points, paired by example.\n\n";
            let rows = self.changes.iter().map(|change| {
                let difference = &change.difference;
                let verdict = if difference.low > 0.0 {
                    "better"
                } else if difference.high < 0.0 {
                    "worse"
                } else {
                    "not significant"
                };
                vec![
                    change.adapter.clone(),
                    change.than.clone(),
                    change.suite.clone(),
                    signed(difference),
                    verdict.to_owned(),
                ]
            });
            let header = ["adapter", "baseline", "suite", "difference", "result"];
            text += &table(&header, rows.collect());
        }
        text
    }
}

fn results(report: &EvaluationReport) -> String {
    let suites = report.adapters.iter().flat_map(|adapter| &adapter.suites);
    let all = suites.flat_map(|suite| &suite.pass_at_k).map(|pass| pass.k);
    let powers: BTreeSet<u32> = all.filter(|k| *k > 1).collect();
    let names: Vec<String> = powers.iter().map(|k| format!("pass@{k}")).collect();
    let mut header = vec!["adapter", "suite", "examples", "pass@1"];
    header.extend(names.iter().map(String::as_str));
    header.extend(["length", "truncated", "unscored", "tokens", "time", "cost"]);
    let mut rows = Vec::new();
    for adapter in &report.adapters {
        for suite in &adapter.suites {
            let Estimate { mean, low, high } = suite.pass_at_1;
            let mut row = vec![
                adapter.adapter.clone(),
                suite.suite.clone(),
                suite.problems.to_string(),
                percent(mean, low, high),
            ];
            row.extend(powers.iter().map(|k| {
                let found = suite.pass_at_k.iter().find(|pass| pass.k == *k);
                found.map_or("-".into(), |pass| percent(pass.value, pass.low, pass.high))
            }));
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
            let mut row = vec![String::new(); header.len()];
            row[0].clone_from(&adapter.adapter);
            row[1] = "mean of suites".to_owned();
            row[3] = format!("{:.2}", 100.0 * adapter.mean_of_suites);
            let last = row.len();
            row[last - 3] = adapter.tokens.to_string();
            row[last - 2] = clock(adapter.seconds);
            row[last - 1] = cost(adapter.cost_usd);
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
