//! Classification with one label per input. The answer verifier decides whether a label is correct.

use crate::task::{
    Metric, Output, RawTarget, TargetError, Task,
    answer::Answer,
    labels::label_key,
    matches::{Item, Matches},
};

pub(crate) struct Label;

impl Task for Label {
    fn write_target(&self, raw: &RawTarget) -> Result<Vec<String>, TargetError> {
        Answer.write_target(raw)
    }

    fn metrics(&self, outputs: &[Output<'_>]) -> Vec<Metric> {
        let item = |text: &str| -> Vec<Item> { vec![(label_key(text), String::new())] };
        let pairs = outputs.iter().map(|output| {
            let expected = item(output.references.first().unwrap_or(&""));
            // The verifier also accepts the correct label in a sentence.
            let predicted = if output.is_correct {
                expected.clone()
            } else {
                item(output.text)
            };
            (predicted, expected)
        });
        vec![Metric::new("macro_f1", Matches::new(pairs).macro_f1())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::testing::{assert_metric, output};

    #[test]
    fn always_giving_the_majority_class_has_a_low_macro_f1() {
        let in_a_sentence = Output {
            is_correct: true,
            ..output("It is ham.", &["ham"])
        };
        let outputs = [
            in_a_sentence,
            output("Ham", &["ham"]),
            output("ham", &["ham"]),
            output("ham", &["spam"]),
        ];
        // Ham has precision 3/4 and recall 1, and spam has F1 0.
        assert_metric(&Label.metrics(&outputs), "macro_f1", 6.0 / 7.0 / 2.0);
    }
}
