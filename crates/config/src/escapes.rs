//! Texts that have lost a backslash: in double quotes TOML reads `\b` as a backspace and `\f` as a form feed. No prompt and
//! no pattern needs either.

use tina_config_schema::{
    Reader,
    tree::{Node, Tree},
};

/// Complains of each such text below `path`.
pub(super) fn report_error(node: &Node, path: &str, reader: &mut Reader) {
    let mut within = |key: &str, node: &Node| {
        let path = format!("{path}.{key}");
        report_error(node, path.trim_start_matches('.'), reader);
    };
    match &node.tree {
        Tree::Text(text) if text.contains(['\u{8}', '\u{c}']) => {
            reader.report_error(path, Some(node.place), message(text));
        }
        Tree::Array(items) => {
            let items = items.iter().enumerate();
            items.for_each(|(at, item)| within(&at.to_string(), item));
        }
        Tree::Table(entries) => {
            let entries = entries.iter();
            entries.for_each(|entry| within(&entry.key, &entry.node));
        }
        _ => {}
    }
}

fn message(text: &str) -> String {
    let (letter, name) = match text.contains('\u{8}') {
        true => ('b', "a backspace"),
        false => ('f', "a form feed"),
    };
    let meant = text.replace('\u{8}', "\\b").replace('\u{c}', "\\f");
    // Single quotes hold a text as it stands, but neither the end of a line nor themselves.
    let whole = match meant.contains(['\n', '\'']) {
        true => String::new(),
        false => format!(", or in single quotes '{meant}'"),
    };
    format!("\"\\{letter}\" is {name} in TOML; write \"\\\\{letter}\"{whole}")
}
