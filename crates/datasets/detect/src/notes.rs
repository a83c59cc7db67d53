//! Says which parts of the data look like targets or inputs, but aren't trained on.

use tina_data::looks::mostly;

use crate::{
    Request, TargetKind,
    columns::Columns,
    guess::profile::{Column, ValueType},
    table::Table,
};

pub(crate) fn on_unused_data(request: &Request, table: &Table, columns: &Columns) -> Vec<String> {
    let answer = &columns.answer;
    let target = table.column(answer);
    let mut notes = Vec::new();
    notes.extend(on_rejected_replies(table, answer));
    notes.extend(on_other_tags(table, answer));

    let mut targets = columns
        .answer_fields
        .iter()
        .filter_map(|path| table.column(path));
    if targets.any(|column| column.value_type == ValueType::Scale) {
        notes.push("with task labels, a share of votes counts as the label from 0.5 on; --task record keeps the numbers".to_owned());
    }

    if columns.has_kind(&TargetKind::Document)
        && request.task.is_none()
        && target.is_some_and(has_markup)
    {
        notes.push(
            "warning: the texts look like prompts with replies, but in no known format, so they are trained on \
             whole; to train on the replies alone, put them in a column of their own".to_owned(),
        );
    }
    let may_use_steps =
        request.task.is_none() && request.reward.is_none() && !request.asks_for_sft();
    if may_use_steps && has_marked_results(table, columns) {
        notes.push(
            "only the result after #### is used; to train on the steps before it: --task reasoning"
                .to_owned(),
        );
    }

    for tools in ["responses_create_params.tools", "extra_info.tools_kwargs"] {
        if table.column(tools).is_some() {
            notes.push(format!(
                "warning: the rows have tools ({tools}), but this config gives the model one turn without them; \
                 tools need an [environment] (docs/environments.md)"
            ));
        }
    }
    notes
}

fn on_rejected_replies(table: &Table, answer: &str) -> Option<String> {
    let names = &table.fields.names;
    if !names.iter().any(|name| name.contains("rejected")) {
        return None;
    }

    if let Some(target) = table.column(answer)
        && target.name.has("chosen selected preferred")
    {
        return Some(format!(
            "the replies in \"rejected\" are left out: SFT trains only on those in {answer:?}"
        ));
    }
    if table.column("chosen").is_some() {
        return Some("to train on the preferred replies instead: --answer chosen".to_owned());
    }
    None
}

fn on_other_tags(table: &Table, answer: &str) -> Option<String> {
    let mut layers = Vec::new();
    for column in &table.columns {
        if column.value_type == ValueType::Tags {
            layers.push(column.path.as_str());
        }
    }
    if layers.len() < 2 || !layers.contains(&answer) {
        return None;
    }

    let names = layers.join(", ");
    Some(format!(
        "of the columns with tags ({names}), only {answer:?} is trained on"
    ))
}

fn has_markup(column: &Column) -> bool {
    mostly(&column.cells, |text| {
        text.contains("<|") || text.contains("### ")
    })
}

/// Whether the references are worked answers that end with `#### RESULT`, as in GSM8K.
pub(crate) fn has_marked_results(table: &Table, columns: &Columns) -> bool {
    let is_marked = |text: &String| {
        text.rsplit_once('\n')
            .is_some_and(|(_, last)| last.starts_with("####"))
    };
    let is_passed_whole =
        columns.answer.starts_with("reward_model.") && columns.has_kind(&TargetKind::CheckerData);
    let target = table.column(&columns.answer);
    !is_passed_whole && target.is_some_and(|column| mostly(&column.cells, is_marked))
}
