//! The live view's newest completions.

use ratatui_core::text::Line;
use tina_proto::v1::{RunStatus, StatusCompletion};
use tina_results::{measure::format_rewards, words};

use super::style::{FAINT, NOTICE, PLAIN, STRONG, cut_end, cut_start, span};

pub(super) fn title() -> Line<'static> {
    let legend = span(" reward, prompt → end of the completion", FAINT);
    Line::from(vec![span("completions", STRONG), legend])
}

/// Returns a line for each of the newest `height` completions, the newest first.
pub(super) fn newest(status: &RunStatus, width: usize, height: usize) -> Vec<Line<'static>> {
    if status.completions.is_empty() {
        return vec![span("none has been reported", FAINT).into()];
    }
    let newest = Vec::from_iter(status.completions.iter().rev().take(height));
    let labels = Vec::from_iter(newest.iter().map(|one| [round(one), reward(one)]));

    let mut lines = Vec::new();
    for (completion, label) in newest.into_iter().zip(words::columns(&labels)) {
        let mut line = Line::from(span(&format!("{label}  "), FAINT));
        let room = width.saturating_sub(line.width());
        let text = one_line(&completion.text);
        let for_prompt = room.saturating_sub(text.width() + 3).max(room / 3);

        line.extend(cut_end(&one_line(&completion.prompt), for_prompt));
        line.push_span(span(" → ", NOTICE));
        line.extend(cut_start(&text, width.saturating_sub(line.width())));
        lines.push(line);
    }
    lines
}

/// Returns all that the status has of each completion, with its line breaks.
pub(super) fn details(status: &RunStatus) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for completion in status.completions.iter().rev() {
        let mut heading = format!(
            "{}  reward {}  {}",
            round(completion),
            reward(completion),
            words::count(completion.tokens.into(), "token")
        );
        if completion.is_truncated {
            heading += ", truncated";
        }
        lines.push(span(&heading, STRONG).into());

        lines.push(span(&format!("prompt: {}", completion.prompt), FAINT).into());
        if !completion.reference_answer.is_empty() {
            let reference = format!("reference answer: {}", completion.reference_answer);
            lines.push(span(&reference, FAINT).into());
        }
        lines.extend(completion.text.lines().map(|text| span(text, PLAIN).into()));
        lines.push(Line::default());
    }
    lines
}

fn one_line(text: &str) -> Line<'static> {
    if text.trim().is_empty() {
        return span("(no text)", FAINT).into();
    }
    span(&Vec::from_iter(text.split_whitespace()).join(" "), PLAIN).into()
}

fn round(completion: &StatusCompletion) -> String {
    let kind = if completion.is_evaluation {
        "eval"
    } else {
        "step"
    };
    format!("{kind} {}", completion.step)
}

fn reward(completion: &StatusCompletion) -> String {
    match completion.reward {
        Some(reward) => format_rewards([reward]).concat(),
        None => "unscored".to_owned(),
    }
}
