//! Removes the keys, sections and list items whose value is `{ unset = true }`.
//!
//! This happens after all files, the stored config and the overrides are merged, so that neither a
//! base config nor the parent of a fork fills them in again.

use tina_config_schema::{
    ConfigReader,
    tree::{Node, Tree},
};

use crate::SECTIONS;

/// `path` has the keys that lead to `node`, without list indices. A misspelled key stays, so that it
/// is reported like any other.
pub(crate) fn remove_unset(node: &mut Node, path: &[&str], reader: &ConfigReader) {
    match &mut node.tree {
        Tree::Table(entries) => {
            entries.retain(|entry| !is_unset(&entry.node) || is_unknown(path, &entry.key, reader));
            for entry in entries {
                remove_unset(&mut entry.node, &[path, &[&entry.key]].concat(), reader);
            }
        }
        Tree::Array(items) => {
            items.retain(|item| !is_unset(item));
            for item in items {
                remove_unset(item, path, reader);
            }
        }
        _ => {}
    }
}

fn is_unset(node: &Node) -> bool {
    matches!(node.tree, Tree::Unset)
}

fn is_unknown(path: &[&str], key: &str, reader: &ConfigReader) -> bool {
    match path {
        [] => !SECTIONS.contains(&key),
        [section] => !reader.is_known_key(section, key),
        // Deeper tables, such as `data.chat_template_kwargs`, may have any keys.
        _ => false,
    }
}
