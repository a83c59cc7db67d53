//! Writes a run's status for Prometheus, in its text format 0.0.4 and with units in the metrics' names.

use std::fmt::Write as _;

use tina_metrics::{Metric, Source, wire};
use tina_proto::v1::{Phase, RunStatus, WorkerState, WorkerStatus};
use tina_results::unscored::is_unscored_eval;

pub(crate) fn text(status: &RunStatus) -> String {
    let mut out = Exposition::default();
    add_progress(&mut out, status);
    add_latest_metrics(&mut out, status);
    add_workers(&mut out, status);
    add_worker_load(&mut out, &status.workers);
    out.text
}

fn add_progress(out: &mut Exposition, status: &RunStatus) {
    out.metric("step", "Completed training steps.", status.step as f64);
    out.metric(
        "planned_steps",
        "Total steps of the run.",
        status.steps as f64,
    );
    out.family("phase", "1 for the run's current phase, 0 for the others.");
    for phase in (1..).map_while(|number| Phase::try_from(number).ok()) {
        out.sample(
            &[("phase", &phase.name())],
            f64::from(phase == status.phase()),
        );
    }
    out.metric(
        "remaining_seconds",
        "Estimated time left; NaN until a step has been timed.",
        remaining_seconds(status),
    );
    out.metric("cost_usd", "Cost of the run so far.", status.cost_usd);
    out.metric(
        "elapsed_seconds_total",
        "Wall time of the run.",
        status.elapsed_seconds,
    );
    out.metric(
        "learner_wait_seconds_total",
        "Time that the learner waited for batches.",
        status.learner_wait_seconds,
    );
    out.metric(
        "rollout_wait_seconds_total",
        "Time that rollout workers waited for the learner.",
        status.rollout_wait_seconds,
    );
    out.family(
        "phase_seconds_total",
        "Wall time by what the run was waiting for.",
    );
    for (phase, seconds) in status.phases.unwrap_or_default().by_name() {
        out.sample(&[("phase", phase)], seconds);
    }
    out.metric(
        "sampled_tokens_total",
        "Tokens sampled.",
        // A counter must not fall, and the tokens in flight are lost with their worker.
        status
            .tokens_sampled
            .saturating_sub(status.tokens_in_flight) as f64,
    );
    out.metric(
        "trained_tokens_total",
        "Tokens trained on.",
        status.tokens_trained as f64,
    );
}

/// Returns the estimated remaining time, or NaN if it is unknown. The status reports an unknown
/// time as 0, which a graph would show as a finished run.
fn remaining_seconds(status: &RunStatus) -> f64 {
    if status.tail.is_empty() {
        f64::NAN
    } else {
        status.remaining_seconds
    }
}

/// Adds the metrics of the last step and of the last evaluation. An absent one is NaN.
fn add_latest_metrics(out: &mut Exposition, status: &RunStatus) {
    let step = wire::recent_steps(status).next_back().unwrap_or_default();
    let eval = status.evals.last();
    let evaluated = eval.map(wire::eval_metrics).unwrap_or_default();
    for metric in Metric::ALL {
        let value = match metric.source() {
            Source::Coordinator | Source::Learner => step.get(metric),
            Source::Evaluation => evaluated.get(metric),
        };
        out.metric(
            &metric.prometheus_name(),
            &metric.summary(),
            value.unwrap_or(f64::NAN),
        );
    }

    let scored = eval.filter(|eval| !is_unscored_eval(eval));
    let reward = scored.map(|eval| eval.reward.map_or(eval.accuracy, |reward| reward.mean));
    out.metric(
        "held_out_reward",
        "Mean held-out reward at the last evaluation, which is the accuracy if rewards are 0 or 1.",
        reward.unwrap_or(f64::NAN),
    );
}

fn add_workers(out: &mut Exposition, status: &RunStatus) {
    let workers = &status.workers;
    out.family(
        "worker_info",
        "Always 1; the labels name the worker's device.",
    );
    for worker in workers {
        let info = worker.device.clone().unwrap_or_default();
        let labels = [
            ("worker", &*worker.worker_id),
            ("device", &info.device),
            ("device_name", &info.name),
        ];
        out.sample(&labels, 1.0);
    }
    out.family(
        "worker_state",
        "1 for the worker's current state, 0 for the others.",
    );
    // Every state is exported, so that an alert rule can refer to one that hasn't occurred yet.
    for worker in workers {
        for state in WorkerState::ALL {
            let labels = [("worker", &*worker.worker_id), ("state", state.name())];
            out.sample(&labels, f64::from(state == worker.state_code()));
        }
    }
}

fn add_worker_load(out: &mut Exposition, workers: &[WorkerStatus]) {
    out.family(
        "worker_tokens_per_second",
        "The worker's tokens per busy second; 0 once it has gone.",
    );
    out.per_worker(workers, |worker| match worker.state_code() {
        WorkerState::Left | WorkerState::Lost => 0.0,
        _ => worker.tokens_per_busy_second,
    });
    out.family(
        "worker_busy_seconds_total",
        "Time in which the worker had samples.",
    );
    out.per_worker(workers, |worker| worker.busy_seconds);
    out.family(
        "worker_idle_seconds_total",
        "Time in which the worker had no samples.",
    );
    out.per_worker(workers, |worker| worker.idle_seconds);
    out.family(
        "worker_sampled_tokens_total",
        "Tokens that the worker has sampled.",
    );
    out.per_worker(workers, |worker| worker.tokens_total as f64);
    out.family(
        "worker_passes_total",
        "Forward passes that the worker has run.",
    );
    out.per_worker(workers, |worker| worker.passes_total as f64);
    out.family(
        "worker_draft_tokens_total",
        "Tokens that the worker has drafted for speculative decoding.",
    );
    out.per_worker(workers, |worker| worker.draft_tokens_total as f64);
    out.family(
        "worker_accepted_tokens_total",
        "Draft tokens that were accepted.",
    );
    out.per_worker(workers, |worker| worker.accepted_tokens_total as f64);
    out.family(
        "worker_slots",
        "Sequences that the worker can decode at a time.",
    );
    out.per_worker(workers, |worker| worker.slots.into());
    out.family(
        "worker_slots_used",
        "Sequences that the worker is decoding.",
    );
    out.per_worker(workers, |worker| worker.slots_used.into());
    out.family("worker_kv_bytes", "Memory that the worker's KV cache uses.");
    out.per_worker(workers, |worker| worker.kv_bytes as f64);
}

/// The Prometheus text response, written one metric family at a time.
#[derive(Default)]
struct Exposition {
    text: String,
    /// The name of the metric family that is currently being written.
    name: String,
}

impl Exposition {
    /// Starts a metric family. It is a counter if its name ends in `_total`, and a gauge otherwise.
    fn family(&mut self, name: &str, help: &str) {
        name.clone_into(&mut self.name);
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        let _ = writeln!(self.text, "# HELP tina_{name} {help}");
        let _ = writeln!(self.text, "# TYPE tina_{name} {kind}");
    }

    /// Writes a family that has one sample and no labels.
    fn metric(&mut self, name: &str, help: &str, value: f64) {
        self.family(name, help);
        let _ = writeln!(self.text, "tina_{name} {value}");
    }

    fn sample(&mut self, labels: &[(&str, &str)], value: f64) {
        let pairs: Vec<String> = labels
            .iter()
            .map(|(name, text)| format!("{name}=\"{}\"", escape(text)))
            .collect();
        let _ = writeln!(
            self.text,
            "tina_{}{{{}}} {value}",
            self.name,
            pairs.join(",")
        );
    }

    fn per_worker(&mut self, workers: &[WorkerStatus], value: impl Fn(&WorkerStatus) -> f64) {
        for worker in workers {
            self.sample(&[("worker", &worker.worker_id)], value(worker));
        }
    }
}

/// Escapes a Prometheus label value. The format escapes only backslashes, double quotes and
/// newlines.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_a_name_labels_and_a_value() {
        let status = RunStatus {
            step: 3,
            tokens_sampled: 75,
            tokens_in_flight: 5,
            workers: vec![WorkerStatus {
                worker_id: "gpu \"1\"'é".into(),
                slots: 64,
                ..Default::default()
            }],
            ..Default::default()
        };
        let text = text(&status);
        for line in [
            "# TYPE tina_step gauge\ntina_step 3\n",
            "tina_sampled_tokens_total 70\n",
            "tina_worker_slots{worker=\"gpu \\\"1\\\"'é\"} 64\n",
            "tina_accuracy_ratio NaN\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn phase_time_left_and_workers_are_reported() {
        let mut status = RunStatus {
            phase: Phase::Learning.into(),
            workers: vec![WorkerStatus {
                worker_id: "w".into(),
                state: "failing: out of memory".into(),
                state_code: WorkerState::Failing.into(),
                tokens_per_busy_second: 12.5,
                idle_seconds: 4.0,
                device: Some(tina_proto::v1::DeviceInfo {
                    device: "cuda:1".into(),
                    name: "L40S".into(),
                    ..Default::default()
                }),
                ..Default::default()
            }],
            ..Default::default()
        };
        assert!(text(&status).contains("tina_remaining_seconds NaN\n"));
        status.tail.push(Default::default());
        status.remaining_seconds = 90.0;
        let text = text(&status);
        for line in [
            r#"tina_phase{phase="learning"} 1"#,
            r#"tina_phase{phase="stopped"} 0"#,
            "tina_remaining_seconds 90",
            r#"tina_worker_info{worker="w",device="cuda:1",device_name="L40S"} 1"#,
            r#"tina_worker_state{worker="w",state="failing"} 1"#,
            r#"tina_worker_state{worker="w",state="ready"} 0"#,
            r#"tina_phase_seconds_total{phase="score"} 0"#,
            r#"tina_worker_idle_seconds_total{worker="w"} 4"#,
            r#"tina_worker_tokens_per_second{worker="w"} 12.5"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }
}
