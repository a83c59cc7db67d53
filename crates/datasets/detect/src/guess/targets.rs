//! Scores the columns of a dataset, and groups of them, as the target for a given input.

use tina_data::looks::MAX_LABELS;

use super::{
    languages::language,
    profile::{Column, ValueType},
};
use crate::instruction::are_questions;

/// Columns that are alike are one target, unless another column's name says that it is.
const GROUP_SCORE: f64 = 3.8;
/// The weight from which a name clearly is that of a target.
pub(crate) const CLEAR_NAME: f64 = 2.0;
/// The mean number of words from which texts are prose, rather than titles or phrases.
const PROSE_WORDS: f64 = 8.0;
/// The most annotators whose votes a column is taken to count.
const MAX_VOTES: f64 = 5.0;

/// A possible target.
pub(crate) struct Candidate<'a> {
    pub(crate) columns: Vec<&'a Column>,
    pub(crate) score: f64,
}

/// Returns the possible targets for an input, the best one first.
pub(crate) fn candidates<'a>(input: &Column, columns: &'a [Column]) -> Vec<Candidate<'a>> {
    // A target that contains its own input would only teach the model to copy.
    let others: Vec<&Column> = columns
        .iter()
        .filter(|column| !column.overlaps(input))
        .collect();
    let single = |column: &&'a Column| {
        let score = value_score(column, input, columns)?
            + name_score(column, input, columns)
            + relation_score(column, input, columns)
            + place_score(column, input, columns);
        let columns = vec![*column];
        (score > 0.0).then_some(Candidate { columns, score })
    };
    let mut all: Vec<Candidate<'a>> = others.iter().filter_map(single).collect();
    let mut plain = others;
    plain.retain(|column| column.enclosing_list().is_none());
    let record = record_fields(&plain, input);
    plain.retain(|column| !column.name.is_metadata());
    let groups = [flags(&plain), aspects(&plain), record];
    all.extend(groups.into_iter().flatten().map(|columns| Candidate {
        columns,
        score: GROUP_SCORE,
    }));
    all.sort_by(|a, b| b.score.total_cmp(&a.score));
    all
}

/// Scores a column by its values. Returns `None` if it can't be a target.
fn value_score(column: &Column, input: &Column, columns: &[Column]) -> Option<f64> {
    let asks = || are_questions(input.values.iter().map(String::as_str));
    let is_named = column.name.target_weight() >= CLEAR_NAME;
    let is_in_list =
        column.enclosing_list().is_some() && column.enclosing_list() != input.enclosing_list();
    let score = match column.value_type {
        // The parts of a structure are learned with it, unless they are texts to write.
        _ if is_in_list && !is_new_prose(column, input) => return None,
        ValueType::Tags if column.has_as_many_words_as(input) => 7.0,
        ValueType::Tags => 4.0,
        ValueType::Structure if holds_prose(column, input, columns) => 0.0,
        ValueType::Structure if column.path.contains('.') => 2.0,
        ValueType::Structure => 3.0,
        ValueType::Flag if column.values.len() == 1 => 0.1,
        ValueType::Flag | ValueType::Label if !is_named && column.is_nearly_constant() => 0.5,
        ValueType::Flag | ValueType::Scale => 2.0,
        ValueType::Label if column.values.len() <= MAX_LABELS => 2.0,
        ValueType::Label => 1.7,
        ValueType::Text => 1.5,
        ValueType::Amount | ValueType::Phrase | ValueType::Date | ValueType::Id
            if column.is_extract_of(input) =>
        {
            1.8
        }
        ValueType::Amount | ValueType::Phrase if asks() || is_named => 1.5,
        ValueType::Amount | ValueType::Phrase => 0.5,
        ValueType::Constant | ValueType::Date => 0.1,
        ValueType::Id if is_named => 0.5,
        ValueType::Id => return None,
    };
    let missing = 1.0 - column.filled;
    // Only entities and labels are commonly missing from most rows.
    if is_named && matches!(column.value_type, ValueType::Structure | ValueType::Label) {
        return Some(score - 0.5 * missing);
    }
    (missing <= 0.5).then_some(score - 2.0 * missing)
}

/// Whether a column has sentences that aren't taken from the input.
fn is_new_prose(column: &Column, input: &Column) -> bool {
    column.value_type == ValueType::Text
        && column.has_sentences()
        && (input.value_type == ValueType::Structure || !column.shares_words_with(input))
}

/// Whether a structure only wraps texts, as a list of references or of retrieved passages does.
fn holds_prose(structure: &Column, input: &Column, columns: &[Column]) -> bool {
    let mut fields = columns.iter().filter(|column| column.is_within(structure));
    structure.has_dialogues
        || fields.any(|field| field.enclosing_list().is_some() && is_new_prose(field, input))
}

/// Whether a column looks like the reply to the input, although its name is unknown. Two texts that
/// are labelled together are usually named as a pair, or as inputs.
fn is_unnamed_reply(column: &Column, input: &Column) -> bool {
    let name = &column.name;
    column.value_type == ValueType::Text
        && column.words > PROSE_WORDS
        && !column.overlaps(input)
        && name.input_weight() <= 1.5
        && !(name.is_pair_with(&input.name) || name.is_metadata() || name.is_explanation())
        && !name.has("title subject headline")
        && !column.shares_words_with(input)
}

/// Whether one of two columns looks like the reply to the other.
fn is_exchange(column: &Column, input: &Column) -> bool {
    let may_be_reversed = column.value_type == ValueType::Text
        && column.place < input.place
        && input.name.input_weight() == 0.0;
    is_unnamed_reply(column, input) || may_be_reversed && is_unnamed_reply(input, column)
}

fn name_score(column: &Column, input: &Column, columns: &[Column]) -> f64 {
    let name = &column.name;
    let is_text = matches!(column.value_type, ValueType::Text | ValueType::Phrase);
    if name.is_metadata() || name.is("source") && !is_text {
        return -4.0;
    }
    let mut score = name.target_weight();
    // Beside an opinion or a reply, `target` says whom or what the row is about.
    if is_subject(column)
        && columns
            .iter()
            .any(|other| is_opinion(other) || is_exchange(other, input))
    {
        score = 0.0;
    }
    // A survey names all its columns alike, as in `Q1` and `Q2`, whatever they hold.
    if is_text || !name.is_pair_with(&input.name) {
        score -= 0.4 * name.input_weight();
    }
    if name.is_numbered && !name.is_generated() {
        score -= 0.3;
    }
    if name.has("id") || is_text && name.is_explanation() {
        score -= 1.0;
    }
    score
}

/// Scores how well a text goes with the input.
fn relation_score(column: &Column, input: &Column, columns: &[Column]) -> f64 {
    if !matches!(column.value_type, ValueType::Text | ValueType::Phrase) {
        return 0.0;
    }
    let (name, mut score) = (&column.name, 0.0);
    if language(&input.path)
        .zip(language(&column.path))
        .is_some_and(|(from, to)| from != to)
        && !columns.iter().any(is_opinion)
    {
        score += 3.0;
    }
    if name.has("query") && input.name.input_weight() > 0.0 {
        score += 4.0;
    }
    if input.name.has("question q prompt instruction") && name.has("answer a response reply") {
        score += 1.5;
    }
    if name.ends_like(&input.name) {
        score += 2.0;
    } else if is_unnamed_reply(column, input) || input.name.has("src source") {
        score += 1.1;
    }
    if column.mostly_with(input, |whole, part| {
        whole.len() > part.len() + 5 && whole.contains(part)
    }) {
        score -= 3.0;
    }
    score
}

/// Whether the column's name and values suit what a stance or a sentiment is about.
pub(crate) fn is_subject(column: &Column) -> bool {
    column.name.has("target aspect topic entity term")
        && matches!(
            column.value_type,
            ValueType::Label | ValueType::Phrase | ValueType::Constant
        )
        && !column.has_numbers()
        && !is_opinion(column)
}

fn is_opinion(column: &Column) -> bool {
    column.name.has("stance polarity sentiment label")
        && matches!(column.value_type, ValueType::Label | ValueType::Flag)
}

/// Breaks ties. A target is usually the last column, but of several that are named as targets, the
/// one next to the input is the main one.
fn place_score(column: &Column, input: &Column, columns: &[Column]) -> f64 {
    let is_usable = |other: &&Column| {
        other.value_type != ValueType::Id
            && other.filled >= 0.9
            && !other.name.is_metadata()
            && !other.path.contains(".*")
    };
    let usable: Vec<&str> = columns
        .iter()
        .filter(is_usable)
        .map(|other| &*other.path)
        .collect();
    let place = |column: &Column| usable.iter().position(|path| *path == column.path);
    let is_named = column.name.target_weight() >= CLEAR_NAME;
    let is_next = place(column)
        .zip(place(input))
        .is_some_and(|(own, other)| own.abs_diff(other) == 1);
    let nearness = match column.value_type {
        // A reply follows all the texts that it replies to.
        ValueType::Text if !is_named => {
            0.2 * place(column).unwrap_or(0) as f64 / usable.len().max(1) as f64
        }
        // Of several columns of tags, the first is the main one.
        ValueType::Tags if is_next => 0.4,
        _ if !is_next => 0.0,
        _ if is_named => 0.4,
        _ => 0.2,
    };
    nearness + 0.3 * f64::from(usable.last() == Some(&&*column.path))
}

fn select<'a>(columns: &[&'a Column], test: impl Fn(&Column) -> bool) -> Vec<&'a Column> {
    columns
        .iter()
        .copied()
        .filter(|column| test(column))
        .collect()
}

/// Finds a column for each label, which holds a flag, or the share or number of annotators' votes.
fn flags<'a>(columns: &[&'a Column]) -> Option<Vec<&'a Column>> {
    let is_at_most = |column: &Column, most: f64| {
        let is_small = |value: &String| {
            value
                .parse()
                .is_ok_and(|value: f64| (0.0..=most).contains(&value))
        };
        column.value_type == ValueType::Flag || column.values.iter().all(is_small)
    };
    let is_mostly_zero = |column: &Column| {
        let zeros = column.cells.iter().filter(|cell| cell.parse() == Ok(0.0));
        2 * zeros.count() > column.cells.len()
    };
    let shares = select(columns, |column| is_at_most(column, 1.0));
    let votes = select(columns, |column| {
        is_at_most(column, MAX_VOTES) && is_mostly_zero(column)
    });
    let group = if votes.len() > shares.len() {
        votes
    } else {
        shares
    };
    // Two flags beside other columns are more likely to describe the row than to label it.
    let fewest = if columns.len() == 2 { 2 } else { 3 };
    (group.len() >= fewest && !group[0].name.is_generated()).then_some(group)
}

/// Finds columns that have the same labels for different aspects, or that are named as parts of one
/// target, as `subtask_a` and `subtask_b` are. Numbered columns, in contrast, are annotators.
fn aspects<'a>(columns: &[&'a Column]) -> Option<Vec<&'a Column>> {
    let labels = select(columns, |column| {
        column.value_type == ValueType::Label && !column.name.is_numbered
    });
    labels.iter().find_map(|first| {
        let same = select(&labels, |other| other.values == first.values);
        if same.len() > 2 && !first.has_numbers() {
            return Some(same);
        }
        let parts = select(&labels, |other| other.name.is_pair_with(&first.name));
        (parts.len() > 1).then_some(parts)
    })
}

/// Finds the fields of a record, whose values are parts of the input. Some may be named like
/// metadata, as `count` or `order_id` are.
fn record_fields<'a>(columns: &[&'a Column], input: &Column) -> Option<Vec<&'a Column>> {
    let fields = select(columns, |column| column.is_extract_of(input));
    let has_content = fields.iter().any(|field| !field.name.is_metadata());
    (fields.len() > 1 && has_content).then_some(fields)
}
