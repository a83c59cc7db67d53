//! Chooses the live view's charts, and draws as many of them as fit.

use ratatui_core::{
    buffer::Buffer,
    layout::{Constraint, Layout, Rect},
};
use tina_proto::v1::{CurvePoint, RunStatus};
use tina_results::{measure::Measure, summary::comparable, unscored::is_unscored_eval};

use super::{
    chart::{Chart, Point, Unit},
    style::{FAINT, STRONG, draw_title, span},
};

pub(super) const MIN_HEIGHT: u16 = 5;
const MIN_CHART_WIDTH: u16 = 36;
/// Charts form a second row only if each row gets this many lines.
const MIN_ROW_HEIGHT: u16 = 9;

pub(super) fn draw(status: &RunStatus, area: Rect, buffer: &mut Buffer) {
    let charts = charts(status);
    if charts.is_empty() {
        let below = draw_title(span("curves", STRONG).into(), area, buffer);
        if !below.is_empty() {
            let text = span("no step has a result yet", FAINT);
            buffer.set_span(below.x, below.y, &text, below.width);
        }
        return;
    }

    let per_row = usize::from(area.width / MIN_CHART_WIDTH).max(1);
    let max_rows = usize::from(area.height / MIN_ROW_HEIGHT).max(1);
    let rows = Vec::from_iter(charts.chunks(per_row).take(max_rows));
    let row_areas = Layout::vertical(vec![Constraint::Fill(1); rows.len()]).split(area);
    for (row, row_area) in rows.into_iter().zip(row_areas.iter()) {
        let columns = Layout::horizontal(vec![Constraint::Fill(1); row.len()]).spacing(2);
        for (chart, chart_area) in row.iter().zip(columns.split(*row_area).iter()) {
            chart.draw(status, *chart_area, buffer);
        }
    }
}

/// Returns the charts that have data. The first is what the run is optimising now.
fn charts(status: &RunStatus) -> Vec<Chart> {
    let reward = from_steps(status, "reward", |point| point.reward_mean);
    let teacher_kl = from_steps(status, "teacher KL", |point| point.teacher_kl);
    let mut loss = from_steps(status, "SFT loss", |point| point.sft_loss);
    loss.held_out = from_steps(status, "", |point| point.held_out_loss).training;

    let mut accuracy = from_steps(status, "accuracy", |point| point.accuracy);
    accuracy.unit = Unit::Percent;
    let mut held_out_reward = from_steps(status, "reward", |_| None);
    // Superseded evaluations had other examples or another reward.
    let evals = comparable(&status.evals);
    let has_accuracy = Measure::from_evals(evals).has_accuracy();
    for eval in evals.iter().filter(|eval| !is_unscored_eval(eval)) {
        if has_accuracy {
            accuracy
                .held_out
                .push(Point::new(eval.step, Some(eval.accuracy)));
        }
        let reward = eval.reward.map(|reward| reward.mean);
        held_out_reward.held_out.push(Point::new(eval.step, reward));
    }

    let newest = status.curve.last().copied().unwrap_or_default();
    // In distillation, a reward that is absent or always 0 says less than the divergence.
    let is_paid = |point: &CurvePoint| point.reward_mean.is_some_and(|mean| mean != 0.0);
    let is_unpaid = newest.reward_mean.is_none() || !status.curve.iter().any(is_paid);
    let mut charts = if newest.sft_loss.is_some() {
        vec![loss, accuracy, held_out_reward]
    } else if newest.teacher_kl.is_some() && is_unpaid {
        vec![teacher_kl, accuracy, held_out_reward, loss]
    } else {
        vec![reward, accuracy, held_out_reward, teacher_kl, loss]
    };
    charts.retain(Chart::has_data);
    charts
}

fn from_steps(
    status: &RunStatus,
    title: &'static str,
    value: fn(&CurvePoint) -> Option<f64>,
) -> Chart {
    let points = status.curve.iter();
    Chart {
        title,
        unit: Unit::Number,
        training: Vec::from_iter(points.map(|point| Point::new(point.step, value(point)))),
        held_out: Vec::new(),
    }
}
