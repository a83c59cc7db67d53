//! The `metric` reward: the measure of the run's task, computed for one completion.

use tina_config_schema::section;

use crate::{
    CompletionView, Rule, RuleOutput, Verifier,
    task::{MetricName, Output, TaskName},
};

section! {
    /// A metric of the task, from 0 to 1. `docs/tasks.md` says which metrics each task has.
    Metric {
        /// `exact_match`: 1 or 0. `f1`: over labels, fields or entities. `error_rate`: 1 minus the
        /// character error rate. `chrf` and `rouge_l`: the overlap with the references.
        /// `absolute_error`: 1 / (1 + error). Unset: the task's main metric.
        metric: Option<MetricName> = None;
        /// The task whose metric this is. Unset: data.task.
        task: Option<TaskName> = None;
    }
}

impl Metric {
    /// Fills in the unset keys from `data.task`.
    pub fn apply_task(&mut self, task: Option<TaskName>) {
        self.task = self.task.or(task);
        if let Some(task) = self.task {
            let main = task.task().reward_metrics().first();
            self.metric
                .get_or_insert(*main.unwrap_or(&MetricName::ExactMatch));
        }
    }

    fn selected_verifier(&self) -> Verifier {
        self.task.map_or(Verifier::General, Verifier::for_task)
    }
}

impl Rule for Metric {
    fn verifier(&self) -> Option<Verifier> {
        Some(self.selected_verifier())
    }

    fn validate(&self) -> Option<(&'static str, &'static str)> {
        let Some((task, metric)) = self.task.zip(self.metric) else {
            return Some((
                "task",
                "missing; set data.task, such as \"text\" or \"record\"",
            ));
        };
        let has_it =
            metric == MetricName::ExactMatch || task.task().reward_metrics().contains(&metric);
        (!has_it).then_some((
            "metric",
            "the task doesn't have this metric; docs/tasks.md lists those of each task",
        ))
    }

    fn score(&self, completion: &CompletionView<'_>) -> RuleOutput {
        let is_correct = completion.outcome(self.selected_verifier()).correctness();
        let value = is_correct.map(|is_correct| match self.task.zip(self.metric) {
            Some((task, metric)) if metric != MetricName::ExactMatch => {
                let output = Output::new(&completion.reply, completion.reference);
                task.task().reward(metric, &output)
            }
            _ => f64::from(is_correct),
        });
        value.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CompletionTokens, OutcomeCache, ReferenceAnswer, RewardScore};

    fn score(
        task: TaskName,
        metric: Option<MetricName>,
        reference: &str,
        text: &str,
    ) -> Option<f64> {
        let mut rule = Metric { metric, task: None };
        rule.apply_task(Some(task));
        assert_eq!(rule.validate(), None);
        let completion = CompletionView {
            reply: tina_reply::ParsedReply::without_template(text, ""),
            tokens: CompletionTokens::Unknown,
            reference: &ReferenceAnswer::read(reference),
            truncated: false,
            outcomes: OutcomeCache::default(),
        };
        match rule.score(&completion) {
            RuleOutput::Score(RewardScore::Scored(value)) => Some(value),
            _ => None,
        }
    }

    #[test]
    fn the_main_metric_gives_partial_credit_and_exact_match_does_not() {
        let exact = Some(MetricName::ExactMatch);
        assert_eq!(score(TaskName::Labels, None, "a, b", "b, c"), Some(0.5));
        assert_eq!(score(TaskName::Labels, exact, "a, b", "b, c"), Some(0.0));
        assert_eq!(score(TaskName::Labels, exact, "a, b", "b, a"), Some(1.0));
        assert_eq!(score(TaskName::Score, None, "2.5", "3.5"), Some(0.5));
        assert_eq!(score(TaskName::Rewrite, None, "Abcd", "abcd"), Some(0.75));
        assert_eq!(
            score(TaskName::Label, None, "spam", "It is spam."),
            Some(1.0)
        );
    }

    #[test]
    fn reasoning_is_not_measured_and_must_be_closed() {
        let reference = "<think>Two of them.</think>a, b";
        assert_eq!(
            score(TaskName::Labels, None, reference, "<think>c?</think> a, b"),
            Some(1.0)
        );
        assert_eq!(
            score(TaskName::Labels, None, reference, "<think>a, b"),
            Some(0.0)
        );
    }

    #[test]
    fn an_example_without_a_reference_is_unscored() {
        assert_eq!(score(TaskName::Text, None, "", ""), None);
    }

    #[test]
    fn a_metric_of_another_task_is_refused() {
        let (metric, task) = (Some(MetricName::Chrf), Some(TaskName::Record));
        assert_eq!(Metric { metric, task }.validate().unwrap().0, "metric");
        assert_eq!(Metric { metric, task: None }.validate().unwrap().0, "task");
    }
}
