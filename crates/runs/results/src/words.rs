//! Formats durations, counts, prices and results in the same way wherever a user reads them.

use tina_proto::v1;

use crate::{
    measure::{Measure, format_rewards},
    statistics::Estimate,
    unscored::is_unscored_eval,
};

/// Formats a duration as `1:05` or `2:01:05`.
pub fn clock(seconds: f64) -> String {
    let seconds = if seconds.is_finite() {
        seconds.round().max(0.0) as u64
    } else {
        0
    };
    let (hours, minutes, seconds) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    if hours > 0 {
        format!("{hours}:{minutes:02}:{seconds:02}")
    } else {
        format!("{minutes}:{seconds:02}")
    }
}

/// Formats a step count, such as `1 step` or `15 steps`.
pub fn steps(number: u64) -> String {
    count(number, "step")
}

/// Formats a count with its noun, such as `1 completion` or `8 completions`.
pub fn count(number: u64, what: &str) -> String {
    match number {
        1 => format!("1 {what}"),
        _ => format!("{number} {what}s"),
    }
}

/// Formats a price as `$0.0123` below a dollar, and as `$12.34` otherwise.
pub fn dollars(usd: f64) -> String {
    if usd < 1.0 {
        format!("${usd:.4}")
    } else {
        format!("${usd:.2}")
    }
}

/// Returns `separator` followed by the cost in dollars, or an empty string if no price is
/// configured.
pub fn cost(separator: &str, usd: f64) -> String {
    if usd > 0.0 {
        format!("{separator}{}", dollars(usd))
    } else {
        String::new()
    }
}

/// Formats a mean and its 95 % confidence interval, such as `0.451 (0.402 to 0.498)`.
pub fn number(mean: Estimate) -> String {
    // Equal values say nothing about their spread, so an interval without width would claim too much.
    if mean.low == mean.high {
        let [mean] = format_rewards([mean.mean]);
        return format!("{mean} (all equal)");
    }
    let [mean, low, high] = format_rewards([mean.mean, mean.low, mean.high]);
    format!("{mean} ({low} to {high})")
}

/// Escapes the control characters with which a user's or a model's text could command a terminal. Line
/// ends and tabs stay. The escapes are those of JSON, so JSON keeps its value.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let is_layout = matches!(character, '\n' | '\t') || text[at..].starts_with("\r\n");
        if character.is_control() && !is_layout {
            shown += &format!("\\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Formats an evaluation's result with its interval.
pub fn result(record: &v1::EvalRecord, measure: Measure) -> String {
    if is_unscored_eval(record) {
        "unscored".to_owned()
    } else if measure.is_graded() {
        number(measure.estimate(record))
    } else {
        percent(measure.estimate(record))
    }
}

/// Formats a proportion and its 95 % confidence interval, such as `29.0 % (21.0 to 38.6)`.
pub fn percent(share: Estimate) -> String {
    let [mean, low, high] = [share.mean, share.low, share.high].map(|share| 100.0 * share);
    format!("{mean:.1} % ({low:.1} to {high:.1})")
}

/// Formats rows as lines whose columns are aligned.
pub fn columns<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let mut widths = [0; N];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths);
        let line: String = cells
            .map(|(cell, width)| format!("{cell:width$}  "))
            .collect();
        line.trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_prices_read_well() {
        assert_eq!(clock(65.4), "1:05");
        assert_eq!(clock(7265.0), "2:01:05");
        assert_eq!(clock(f64::NAN), "0:00");
        assert_eq!(dollars(0.01234), "$0.0123");
        assert_eq!(cost(", ", 12.345), ", $12.35");
        assert_eq!(cost(", ", 0.0), "");
        assert_eq!(count(1, "completion"), "1 completion");
    }
}
