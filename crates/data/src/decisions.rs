//! Handles exports of annotation tools such as Prodigy, which record whether the annotator accepted
//! each label.

use super::{Filter, RowFormat, rows::Row};

/// The field with the annotator's decision.
pub(super) const DECISION: &str = "answer";
const DECISIONS: [&str; 3] = ["accept", "reject", "ignore"];

/// Returns whether the `answer` field of these rows holds annotator decisions.
pub(super) fn are_in(rows: &[Row]) -> bool {
    let mut decisions = rows.iter().filter_map(|row| row.get(DECISION)).peekable();
    decisions.peek().is_some()
        && decisions.all(|one| one.as_str().is_some_and(|one| DECISIONS.contains(&one)))
}

/// Returns whether the label varies between rows. If it is constant, the decisions themselves are
/// the reference answers.
pub(super) fn has_labels(rows: &[Row], label: &str) -> bool {
    let mut labels = rows.iter().filter_map(|row| row.get(label));
    labels
        .next()
        .is_some_and(|first| labels.any(|other| other != first))
}

/// Returns a filter that keeps only accepted rows, if the labels are the reference answers.
pub(super) fn filter(rows: &[Row], format: &RowFormat) -> Option<Filter> {
    let are_labels = format.answer_field != DECISION && are_in(rows);
    are_labels.then(|| Filter::parse(&format!("{DECISION} == {:?}", DECISIONS[0])).ok())?
}
