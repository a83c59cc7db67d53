//! A corrected copy of the input: punctuation, grammar or normalization. Copying the input is
//! nearly correct, so its error rate is reported next to the model's.

use crate::task::{
    Description, Metric, MetricName, Output, RawTarget, TargetError, Task, error_rate::Errors,
};

pub(crate) struct Rewrite;

impl Task for Rewrite {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        raw.references()
    }

    fn merges_rows(&self) -> bool {
        true
    }

    fn instruction(&self, _: Description<'_>) -> Option<String> {
        Some("Rewrite this text, and answer with the result only.".to_owned())
    }

    fn reward_metrics(&self) -> &'static [MetricName] {
        &[MetricName::ErrorRate]
    }

    fn reward(&self, _: MetricName, output: &Output<'_>) -> f64 {
        (1.0 - Errors::in_characters(output.text, &output.references).rate()).max(0.0)
    }

    fn metrics(&self, outputs: &[Output<'_>]) -> Vec<Metric> {
        type Count = fn(&str, &[&str]) -> Errors;
        let units: [(&str, Count); 2] = [("cer", Errors::in_characters), ("wer", Errors::in_words)];
        let mut metrics = Vec::new();
        for (name, count) in units {
            let of_model = outputs
                .iter()
                .map(|output| count(output.text, &output.references));
            let of_input = outputs
                .iter()
                .map(|output| count(output.input, &output.references));
            metrics.push(Metric::new(name, Errors::corpus_rate(of_model)));
            metrics.push(Metric::new(
                format!("{name}_of_input"),
                Errors::corpus_rate(of_input),
            ));
        }
        metrics
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::testing::{assert_metric, output};

    #[test]
    fn case_accents_and_punctuation_count() {
        let reference = ["Él está."];
        assert!(Rewrite.is_exact_match(&output("E\u{301}l  está.", &reference)));
        for text in ["él está.", "El esta.", "Él está"] {
            assert!(!Rewrite.is_exact_match(&output(text, &reference)), "{text}");
        }
        let found = Output {
            input: "el esta",
            ..output("Él esta.", &reference)
        };
        assert_eq!(Rewrite.reward(MetricName::ErrorRate, &found), 7.0 / 8.0);
        let metrics = Rewrite.metrics(&[found]);
        assert_metric(&metrics, "cer", 1.0 / 8.0);
        assert_metric(&metrics, "cer_of_input", 3.0 / 8.0);
        assert_metric(&metrics, "wer", 0.5);
        assert_metric(&metrics, "wer_of_input", 1.0);
    }
}
