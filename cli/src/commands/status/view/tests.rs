//! Draws made-up runs, and reads the frames.

use std::time::{Duration, Instant};

use ratatui_core::layout::Size;
use tina_metrics::{Metric, StepRecord};
use tina_proto::v1::{
    CurvePoint, EvalRecord, Phase, RunStatus, StatusCompletion, StatusEvent, WorkerState,
    WorkerStatus,
};

use super::{
    layout,
    state::{Navigation, Panel, ViewState},
};

const STANDARD: Size = Size::new(80, 24);

fn worker(name: &str, state: WorkerState) -> WorkerStatus {
    WorkerStatus {
        worker_id: name.to_owned(),
        state: state.name().to_owned(),
        state_code: state.into(),
        slots: 256,
        slots_used: 128,
        kv_bytes: 3 << 30,
        kv_limit_bytes: 4 << 30,
        peak_rss_bytes: 3 << 29,
        ..WorkerStatus::default()
    }
}

/// A run of the paper's size, with more of everything than a screen holds.
fn large_run() -> RunStatus {
    let point = |step: u64| CurvePoint {
        step: 10 * step,
        reward_mean: Some(step as f64 / 100.0),
        precedes_change: step == 20,
        ..CurvePoint::default()
    };
    let event = |number| StatusEvent {
        number,
        text: format!("event {number}"),
        is_warning: number == 1,
        ..StatusEvent::default()
    };
    let completion = StatusCompletion {
        step: 501,
        prompt: "Find the 数 ".repeat(20),
        text: "Wait, 思考\n".repeat(40) + "so it is \\boxed{42}",
        reward: Some(1.0),
        ..StatusCompletion::default()
    };
    let name = |number| format!("tina-rollout-workers-7d9f8-{number:02}");
    let mut workers =
        Vec::from_iter((0..30).map(|number| worker(&name(number), WorkerState::Ready)));
    workers.insert(0, worker("gone", WorkerState::Lost));
    workers.push(worker("stuck", WorkerState::Unresponsive));

    RunStatus {
        run_dir: "/runs/paper".to_owned(),
        phase: Phase::Sampling.into(),
        step: 500,
        steps: 1000,
        elapsed_seconds: 36_000.0,
        remaining_seconds: 36_000.0,
        cost_usd: 12.5,
        curve: (1..=50).map(point).collect(),
        evals: vec![EvalRecord {
            step: 400,
            accuracy: 0.43,
            ..EvalRecord::default()
        }],
        workers,
        events: (1..=30).map(event).collect(),
        notes: vec!["advice ".repeat(30) + "and the remedy"; 3],
        completions: vec![completion; 2],
        ..RunStatus::default()
    }
}

fn showing(status: RunStatus) -> ViewState {
    let mut state = ViewState::new(Instant::now());
    // No frame of a slow test finds this report overdue.
    state.update(status, Instant::now() + Duration::from_secs(3600));
    state
}

fn frame_at(state: &mut ViewState, size: Size, now: Instant) -> String {
    let buffer = layout::draw(state, size, now);
    let rows = buffer.content.chunks(usize::from(size.width).max(1));
    let rows = rows.map(|row| String::from_iter(row.iter().map(|cell| cell.symbol())));
    Vec::from_iter(rows).join("\n")
}

fn frame(state: &mut ViewState) -> String {
    frame_at(state, STANDARD, Instant::now())
}

#[track_caller]
fn assert_shows(frame: &str, parts: &[&str]) {
    for part in parts {
        assert!(frame.contains(part), "{part} is missing from:\n{frame}");
    }
}

#[test]
fn a_large_run_shows_a_part_of_everything_in_80_by_24() {
    let frame = frame(&mut showing(large_run()));
    let parts = [
        "paper  step 500/1000",
        "10:00:00 elapsed, 10:00:00 left, $12.50",
        "reward 0.500",
        "held out 43 %",
        "┊ change",
        "31 connected, 1 lost",
        "stuck",
        "7d9f8-00",
        "128/256",
        "75 %",
        "1.5 GiB",
        "1 warning  3 notes",
        "note: advice",
        "event 30",
        "\\boxed{42}",
        "q quit",
    ];
    assert_shows(&frame, &parts);
    assert!(!frame.contains("gone"), "{frame}");
}

#[test]
fn an_enlarged_panel_has_what_the_overview_cuts() {
    let state = &mut showing(large_run());
    state.navigate(Navigation::Enlarge(Panel::Messages));
    assert_shows(&frame(state), &["and the remedy", "event 30"]);
    state.navigate(Navigation::Scroll(1000));
    assert_shows(&frame(state), &["event 19", "warning: event 1 "]);
    state.navigate(Navigation::Scroll(-1));
    assert!(!frame(state).contains("warning: event 1 "));

    state.navigate(Navigation::Enlarge(Panel::Workers));
    state.navigate(Navigation::Scroll(1000));
    assert_shows(&frame(state), &["7d9f8-29", "gone (): lost"]);
}

#[test]
fn no_size_and_no_figure_breaks_a_frame() {
    let mut status = large_run();
    status.workers.truncate(2);
    status.events.truncate(2);
    status.completions.truncate(1);
    let extremes = [f64::MAX, f64::MIN, f64::NAN, f64::INFINITY];
    for (point, value) in status.curve.iter_mut().zip(extremes) {
        point.reward_mean = Some(value);
    }

    let state = &mut showing(status);
    for panel in Panel::ALL.map(Some).into_iter().chain([None]) {
        state.enlarged = panel;
        for (width, height) in [(0, 0), (1, 1), (1, 30), (90, 2), (2, 6), (13, 17), (40, 10)] {
            let frame = frame_at(state, Size::new(width, height), Instant::now());
            assert_eq!(frame.lines().count(), usize::from(height));
        }
    }
    let small = frame_at(state, Size::new(40, 12), Instant::now());
    assert_shows(&small, &["step 500/1000", "workers", "event 2", "{42}"]);
}

#[test]
fn a_run_without_a_reward_shows_what_it_optimises() {
    let with_point = |point| {
        let mut status = large_run();
        status.curve = vec![point];
        frame(&mut showing(status))
    };
    let sft = with_point(CurvePoint {
        sft_loss: Some(2.5),
        held_out_loss: Some(2.75),
        ..CurvePoint::default()
    });
    assert_shows(&sft, &["SFT loss 2.500  • held out 2.750", "accuracy"]);

    let distillation = with_point(CurvePoint {
        reward_mean: Some(0.0),
        teacher_kl: Some(0.25),
        ..CurvePoint::default()
    });
    assert_shows(&distillation, &["teacher KL 0.250", "accuracy"]);
}

#[test]
fn an_earlier_release_gives_curves_from_its_recent_steps_and_its_warnings() {
    let with_step = |step: u64, reward| {
        let mut record = StepRecord {
            step,
            ..StepRecord::default()
        };
        record.metrics.set(Metric::RewardMean, reward);
        RunStatus {
            step,
            tail: vec![record.into()],
            warnings: vec!["after step 1: worker w was lost".to_owned()],
            ..RunStatus::default()
        }
    };
    let state = &mut showing(with_step(1, 0.125));
    state.update(with_step(2, 0.75), Instant::now());
    assert_shows(
        &frame(state),
        &["reward 0.750", "0.125", "worker w was lost"],
    );
}

#[test]
fn a_frozen_view_loses_no_event_and_still_reports_silence() {
    let state = &mut showing(large_run());
    state.navigate(Navigation::Freeze);
    let mut next = large_run();
    next.step = 501;
    next.events.drain(..29);
    next.events[0].number = 33;
    let received = Instant::now();
    state.update(next, received);

    let later = frame_at(state, STANDARD, received + Duration::from_secs(65));
    let parts = [
        "step 500/",
        "frozen",
        "no report from the coordinator for 1:05",
    ];
    assert_shows(&later, &parts);

    state.navigate(Navigation::Freeze);
    state.navigate(Navigation::Enlarge(Panel::Messages));
    assert_shows(&frame(state), &["step 501/", "missed 2 events", "event 29"]);
}

#[test]
fn wide_characters_after_an_invisible_one_stay_within_the_screen() {
    let mut status = large_run();
    for count in 38..44 {
        status.notes = vec![format!("\na\u{200b}{}", "漢".repeat(count))];
        for completion in &mut status.completions {
            completion.text.clone_from(&status.notes[0]);
        }
        for panel in [Panel::Messages, Panel::Completions] {
            let state = &mut showing(status.clone());
            state.navigate(Navigation::Enlarge(panel));
            assert_shows(&frame(state), &["漢"]);
        }
    }
}

#[test]
fn a_run_that_is_being_saved_is_not_reported_as_silent() {
    let mut status = large_run();
    status.end = Some(tina_run::EndReason::Finished.to_wire());
    let later = Instant::now() + Duration::from_secs(60);
    assert!(!frame_at(&mut showing(status), STANDARD, later).contains("no report"));
}

#[test]
fn a_curve_from_recent_steps_stays_bounded() {
    let mut state = ViewState::new(Instant::now());
    for step in 1..=600 {
        let record = StepRecord {
            step,
            ..StepRecord::default()
        };
        let status = RunStatus {
            step,
            tail: vec![record.into()],
            ..RunStatus::default()
        };
        state.update(status, Instant::now());
    }
    let curve = &state.shown_status().unwrap().curve;
    assert_eq!((curve.len(), curve.last().unwrap().step), (150, 600));
}
