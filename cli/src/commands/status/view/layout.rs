//! Divides the screen among the parts of the live view, and draws a frame.

use std::time::Instant;

use ratatui_core::{
    buffer::Buffer,
    layout::{Position, Rect, Size},
    text::Line,
    widgets::Widget as _,
};
use ratatui_widgets::paragraph::{Paragraph, Wrap};
use tina_proto::v1::RunStatus;

use super::{
    completions, curves, header, messages,
    state::{Panel, ViewState},
    style::{FAINT, NOTICE, STRONG, cut_end, draw_title, span},
    workers,
};

/// A larger terminal is used only in part, which bounds the memory and time of a frame.
const MAX_SIZE: Size = Size::new(500, 200);
/// A short screen loses the last of these panels first.
const PRIORITY: [Panel; 4] = [
    Panel::Workers,
    Panel::Messages,
    Panel::Completions,
    Panel::Curves,
];

/// Draws a frame, and limits the state's scrolling to the lines that there are.
pub(super) fn draw(state: &mut ViewState, size: Size, now: Instant) -> Buffer {
    let size = Size::new(
        size.width.min(MAX_SIZE.width),
        size.height.min(MAX_SIZE.height),
    );
    let mut rest = Rect::from((Position::ORIGIN, size));
    let mut buffer = Buffer::empty(rest);

    let status = state.shown_status();
    let mut top = status.map_or_else(Vec::new, |status| header::lines(status, size.width.into()));
    if let Some(silence) = state.silence(now) {
        // This replaces the phase and the throughput, which are out of date.
        top.truncate(1);
        top.push(header::silence(silence));
    }
    let area = take_rows(&mut rest, top.len() as u16);
    draw_lines(&top, area, &mut buffer);

    let above_footer = rest.height.saturating_sub(1);
    let body = take_rows(&mut rest, above_footer);
    draw_lines(&[footer(state)], rest, &mut buffer);

    match (status, state.enlarged) {
        (None, _) => {}
        (Some(status), None) => draw_overview(status, body, &mut buffer),
        (Some(status), Some(panel)) => {
            state.scroll = draw_enlarged(status, panel, state.scroll, body, &mut buffer);
        }
    }
    buffer
}

fn footer(state: &ViewState) -> Line<'static> {
    let mut footer = Line::default();
    if state.is_frozen() {
        footer.push_span(span("frozen: space continues  ", NOTICE));
    }
    footer.push_span(span("q quit  ", FAINT));
    let keys = match state.enlarged {
        None => "1 curves  2 workers  3 events  4 completions",
        Some(_) => "Esc back  ↑↓ scroll",
    };
    footer.push_span(span(keys, FAINT));
    if !state.is_frozen() {
        footer.push_span(span("  space freeze", FAINT));
    }
    footer
}

fn draw_overview(status: &RunStatus, mut rest: Rect, buffer: &mut Buffer) {
    let width = usize::from(rest.width);
    for (panel, height) in Panel::ALL.into_iter().zip(heights(status, rest.height)) {
        let area = take_rows(&mut rest, height);
        if area.is_empty() {
            continue;
        }

        let rows = usize::from(height - 1);
        let (title, lines) = match panel {
            Panel::Curves => {
                curves::draw(status, area, buffer);
                continue;
            }
            Panel::Workers => (workers::title(status), workers::table(status, width)),
            Panel::Messages => (messages::title(status), messages::newest(status, rows)),
            Panel::Completions => (
                completions::title(),
                completions::newest(status, width, rows),
            ),
        };
        let area = draw_title(title, area, buffer);
        draw_lines(&lines, area, buffer);
    }
}

/// Returns the height of each of [`Panel::ALL`], with its title. Each gets its minimum if that fits,
/// then they take turns to grow while they have more to show, and the curves get what is left.
fn heights(status: &RunStatus, total: u16) -> [u16; 4] {
    let mut heights = [0; 4];
    let mut free = total;
    for panel in PRIORITY {
        let minimum = match panel {
            Panel::Curves => curves::MIN_HEIGHT,
            Panel::Workers => 3,
            Panel::Messages | Panel::Completions => 2,
        };
        if minimum <= free {
            heights[panel as usize] = minimum;
            free -= minimum;
        }
    }

    let wanted = [
        usize::from(total) * 2 / 5,
        1 + workers::table_height(status),
        1 + messages::count(status).min(usize::from(total) / 5),
        1 + status.completions.len(),
    ];
    for _ in 0..total {
        for (height, wanted) in heights.iter_mut().zip(wanted) {
            if free > 0 && (1..wanted).contains(&usize::from(*height)) {
                *height += 1;
                free -= 1;
            }
        }
    }
    if heights[Panel::Curves as usize] > 0 {
        heights[Panel::Curves as usize] += free;
    }
    heights
}

/// Returns the number of lines that it has scrolled by, which is at most `scroll`.
fn draw_enlarged(
    status: &RunStatus,
    panel: Panel,
    scroll: u16,
    area: Rect,
    buffer: &mut Buffer,
) -> u16 {
    let (title, lines) = match panel {
        Panel::Curves => {
            curves::draw(status, area, buffer);
            return 0;
        }
        Panel::Workers => (
            workers::title(status),
            workers::details(status, area.width.into()),
        ),
        Panel::Messages => (messages::title(status), messages::details(status)),
        Panel::Completions => (
            span("completions", STRONG).into(),
            completions::details(status),
        ),
    };
    let area = draw_title(title, area, buffer);

    // ratatui can wrap a line so that it is one wide character too long, and then draws past the area.
    let width = area.width.saturating_sub(2);
    let area = Rect { width, ..area };
    let paragraph = Paragraph::new(lines).wrap(Wrap { trim: false });
    let hidden = paragraph
        .line_count(area.width)
        .saturating_sub(area.height.into());
    let scroll = scroll.min(u16::try_from(hidden).unwrap_or(u16::MAX - area.height));
    paragraph.scroll((scroll, 0)).render(area, buffer);
    scroll
}

/// Removes up to `height` rows from the top of `rest`, and returns them.
fn take_rows(rest: &mut Rect, height: u16) -> Rect {
    let height = height.min(rest.height);
    let taken = Rect { height, ..*rest };
    rest.y += height;
    rest.height -= height;
    taken
}

fn draw_lines(lines: &[Line<'static>], area: Rect, buffer: &mut Buffer) {
    for (line, row) in lines.iter().zip(area.rows()) {
        cut_end(line, row.width.into()).render(row, buffer);
    }
}
