//! The type of a config key whose value is a TOML table with arbitrary contents.

use serde_json::Value;

use crate::{
    ConfigReader, FromNode, mistyped,
    tree::{Node, Tree},
};

/// A table with arbitrary keys and values, which is passed on unchecked, for example to a chat
/// template.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Arguments(pub serde_json::Map<String, Value>);

impl FromNode for Arguments {
    fn kind() -> String {
        "a table".to_owned()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        match json(&node.tree) {
            Some(Value::Object(table)) => Some(Self(table)),
            _ => mistyped(node, path, reader),
        }
    }
    fn to_toml(&self) -> Option<toml::Value> {
        toml::Value::try_from(&self.0).ok()
    }
}

fn json(tree: &Tree) -> Option<Value> {
    Some(match tree {
        Tree::Text(text) => text.as_str().into(),
        Tree::Integer(number) => (*number).into(),
        Tree::Float(number) => (*number).into(),
        Tree::Bool(value) => (*value).into(),
        Tree::Other(_) | Tree::Unset => return None,
        Tree::Array(items) => items
            .iter()
            .map(|item| json(&item.tree))
            .collect::<Option<_>>()?,
        Tree::Table(entries) => {
            let entries = entries.iter();
            let read = entries.map(|entry| Some((entry.key.clone(), json(&entry.node.tree)?)));
            Value::Object(read.collect::<Option<_>>()?)
        }
    })
}
