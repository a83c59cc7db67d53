//! Draws one figure by step: a line for training, dots for the held-out examples, and a mark for
//! each change of the settings.

use ratatui_core::{
    buffer::Buffer,
    layout::{Constraint, Layout, Rect},
    style::{Color, Style},
    text::Line,
    widgets::Widget as _,
};
use ratatui_widgets::canvas::{self, Canvas, Context};
use tina_proto::v1::RunStatus;
use tina_results::{advice::notes::percent, measure::format_rewards};

use super::style::{FAINT, GOOD, STRONG, draw_title, span};

const TRAINING_COLOR: Color = Color::Cyan;
const CHANGE: Style = Style::new().fg(Color::Magenta);
const CHANGE_MARK: &str = "┊";

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Number,
    Percent,
}

#[derive(Clone, Copy)]
pub(super) struct Point {
    step: u64,
    /// A step that wasn't measured leaves a gap.
    value: Option<f64>,
}

impl Point {
    pub(super) fn new(step: u64, value: Option<f64>) -> Self {
        let is_finite = value.is_some_and(f64::is_finite);
        let value = if is_finite { value } else { None };
        Self { step, value }
    }
}

pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) unit: Unit,
    pub(super) training: Vec<Point>,
    pub(super) held_out: Vec<Point>,
}

impl Chart {
    pub(super) fn has_data(&self) -> bool {
        self.values().next().is_some()
    }

    fn values(&self) -> impl Iterator<Item = f64> {
        let points = self.training.iter().chain(&self.held_out);
        points.filter_map(|point| point.value)
    }

    fn format<const N: usize>(&self, values: [f64; N]) -> [String; N] {
        match self.unit {
            Unit::Number => format_rewards(values),
            Unit::Percent => values.map(percent),
        }
    }

    /// Returns the lowest and the highest value of the vertical axis, which are never equal.
    fn bounds(&self) -> [f64; 2] {
        let low = self.values().fold(f64::INFINITY, f64::min);
        let high = self.values().fold(f64::NEG_INFINITY, f64::max);
        if low < high {
            [low, high]
        } else {
            [low.min(0.0), high.max(1.0)]
        }
    }

    /// The title is also the legend, and has the newest values.
    fn heading(&self) -> Line<'static> {
        let newest = |points: &[Point]| points.iter().rev().find_map(|point| point.value);
        let mut heading = Line::from(span(self.title, STRONG));
        if let Some(value) = newest(&self.training) {
            let [value] = self.format([value]);
            heading.push_span(span(&format!(" {value}"), Style::new().fg(TRAINING_COLOR)));
        }
        if let Some(value) = newest(&self.held_out) {
            let [value] = self.format([value]);
            heading.push_span(span(&format!("  • held out {value}"), GOOD));
        }
        heading
    }

    pub(super) fn draw(&self, status: &RunStatus, area: Rect, buffer: &mut Buffer) {
        let area = draw_title(self.heading(), area, buffer);
        let bounds = self.bounds();
        let [low, high] = self.format(bounds);
        let label_width = Constraint::Length(low.len().max(high.len()) as u16);
        let columns = Layout::horizontal([label_width, Constraint::Fill(1)]).spacing(1);
        let [labels, right] = columns.areas(area);
        let [plot, axis] =
            Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(right);
        if plot.width < 2 || plot.height < 2 {
            return;
        }

        for (label, y) in [(high, plot.top()), (low, plot.bottom() - 1)] {
            let row = Rect::new(labels.x, y, labels.width, 1);
            Line::from(span(&label, FAINT))
                .right_aligned()
                .render(row, buffer);
        }
        let scale = Scale {
            last_step: status.step.max(1),
            bounds,
        };
        // The marks come first, so that they hide no part of the curve.
        draw_changes(status, scale, plot, buffer);
        Canvas::default()
            .x_bounds([0.0, 1.0])
            .y_bounds([0.0, 1.0])
            .paint(|context| self.paint_training(scale, context))
            .render(plot, buffer);
        self.draw_held_out(scale, plot, buffer);
        draw_axis(status, axis, buffer);
    }

    fn paint_training(&self, scale: Scale, context: &mut Context<'_>) {
        let mut previous = None;
        for point in &self.training {
            let place = point
                .value
                .map(|value| (scale.x(point.step), scale.y(value)));
            if let Some((x, y)) = place {
                let (from_x, from_y) = previous.unwrap_or((x, y));
                context.draw(&canvas::Line::new(from_x, from_y, x, y, TRAINING_COLOR));
            }
            previous = place;
        }
    }

    fn draw_held_out(&self, scale: Scale, plot: Rect, buffer: &mut Buffer) {
        for point in &self.held_out {
            if let Some(value) = point.value {
                let x = plot.left() + cell(scale.x(point.step), plot.width);
                let y = plot.bottom() - 1 - cell(scale.y(value), plot.height);
                buffer.set_span(x, y, &span("•", GOOD), 1);
            }
        }
    }
}

/// Maps steps and values to fractions of the plot's width and height.
#[derive(Clone, Copy)]
struct Scale {
    last_step: u64,
    bounds: [f64; 2],
}

impl Scale {
    fn x(self, step: u64) -> f64 {
        (step as f64 / self.last_step as f64).min(1.0)
    }

    fn y(self, value: f64) -> f64 {
        // Halving keeps the difference of two large rewards finite.
        let [low, high] = self.bounds.map(|bound| bound / 2.0);
        (value / 2.0 - low) / (high - low)
    }
}

/// Returns which of `cells` cells a fraction falls in.
fn cell(fraction: f64, cells: u16) -> u16 {
    ((fraction * f64::from(cells)) as u16).min(cells - 1)
}

fn changes(status: &RunStatus) -> impl Iterator<Item = u64> {
    let marked = status.curve.iter().filter(|point| point.precedes_change);
    let listed = status.changes.iter().map(|change| change.step);
    marked.map(|point| point.step).chain(listed)
}

fn draw_changes(status: &RunStatus, scale: Scale, plot: Rect, buffer: &mut Buffer) {
    for step in changes(status) {
        let x = plot.left() + cell(scale.x(step), plot.width);
        for y in plot.top()..plot.bottom() {
            buffer.set_span(x, y, &span(CHANGE_MARK, CHANGE), 1);
        }
    }
}

fn draw_axis(status: &RunStatus, axis: Rect, buffer: &mut Buffer) {
    if changes(status).next().is_some() {
        let legend = span(&format!("{CHANGE_MARK} change"), CHANGE);
        Line::from(legend).centered().render(axis, buffer);
    }
    Line::from(span("0", FAINT)).render(axis, buffer);
    let last = span(&format!("step {}", status.step.max(1)), FAINT);
    Line::from(last).right_aligned().render(axis, buffer);
}
