//! Formats the result of a sweep as a table.

use std::cmp::Reverse;

use tina_config::public_override;
use tina_results::{
    measure::{Measure, reward_decimals},
    words,
};
use tina_run::sweep_table::{RankedMember, SWEEP_COLUMNS, SweepRow, SweepTable};

use crate::{Report, RunReport, SettingReport, comparison::mean};

const HEAD: [&str; SWEEP_COLUMNS] = [
    "SETTING",
    "SEEDS",
    "STEPS",
    "MEAN",
    "RANGE",
    "TO THE BEST (95 %)",
    "MINUTES",
    "COST",
];
const DIFFERENCE_COLUMN: usize = 5;

impl Report {
    /// Returns the table for the dashboard, whose readers must not see a varied URL or API key.
    pub(crate) fn public_table(&self) -> SweepTable {
        let mut values = Vec::new();
        for setting in &self.settings {
            values.extend(setting.values.clone());
        }

        let mut table = self.table();
        let labels = table.rows.iter_mut().map(|row| &mut row.cells[0]);
        hide_private_values(labels.chain(&mut table.remarks), values);
        table
    }

    pub fn table(&self) -> SweepTable {
        let (name, unit) = if self.metric.is_graded() {
            ("Mean reward", "")
        } else {
            ("Accuracy", " in %")
        };

        let mut rows = Vec::new();
        for setting in &self.settings {
            rows.push(SweepRow {
                cells: cells(setting, self.metric),
                members: setting.runs.iter().map(member).collect(),
            });
        }
        if self.settings[0].mean.is_some() && !self.settings[0].has_failed {
            let label = if self.is_finished {
                "best"
            } else {
                "best so far"
            };
            label.clone_into(&mut rows[0].cells[DIFFERENCE_COLUMN]);
        }

        let runs = self.settings.iter().flat_map(|setting| &setting.runs);
        let failures =
            runs.filter_map(|run| Some(format!("{} failed: {}", run.name, run.error.as_ref()?)));
        SweepTable {
            title: format!("{name} on {} held-out examples{unit}", self.examples),
            head: HEAD.map(str::to_owned),
            rows,
            remarks: failures.chain(self.caveats.iter().cloned()).collect(),
        }
    }
}

/// Replaces each `KEY=VALUE` of the varied `values` by what may be shown of it.
fn hide_private_values<'a>(
    texts: impl Iterator<Item = &'a mut String>,
    mut values: Vec<(String, String)>,
) {
    // One value may be the beginning of another, whose end would then stay.
    values.sort_by_key(|(_, value)| Reverse(value.len()));
    let mut replacements = Vec::new();
    for (key, value) in values {
        let shown = public_override(&key, &value);
        if shown != value {
            replacements.push((format!("{key}={value}"), format!("{key}={shown}")));
        }
    }

    for text in texts {
        for (private, shown) in &replacements {
            *text = text.replace(private.as_str(), shown);
        }
    }
}

fn member(run: &RunReport) -> RankedMember {
    RankedMember {
        name: run.name.clone(),
        run_id: run.run_id.clone(),
        steps_done: run.steps_done,
    }
}

fn cells(setting: &SettingReport, measure: Measure) -> [String; SWEEP_COLUMNS] {
    let (factor, digits) = if measure.is_graded() {
        (1.0, reward_decimals([measure.floor(), measure.span()]))
    } else {
        (100.0, 1)
    };
    let plain = |value: f64| format!("{:.digits$}", factor * value);
    let signed = |value: f64| format!("{:+.digits$}", factor * value);

    let (scored, all) = (setting.scores().len(), setting.runs.len());
    let steps: Vec<f64> = setting
        .runs
        .iter()
        .filter_map(|run| Some(run.step? as f64))
        .collect();
    let difference = setting.difference.map(|one| {
        let noise = if one.within_noise {
            ", within noise"
        } else {
            ""
        };
        format!(
            "{} ({} to {}){noise}",
            signed(one.value),
            signed(one.low),
            signed(one.high)
        )
    });
    let range = match (setting.min, setting.max) {
        (Some(min), Some(max)) if scored > 1 => Some(format!("{} to {}", plain(min), plain(max))),
        _ => None,
    };

    let cells = [
        Some(setting.label.clone()),
        Some(if scored == all {
            all.to_string()
        } else {
            format!("{scored} of {all}")
        }),
        (scored > 0).then(|| format!("{:.0}", mean(&steps))),
        if setting.is_unscored {
            Some("unscored".to_owned())
        } else {
            setting.mean.map(plain)
        },
        range,
        if setting.has_failed {
            Some("failed".to_owned())
        } else {
            difference
        },
        Some(format!("{:.1}", setting.minutes)),
        (setting.cost_usd > 0.0).then(|| words::cost("", setting.cost_usd)),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_and_remarks_lose_their_private_values() {
        let values = [
            ("learner.lr", "1e-4"),
            ("teacher.url", "https://me:SECRET@a"),
            ("teacher.url", "https://me:SECRET@a/SECRET"),
            ("model.source", "/SECRET/model"),
        ];
        let mut texts = values.map(|(key, value)| format!("{key}={value} won"));
        let values = values.map(|(key, value)| (key.to_owned(), value.to_owned()));
        hide_private_values(texts.iter_mut(), values.to_vec());

        let expected = [
            "learner.lr=1e-4 won",
            "teacher.url=(omitted) won",
            "teacher.url=(omitted) won",
            "model.source=model won",
        ];
        assert_eq!(texts, expected);
    }
}
