//! A corrected copy of the input: punctuation, grammar or normalization. Copying the input is
//! nearly correct, so its error rate is reported next to the model's.

use crate::{Description, Metric, MetricName, Output, RawTarget, Task, error_rate::Errors, mostly};

/// Unrelated sentences of one language differ in about three quarters of their characters.
const MAX_ERROR_RATE: f64 = 0.5;
/// Edit distances take quadratic time, so only this many rows and characters are compared to
/// recognize the task.
const COMPARED_ROWS: usize = 100;
const COMPARED_CHARACTERS: usize = 300;
const MIN_WORDS: usize = 3;

pub(crate) struct Rewrite;

impl Task for Rewrite {
    fn recognize(&self, _: &str, sample: &[RawTarget]) -> Option<String> {
        let start = |text: &str| {
            text.to_lowercase()
                .chars()
                .take(COMPARED_CHARACTERS)
                .collect::<String>()
        };
        let is_similar = |raw: &RawTarget| {
            let Some(target) = raw.texts.first() else {
                return false;
            };
            // The input may begin with its own instruction, as in "Fix the grammar: ...".
            let inputs = [
                Some(&*raw.input),
                raw.input.split_once(": ").map(|(_, text)| text),
            ];
            let is_near = |input: &str| {
                Errors::in_characters(&start(input), &[&start(target)]).rate() <= MAX_ERROR_RATE
            };
            let is_sentence = target.split_whitespace().count() >= MIN_WORDS || !target.is_ascii();
            let is_much_shorter =
                2 * target.len() < raw.input.len() && raw.input.len() > COMPARED_CHARACTERS;
            is_sentence && !is_much_shorter && inputs.into_iter().flatten().any(is_near)
        };
        mostly(&sample[..sample.len().min(COMPARED_ROWS)], is_similar)
            .then(|| "each answer is an edited copy of its input".to_owned())
    }

    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, String> {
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
    use crate::testing::{assert_metric, output};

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
