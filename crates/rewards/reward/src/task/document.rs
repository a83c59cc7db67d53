//! Language modelling on whole texts. The first word is the prompt, and the rest is the target. The
//! held-out loss measures it, because a text has no single correct continuation.

use crate::task::{Description, MetricName, Output, Task, text::Text};

pub(crate) struct Document;

impl Task for Document {
    fn instruction(&self, _: Description<'_>) -> Option<String> {
        Some(String::new())
    }

    fn reward_metrics(&self) -> &'static [MetricName] {
        Text.reward_metrics()
    }

    fn reward(&self, metric: MetricName, output: &Output<'_>) -> f64 {
        Text.reward(metric, output)
    }
}
