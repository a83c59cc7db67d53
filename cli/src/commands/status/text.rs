//! Formats a run's status as text and as JSON.

use std::{collections::BTreeMap, path::Path};

use serde_json::Value;
use tina_metrics::{Metric, json, wire};
use tina_proto::v1::{self, WorkerState};
use tina_results::{
    advice::notes::percent,
    answers::labels_text,
    measure::{self, Measure, format_rewards},
    summary::best_step,
    words,
};

use crate::terminal::{records, step_line};

/// These limits keep the status on one screen, however long the run and however large its cluster.
const MAX_WORKERS: usize = 8;
/// This applies to warnings, to notes and to the explanations of workers' states.
const MAX_MESSAGES: usize = 3;
const MAX_MESSAGE_CHARACTERS: usize = 400;

/// Renders the text that `tina status` prints.
pub(crate) fn to_text(status: &v1::RunStatus) -> String {
    let mut lines = Vec::new();
    // Print the run's name, because the user may have given only a coordinator's address.
    if let Some(name) = Path::new(&status.run_dir).file_name() {
        lines.push(format!("run {}, {}", name.display(), status.run_dir));
    }
    lines.push(format!(
        "{}: {}, step {}/{}, policy {}",
        status.run_id,
        state(status),
        status.step,
        status.steps,
        records::version(status.version.as_ref()),
    ));
    let remaining = records::time_left(", ", status.remaining_seconds);
    lines.push(format!(
        "{} elapsed{remaining}{}, {} tokens sampled, {} trained on",
        words::clock(status.elapsed_seconds),
        words::cost(", ", status.cost_usd),
        status.tokens_sampled,
        status.tokens_trained,
    ));
    if !status.error.is_empty() {
        lines.push(format!("failed: {}", status.error));
    } else if !status.message.is_empty() {
        lines.push(status.message.clone());
    }
    if !status.improvement.is_empty() {
        lines.push(format!(
            "the best adapter is {}, from `tina improve`",
            status.improvement
        ));
    }
    add_warnings_and_notes(&mut lines, status);
    if !status.bottleneck.is_empty() && status.phase() != v1::Phase::Done {
        lines.push(records::bottleneck(status));
    }
    add_workers(&mut lines, status);
    add_learner(&mut lines, status);
    if let Some(queues) = &status.queues {
        lines.push(format!(
            "queues: {} groups waiting, {} samples in flight, {} groups complete",
            queues.groups_waiting, queues.samples_in_flight, queues.groups_complete
        ));
    }
    lines.extend(status.phases.as_ref().and_then(phase_times));
    lines.push(format!(
        "idle: learner {} (waiting for batches), workers {} (waiting for the learner); coordinator busy for \
         {:.2} s",
        words::clock(status.learner_wait_seconds),
        words::clock(status.rollout_wait_seconds),
        status.coordinator_seconds,
    ));
    add_steps(&mut lines, status);

    lines.join("\n") + "\n"
}

/// Returns the phase of a run in progress, and otherwise the state that the list of runs shows.
pub(super) fn state(status: &v1::RunStatus) -> String {
    match (&status.end, status.phase()) {
        (Some(end), _) => end.state.clone(),
        (None, v1::Phase::Unspecified) => "running".to_owned(),
        (None, _) => records::phase_progress(status),
    }
}

/// Cuts text to a part of one line.
pub(crate) fn shorten(text: &str, max_characters: usize) -> String {
    let text = text.replace(char::is_control, " ");
    match text.char_indices().nth(max_characters) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// Adds the newest warnings and the first notes. A note stays whole, because its end is the remedy.
fn add_warnings_and_notes(lines: &mut Vec<String>, status: &v1::RunStatus) {
    let older = status.warnings.len().saturating_sub(MAX_MESSAGES);
    if older > 0 {
        lines.push("earlier warnings are in the run's warnings.txt".to_owned());
    }
    for warning in &status.warnings[older..] {
        lines.push(format!(
            "warning {}",
            shorten(warning, MAX_MESSAGE_CHARACTERS)
        ));
    }

    let notes = status.notes.iter().take(MAX_MESSAGES);
    lines.extend(notes.map(|text| format!("note: {text}")));
    let hidden = status.notes.len().saturating_sub(MAX_MESSAGES);
    if hidden > 0 {
        let more = words::count(hidden as u64, "more note");
        lines.push(format!("{more} in --json and on the dashboard"));
    }
}

/// Formats each phase's time and share, unless no time was recorded.
fn phase_times(phases: &v1::PhaseTimes) -> Option<String> {
    let phases = phases.by_name();
    let total: f64 = phases.iter().map(|(_, seconds)| seconds).sum();
    if total == 0.0 {
        return None;
    }
    let part = |(name, seconds)| format!("{name} {seconds:.1} s ({})", percent(seconds / total));
    Some(format!("time: {}", phases.map(part).join(", ")))
}

/// The titles of the columns that [`worker_row`] fills.
const WORKER_COLUMNS: [&str; 13] = [
    "WORKER", "DEVICE", "STATE", "TOKENS/S", "BUSY", "IDLE", "TOKENS", "SLOTS", "KV CACHE",
    "ACCEPTED", "POLICY", "SEEN", "HOST:PID",
];

fn worker_row(worker: &v1::WorkerStatus) -> [String; WORKER_COLUMNS.len()] {
    let device = worker.device.as_ref().map_or("", |info| &info.device);
    // `address` has the worker's host and process, followed by its network address in parentheses.
    // Drop the network address to keep the table narrow.
    let process = worker.address.split(" (").next().unwrap_or_default();
    [
        worker.worker_id.clone(),
        device.to_owned(),
        worker.state_code().name().to_owned(),
        format!("{:.0}", worker.tokens_per_busy_second),
        words::clock(worker.busy_seconds),
        words::clock(worker.idle_seconds),
        worker.tokens_total.to_string(),
        format!("{}/{}", worker.slots_used, worker.slots),
        kv_usage(worker),
        draft_acceptance(worker),
        worker
            .version
            .as_ref()
            .map_or("-".to_owned(), |version| version.step.to_string()),
        format!("{:.0} s ago", worker.seconds_since_heartbeat),
        process.to_owned(),
    ]
}

/// Adds a table of the rollout workers. The explanations of their states are too long for a cell,
/// so they are listed below the table.
fn add_workers(lines: &mut Vec<String>, status: &v1::RunStatus) {
    let workers = &status.workers;
    if workers.is_empty() {
        return add_recent_workers(lines, status);
    }
    let mut shown: Vec<&v1::WorkerStatus> = workers.iter().collect();
    shown.sort_by_key(|worker| urgency(worker));
    let hidden = shown.split_off(shown.len().min(MAX_WORKERS));
    shown.sort_by_key(|worker| &worker.worker_id);

    let mut rows = vec![WORKER_COLUMNS.map(str::to_owned)];
    rows.extend(shown.iter().copied().map(worker_row));
    lines.extend(words::columns(&rows));
    if !hidden.is_empty() {
        let mut counts = BTreeMap::<&str, usize>::new();
        for worker in hidden {
            *counts.entry(worker.state_code().name()).or_default() += 1;
        }
        let counts = counts
            .iter()
            .map(|(state, count)| format!("{count} {state}"));
        let counts = counts.collect::<Vec<_>>().join(", ");
        lines.push(format!("other workers: {counts}; --json lists all"));
    }

    shown.retain(|worker| worker.state != worker.state_code().name());
    shown.sort_by_key(|worker| urgency(worker));
    for worker in shown.into_iter().take(MAX_MESSAGES) {
        let state = shorten(&worker.state, MAX_MESSAGE_CHARACTERS);
        lines.push(format!("worker {}: {state}", worker.worker_id));
    }
}

/// Orders the workers for a table that has no room for all: those in trouble come first, and those
/// that are gone last, because spot machines leave many of them behind.
pub(super) fn urgency(worker: &v1::WorkerStatus) -> u8 {
    match worker.state_code() {
        WorkerState::Refused | WorkerState::Failing | WorkerState::Unresponsive => 0,
        WorkerState::Lost => 2,
        WorkerState::Left => 3,
        _ => 1,
    }
}

/// Adds a line for each worker of the recent steps. A run that has ended has no other record of
/// its workers.
fn add_recent_workers(lines: &mut Vec<String>, status: &v1::RunStatus) {
    let mut totals = BTreeMap::<&str, v1::WorkerActivity>::new();
    for one in status.tail.iter().flat_map(|step| &step.activity) {
        let total = totals.entry(&one.worker_id).or_default();
        total.busy_seconds += one.busy_seconds;
        total.idle_seconds += one.idle_seconds;
        total.tokens += one.tokens;
    }
    let hidden = totals.len().saturating_sub(MAX_WORKERS);
    for (id, total) in totals.into_iter().take(MAX_WORKERS) {
        lines.push(format!(
            "worker {id} in the last {}: {:.0} tokens per busy second, busy {}, idle {}",
            words::steps(status.tail.len() as u64),
            total.tokens as f64 / total.busy_seconds.max(1e-3),
            words::clock(total.busy_seconds),
            words::clock(total.idle_seconds),
        ));
    }
    if hidden > 0 {
        let more = words::count(hidden as u64, "more worker");
        lines.push(format!("{more} in --json"));
    }
}

fn add_learner(lines: &mut Vec<String>, status: &v1::RunStatus) {
    if let Some(learner) = &status.learner {
        let device = learner.device.clone().unwrap_or_default();
        let progress = match learner.total {
            0 => String::new(),
            total => format!(" {}/{total}", learner.done),
        };
        lines.push(format!(
            "learner {} ({}): {}{progress}, {} {}, policy {}, {} of {} parameters trainable, last heartbeat {:.1} s \
             ago",
            learner.learner_id,
            learner.address,
            learner.phase,
            device.device,
            device.name,
            records::version(learner.version.as_ref()),
            learner.trainable_parameters,
            learner.model_parameters,
            learner.seconds_since_heartbeat,
        ));
    }
}

/// Adds the curve of what the run optimises, the last step and the evaluations.
fn add_steps(lines: &mut Vec<String>, status: &v1::RunStatus) {
    let newest = wire::recent_steps(status).next_back();
    let (label, metric) = if newest.is_some_and(|record| record.is_pure_distillation()) {
        ("teacher KL", Metric::TeacherKl)
    } else {
        ("reward", Metric::RewardMean)
    };
    let mut steps = Vec::new();
    let mut values = Vec::new();
    for record in wire::recent_steps(status) {
        if let Some(value) = record.get(metric) {
            steps.push(record.step);
            values.push(value);
        }
    }
    if let ([first, .., last], [from, .., to]) = (&*steps, &*values) {
        let [from, to] = format_rewards([*from, *to]);
        let curve = records::curve(&values);
        lines.push(format!(
            "{label} {curve} {from} (step {first}) to {to} (step {last})"
        ));
    }
    if let Some(last) = wire::recent_steps(status).next_back() {
        lines.push(step_line::format(&last, status.steps, 0.0));
        lines.push(records::step_timing(&last));
        if last.has_completions() {
            lines.push(records::log_prob_difference(&last));
        }
    }
    add_evaluations(lines, measure::current(&status.evals));
    let labels = status.evals.last().map(|eval| &*eval.labels);
    if let Some(labels) = labels_text(labels.unwrap_or_default())
        && Measure::for_run(&status.evals).has_accuracy()
    {
        lines.push(format!("correct per label: {labels}"));
    }
}

/// Adds the first, the best and the latest evaluation.
fn add_evaluations(lines: &mut Vec<String>, evals: &[v1::EvalRecord]) {
    let best = best_step(evals);
    let measure = Measure::from_evals(evals);
    let mut shown = 0;
    for (at, eval) in evals.iter().enumerate() {
        if at == 0 || at + 1 == evals.len() || Some(eval.step) == best {
            lines.push(records::evaluation(eval, measure));
            shown += 1;
        }
    }
    if shown < evals.len()
        && let Some(best) = best
    {
        let all = evals.len();
        lines.push(format!(
            "the best of {all} evaluations is that after step {best}; --json has all"
        ));
    }
}

/// Converts the status to JSON, with the field names of `proto/tina/v1/status.proto`. Digests are
/// hexadecimal.
pub(crate) fn to_json(status: &v1::RunStatus) -> Value {
    let mut json = json::status(status);
    json["phase"] = records::phase(status).into();
    json
}

/// Formats the percentage of the worker's KV cache that is in use, or a dash if the cache has no
/// size limit.
fn kv_usage(worker: &v1::WorkerStatus) -> String {
    match worker.kv_limit_bytes {
        0 => "-".to_owned(),
        limit => format!("{:.0} %", 100.0 * worker.kv_bytes as f64 / limit as f64),
    }
}

/// Formats the share of the worker's draft tokens that were accepted, or a dash if it has drafted none.
fn draft_acceptance(worker: &v1::WorkerStatus) -> String {
    match worker.draft_tokens_total {
        0 => "-".to_owned(),
        drafted => format!(
            "{:.0} %",
            100.0 * worker.accepted_tokens_total as f64 / drafted as f64
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_and_json_show_the_status() {
        let status = v1::RunStatus {
            run_id: "mine".into(),
            phase: v1::Phase::Sampling.into(),
            step: 3,
            steps: 30,
            version: Some(v1::PolicyVersion {
                step: 3,
                digest: vec![0xab; 32],
            }),
            workers: vec![
                v1::WorkerStatus {
                    worker_id: "w0".into(),
                    state: "ready".into(),
                    state_code: WorkerState::Ready.into(),
                    slots: 64,
                    slots_used: 12,
                    tokens_per_busy_second: 2100.0,
                    busy_seconds: 20.0,
                    idle_seconds: 70.0,
                    draft_tokens_total: 40,
                    accepted_tokens_total: 30,
                    address: "node:77 (10.0.0.2:50000)".into(),
                    device: Some(v1::DeviceInfo {
                        device: "cuda:1".into(),
                        ..Default::default()
                    }),
                    ..Default::default()
                },
                v1::WorkerStatus {
                    worker_id: "w1".into(),
                    state: "lost: the connection broke".into(),
                    state_code: WorkerState::Lost.into(),
                    ..Default::default()
                },
            ],
            phase_done: 5,
            phase_total: 64,
            ..Default::default()
        };
        let page = to_text(&status);
        assert!(
            page.starts_with("mine: sampling 5/64, step 3/30, policy 3·abababab\n"),
            "{page}"
        );
        assert!(
            page.contains(
                "WORKER  DEVICE  STATE  TOKENS/S  BUSY  IDLE  TOKENS  SLOTS  KV CACHE  ACCEPTED  POLICY  SEEN     HOST:PID\n\
                 w0      cuda:1  ready  2100      0:20  1:10  0       12/64  -         75 %      -       0 s ago  node:77\n\
                 w1              lost   0         0:00  0:00  0       0/0    -         -         -       0 s ago\n\
                 worker w1: lost: the connection broke\n"
            ),
            "{page}"
        );
        let json = to_json(&status);
        assert_eq!(json["version"]["digest"], "ab".repeat(32));
        assert_eq!(json["workers"][0]["slots_used"], 12);
        assert_eq!(json["learner"], Value::Null);
    }

    #[test]
    fn a_long_run_on_a_large_cluster_fits_one_screen() {
        let eval = |step| v1::EvalRecord {
            step,
            accuracy: if step == 700 { 0.9 } else { 0.1 },
            ..Default::default()
        };
        let worker = |number| v1::WorkerStatus {
            worker_id: format!("w{number:03}"),
            state: match number {
                299 => "refused: other weights".into(),
                250.. => "ready".into(),
                _ => "lost: the connection broke".into(),
            },
            state_code: match number {
                299 => WorkerState::Refused,
                250.. => WorkerState::Ready,
                _ => WorkerState::Lost,
            }
            .into(),
            ..Default::default()
        };
        let status = v1::RunStatus {
            evals: (0..=2000).map(eval).collect(),
            workers: (0..300).map(worker).collect(),
            warnings: (1..=5)
                .map(|n| format!("w{n} {}", "x".repeat(2000)))
                .collect(),
            notes: vec!["advice".to_owned(); 9],
            ..Default::default()
        };
        let text = to_text(&status);
        assert!(text.lines().count() <= 30 && text.len() < 3000, "{text}");
        for part in [
            "after step 0:",
            "after step 700:",
            "after step 2000:",
            "warning w5",
            "6 more notes",
            "worker w299: refused: other weights",
            "other workers: 250 lost, 42 ready",
        ] {
            assert!(text.contains(part), "{part}:\n{text}");
        }
    }

    #[test]
    fn a_step_that_compared_nothing_claims_no_difference() {
        let learned = |metrics| {
            v1::StepRecord::from(tina_metrics::StepRecord {
                metrics,
                ..Default::default()
            })
        };
        let idle = [(Metric::TokensTrained, 0.0)];
        let trained = [(Metric::TokensTrained, 7.0), (Metric::LogprobDiffMax, 0.0)];
        let status = v1::RunStatus {
            tail: vec![learned(idle.into()), learned(trained.into())],
            ..Default::default()
        };
        let tail = &to_json(&status)["tail"];
        assert_eq!(tail[0]["learner"]["logprob_diff_max"], Value::Null);
        assert_eq!(tail[1]["learner"]["logprob_diff_max"], 0.0);
    }
}
