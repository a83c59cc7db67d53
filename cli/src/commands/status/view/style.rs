//! The look that the parts of the live view share.

use ratatui_core::{
    buffer::Buffer,
    layout::Rect,
    style::{Color, Modifier, Style},
    text::{Line, Span},
    widgets::Widget as _,
};

pub(super) const PLAIN: Style = Style::new();
pub(super) const STRONG: Style = Style::new().add_modifier(Modifier::BOLD);
pub(super) const FAINT: Style = Style::new().add_modifier(Modifier::DIM);
pub(super) const GOOD: Style = Style::new().fg(Color::Green);
pub(super) const NOTICE: Style = Style::new().fg(Color::Yellow);
pub(super) const TROUBLE: Style = Style::new().fg(Color::Red).add_modifier(Modifier::BOLD);

/// Makes a part of one line from any text. An escape character is shown, because a model that
/// writes one is worth noticing.
pub(super) fn span(text: &str, style: Style) -> Span<'static> {
    let visible = text.replace('\x1b', "␛").replace(char::is_control, " ");
    Span::styled(visible, style)
}

/// Draws a bar such as `██░░`, filled to a fraction between 0 and 1.
pub(super) fn bar(fraction: f64, width: usize) -> String {
    let filled = ((fraction * width as f64).round() as usize).min(width);
    "█".repeat(filled) + &"░".repeat(width - filled)
}

/// Draws a title with a rule in the first row of `area`, and returns the rows below it.
pub(super) fn draw_title(mut title: Line<'static>, area: Rect, buffer: &mut Buffer) -> Rect {
    let rest = usize::from(area.width).saturating_sub(title.width() + 1);
    title.push_span(span(&format!(" {}", "─".repeat(rest)), FAINT));
    title.render(area, buffer);

    let height = area.height.min(1);
    Rect {
        y: area.y + height,
        height: area.height - height,
        ..area
    }
}

/// Cuts a line to `width` columns, and marks the cut.
pub(super) fn cut_end(line: &Line<'_>, width: usize) -> Line<'static> {
    let mut parts = graphemes(line);
    if line.width() > width {
        parts.truncate(count_within(parts.iter(), width.saturating_sub(1)));
        parts.push(span("…", FAINT));
    }
    Line::from(parts)
}

/// Like [`cut_end`], but keeps the end of the line.
pub(super) fn cut_start(line: &Line<'_>, width: usize) -> Line<'static> {
    let mut parts = graphemes(line);
    if line.width() > width {
        let kept = count_within(parts.iter().rev(), width.saturating_sub(1));
        parts.splice(..parts.len() - kept, [span("…", FAINT)]);
    }
    Line::from(parts)
}

fn graphemes(line: &Line<'_>) -> Vec<Span<'static>> {
    let graphemes = line.styled_graphemes(PLAIN);
    graphemes
        .map(|grapheme| Span::styled(grapheme.symbol.to_owned(), grapheme.style))
        .collect()
}

fn count_within<'a>(parts: impl Iterator<Item = &'a Span<'a>>, width: usize) -> usize {
    let mut used = 0;
    let fitting = parts.take_while(|part| {
        used += part.width();
        used <= width
    });
    fitting.count()
}
