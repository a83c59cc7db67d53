//! Handles exports of annotation tools such as Prodigy, which record whether the annotator accepted
//! each label.

use crate::{Filter, RowFormat, rows::Row};

/// The name of the field in which Prodigy stores the annotator's decision, such as `accept` or
/// `reject`.
pub(crate) const DECISION: &str = "answer";
const DECISIONS: [&str; 3] = ["accept", "reject", "ignore"];

/// Returns whether the `answer` field of these rows holds annotator decisions.
pub(crate) fn are_in(rows: &[Row]) -> bool {
    let mut decisions = rows.iter().filter_map(|row| row.get(DECISION)).peekable();
    decisions.peek().is_some()
        && decisions.all(|decision| {
            decision
                .as_str()
                .is_some_and(|decision| DECISIONS.contains(&decision))
        })
}

/// Returns whether the field `label` varies between the rows of an annotation export. If all rows
/// have the same label, the annotator's accept/reject decisions serve as the reference answers
/// instead.
pub(crate) fn has_labels(rows: &[Row], label: &str) -> bool {
    let mut labels = rows.iter().filter_map(|row| row.get(label));
    labels
        .next()
        .is_some_and(|first| labels.any(|other| other != first))
}

/// Returns a filter that keeps only the rows that the annotator accepted. Returns `None` unless the
/// rows are an annotation export whose labels serve as the reference answers.
pub(crate) fn filter(rows: &[Row], format: &RowFormat) -> Option<Filter> {
    let are_labels = format.answer_field != DECISION && are_in(rows);
    are_labels.then(|| Filter::parse(&format!("{DECISION} == {:?}", DECISIONS[0])).ok())?
}
