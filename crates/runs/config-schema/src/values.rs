//! The types that a key can have: how each is read, described, and written back as TOML.

use crate::{
    ConfigReader, Section, Visibility,
    tree::{Location, Node, Tree},
};

/// A Rust type that can be read from the value of a config key.
pub trait FromNode: Sized {
    /// Describes the type for the documentation of config keys.
    fn kind() -> String;

    /// Shows the beginning of an inline table, if the value is a table.
    fn example_table() -> Option<String> {
        None
    }
    /// Describes the type for error messages.
    fn expected() -> String {
        Self::kind()
    }
    /// Applies to the keys of this type that declare no visibility.
    fn visibility() -> Visibility {
        Visibility::Private
    }
    /// Reads the value. Returns `None`, after reporting an error, if it has the wrong type.
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self>;
    /// Returns the value as TOML, or `None` if it is unset.
    fn to_toml(&self) -> Option<toml::Value>;
}

/// Reports that a value has the wrong type for its key.
pub fn mistyped<T: FromNode>(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<T> {
    let message = format!("expected {}, found {}", T::expected(), describe(node));
    reader.report_error(path, Some(node.place), message);
    None
}

/// TOML's syntax for a list of tables is hard to guess, so the error shows it.
fn not_a_list<T: FromNode>(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Vec<T>> {
    let Some(example) = T::example_table() else {
        return mistyped(node, path, reader);
    };
    let message = format!(
        "expected a list of tables, found {}. Write [[{path}]] above each one, or {path} = [{example}, ...]",
        describe(node)
    );
    reader.report_error(path, Some(node.place), message);
    None
}

fn describe(node: &Node) -> String {
    match &node.tree {
        Tree::Text(text) if text.chars().count() <= 60 => format!("text ({text:?})"),
        Tree::Integer(number) => number.to_string(),
        Tree::Float(number) => number.to_string(),
        other => other.kind().to_owned(),
    }
}

impl FromNode for String {
    fn kind() -> String {
        "text".to_owned()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        match (&node.tree, &node.unquoted) {
            (Tree::Text(text), _) | (_, Some(text)) => Some(text.clone()),
            (Tree::Integer(number), _) if matches!(node.place, Location::Set(_)) => {
                Some(number.to_string())
            }
            _ => mistyped(node, path, reader),
        }
    }
    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.clone()))
    }
}

impl FromNode for bool {
    fn kind() -> String {
        "true or false".to_owned()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        match node.tree {
            Tree::Bool(value) => Some(value),
            _ => mistyped(node, path, reader),
        }
    }
    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::Boolean(*self))
    }
}

impl FromNode for f64 {
    fn kind() -> String {
        "a number".to_owned()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        match node.tree {
            Tree::Float(number) if number.is_finite() => Some(number),
            Tree::Integer(number) => Some(number as f64),
            _ => mistyped(node, path, reader),
        }
    }
    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::Float(*self))
    }
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl FromNode for $type {
            fn kind() -> String {
                "an integer, 0 or more".to_owned()
            }
            fn expected() -> String {
                "a non-negative integer".to_owned()
            }
            fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
                match node.tree {
                    Tree::Integer(number) if <$type>::try_from(number).is_ok() => {
                        <$type>::try_from(number).ok()
                    }
                    _ => mistyped(node, path, reader),
                }
            }
            fn to_toml(&self) -> Option<toml::Value> {
                i64::try_from(*self).ok().map(toml::Value::Integer)
            }
        }
    )*};
}
integers!(u32, u64, usize);

impl<T: FromNode> FromNode for Option<T> {
    fn kind() -> String {
        T::kind()
    }
    fn expected() -> String {
        T::expected()
    }
    fn visibility() -> Visibility {
        T::visibility()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        T::read(node, path, reader).map(Some)
    }
    fn to_toml(&self) -> Option<toml::Value> {
        self.as_ref().and_then(FromNode::to_toml)
    }
}

impl<T: FromNode> FromNode for Vec<T> {
    fn kind() -> String {
        let kind = T::kind();
        let articles = ["a ", "an ", "one of "];
        let items = articles
            .iter()
            .find_map(|article| kind.strip_prefix(article));
        let items = items.unwrap_or(&kind);
        format!("a list of {items}")
    }
    fn visibility() -> Visibility {
        T::visibility()
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        let Tree::Array(items) = &node.tree else {
            return not_a_list::<T>(node, path, reader);
        };
        // Continue after an invalid list item, so that all invalid items are reported together.
        let read: Vec<Option<T>> = items
            .iter()
            .enumerate()
            .map(|(at, item)| T::read(item, &format!("{path}.{at}"), reader))
            .collect();
        read.into_iter().collect()
    }
    fn to_toml(&self) -> Option<toml::Value> {
        let items = self.iter().filter_map(FromNode::to_toml);
        Some(toml::Value::Array(items.collect()))
    }
}

impl<T: Section> FromNode for T {
    fn kind() -> String {
        format!("a table of {}", T::KEYS.join(", "))
    }
    fn example_table() -> Option<String> {
        Some(format!("{{ {} = ... }}", T::KEYS.first()?))
    }
    fn visibility() -> Visibility {
        Visibility::Table(T::section_info().keys)
    }
    fn read(node: &Node, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        T::from_node(Some(node), path, reader)
    }
    fn to_toml(&self) -> Option<toml::Value> {
        let owned = |(key, value): (&str, _)| (key.to_owned(), value);
        let table = self.entries().into_iter().map(owned).collect();
        Some(toml::Value::Table(table))
    }
}
