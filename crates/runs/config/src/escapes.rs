//! Detects unintended TOML escapes. In double quotes, `\b` is a backspace and `\f` a form feed, so
//! `"\boxed"` loses its backslash. No prompt or pattern needs either character.

use tina_config_schema::{
    ConfigReader,
    tree::{Node, Tree},
};

/// Reports an error for every string in `node` that contains a backspace or a form feed. `path` is
/// the node's dotted key.
pub(super) fn report_error(node: &Node, path: &str, reader: &mut ConfigReader) {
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
    let (letter, name) = if text.contains('\u{8}') {
        ('b', "a backspace")
    } else {
        ('f', "a form feed")
    };
    let meant = text.replace('\u{8}', "\\b").replace('\u{c}', "\\f");
    // A single-quoted TOML string needs no escapes, but can't contain a newline or a single quote.
    let whole = if meant.contains(['\n', '\'']) {
        String::new()
    } else {
        format!(", or in single quotes '{meant}'")
    };
    format!("\"\\{letter}\" is {name} in TOML; write \"\\\\{letter}\"{whole}")
}
