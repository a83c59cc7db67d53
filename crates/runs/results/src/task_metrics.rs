//! Formats the metrics of a run's task, so that the terminal, reports and the dashboard agree.

use tina_proto::v1::TaskMetric;

/// Returns the usual name of a metric, such as `micro-F1` for `micro_f1`.
pub fn title(name: &str) -> String {
    if let Some(field) = name.strip_prefix("f1/") {
        return format!("F1 of {field}");
    }
    let title = match name {
        "f1" => "F1",
        "micro_f1" => "micro-F1",
        "macro_f1" => "macro-F1",
        "valid_json" => "valid JSON",
        "cer" => "CER",
        "wer" => "WER",
        "cer_of_input" => "CER of the unchanged input",
        "wer_of_input" => "WER of the unchanged input",
        "chrf" => "chrF",
        "rouge_l" => "ROUGE-L",
        "mae" => "MAE",
        "pearson" => "Pearson",
        "spearman" => "Spearman",
        other => other,
    };
    title.to_owned()
}

/// Formats a metric's value. Fractions are shown out of 100, as papers report them.
pub fn value_text(metric: &TaskMetric) -> String {
    match &*metric.name {
        "mae" | "pearson" | "spearman" => format!("{:.3}", metric.value),
        _ => format!("{:.1}", 100.0 * metric.value),
    }
}

/// Returns the metrics of the whole evaluation, without those of single fields or labels.
pub fn overall(metrics: &[TaskMetric]) -> impl Iterator<Item = &TaskMetric> {
    metrics.iter().filter(|metric| !metric.name.contains('/'))
}

/// Formats each overall metric with its name, such as `micro-F1 55.5`.
pub fn fields(metrics: &[TaskMetric]) -> Vec<String> {
    let field = |metric: &TaskMetric| format!("{} {}", title(&metric.name), value_text(metric));
    overall(metrics).map(field).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractions_are_out_of_100_errors_are_not_and_details_are_left_out() {
        let metrics = [("micro_f1", 0.5551), ("f1/food", 1.0), ("mae", 0.25)];
        let metrics = metrics.map(|(name, value)| TaskMetric {
            name: name.to_owned(),
            value,
        });
        assert_eq!(fields(&metrics), ["micro-F1 55.5", "MAE 0.250"]);
    }
}
