//! Formats the result of a sweep as a table.

use tina_base::shell;
use tina_results::{
    measure::{Measure, reward_decimals},
    words,
};
use tina_sweep::{Report, SettingReport, comparison::mean};

use crate::invocation;

pub(super) fn text(report: &Report) -> String {
    let (name, unit) = if report.metric.is_graded() {
        ("Mean reward", "")
    } else {
        ("Accuracy", " in %")
    };
    let mut lines = vec![format!(
        "{name} on {} held-out examples{unit}:",
        report.examples
    )];

    let head = [
        "SETTING",
        "SEEDS",
        "STEPS",
        "MEAN",
        "RANGE",
        "TO THE BEST (95 %)",
        "MINUTES",
        "COST",
    ];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(
        report
            .settings
            .iter()
            .map(|setting| row(setting, report.metric)),
    );
    if report.settings[0].mean.is_some() && !report.settings[0].has_failed {
        let label = if report.is_finished {
            "best"
        } else {
            "best so far"
        };
        rows[1][5] = label.to_owned();
    }
    lines.extend(words::columns(&rows));
    lines.push(String::new());

    let runs = report.settings.iter().flat_map(|setting| &setting.runs);
    lines.extend(
        runs.filter_map(|run| Some(format!("{} failed: {}", run.name, run.error.as_ref()?))),
    );
    lines.extend(report.caveats.iter().cloned());
    if let Some(config) = &report.winner_config {
        let path = shell::short_path(config).display().to_string();
        let (label, tina) = (&report.settings[0].label, invocation::program());
        lines.push(format!(
            "To repeat the best setting, {label}:\n  {tina} up {}",
            shell::argument(&path)
        ));
    }
    lines.join("\n") + "\n"
}

fn row(setting: &SettingReport, measure: Measure) -> [String; 8] {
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
