//! Free text, such as a summary, a reply or a translation. It is measured by its overlap with the
//! references.

use tina_verifier::similarity::{Chrf, rouge_l};

use crate::task::{
    Description, Metric, MetricName, Output, RawTarget, TargetError, Task, is_named,
};

/// Words in the names of columns with summaries.
pub const SUMMARIES: [&str; 5] = ["summary", "summaries", "highlights", "abstract", "tldr"];

pub(crate) struct Text;

impl Task for Text {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        raw.references()
    }

    fn merges_rows(&self) -> bool {
        true
    }

    fn instruction(&self, data: Description<'_>) -> Option<String> {
        Some(match data.subject {
            Some(subject) if is_named(subject, &SUMMARIES) => "Summarize this text.".to_owned(),
            Some(subject)
                if is_named(
                    subject,
                    &["headline", "title", "description", "caption", "translation"],
                ) =>
            {
                format!("Write the {subject}.")
            }
            // A question or a message needs no instruction, and SFT teaches the rest.
            _ => String::new(),
        })
    }

    fn reward_metrics(&self) -> &'static [MetricName] {
        &[MetricName::Chrf, MetricName::RougeL]
    }

    fn reward(&self, metric: MetricName, output: &Output<'_>) -> f64 {
        match metric {
            MetricName::RougeL => rouge_l(output.text, &output.references),
            _ => Chrf::new(output.text, &output.references).score(),
        }
    }

    fn metrics(&self, outputs: &[Output<'_>]) -> Vec<Metric> {
        let chrf = outputs
            .iter()
            .map(|output| Chrf::new(output.text, &output.references));
        let rouge = outputs
            .iter()
            .map(|output| rouge_l(output.text, &output.references));
        vec![
            Metric::new("chrf", Chrf::corpus_score(chrf)),
            Metric::new("rouge_l", rouge.sum::<f64>() / outputs.len().max(1) as f64),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::testing::{assert_metric, output};

    /// The expected values are those of sacrebleu 2.6.0 and rouge-score 0.1.2.
    #[test]
    fn the_scores_equal_those_of_sacrebleu_and_rouge_score() {
        let outputs = [
            output(
                "The cat sat on the mat, twice.",
                &[
                    "A cat was sitting on the mat.",
                    "The dog sat twice on a mat!",
                ],
            ),
            output("Über 20 Gäste kamen", &["Es kamen über 20 Gäste."]),
            output("ok", &["yes", "ok then"]),
            output("", &["Nothing."]),
        ];
        let chrf = [0.36286653190253093, 0.6128319734997583, 0.3125, 0.0];
        let rouge = [
            0.5714285714285714,
            0.7272727272727272,
            0.6666666666666666,
            0.0,
        ];
        for (at, output) in outputs.iter().enumerate() {
            assert!(
                (Text.reward(MetricName::Chrf, output) - chrf[at]).abs() < 1e-9,
                "{at}"
            );
            assert!(
                (Text.reward(MetricName::RougeL, output) - rouge[at]).abs() < 1e-9,
                "{at}"
            );
        }
        let metrics = Text.metrics(&outputs);
        assert_metric(&metrics, "chrf", 0.3980878692556448);
        assert_metric(&metrics, "rouge_l", rouge.iter().sum::<f64>() / 4.0);
    }
}
