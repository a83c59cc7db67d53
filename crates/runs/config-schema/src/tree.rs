//! The parsed TOML tree of a config, with `--set` overrides applied. The tree records the source
//! location of every key and value, for error messages.

use std::{collections::BTreeMap, ops::Range};

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

/// Where a key or a value was written.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Location {
    File {
        /// The file's index: 0 is the config on the command line, 1 the file that it extends, and
        /// so on.
        file: usize,
        /// The offset into the file, in bytes.
        offset: usize,
    },
    /// The key or value comes from a `--set` override. The number is the override's index on the
    /// command line.
    Set(usize),
}

/// A value and where it was written.
#[derive(Clone, Debug)]
pub struct Node {
    pub tree: Tree,
    pub place: Location,
    /// The characters of a `--set` value without quotes, which may be meant as text even if they
    /// parse as a number or a date.
    pub unquoted: Option<String>,
}

impl Node {
    fn empty_table(place: Location) -> Self {
        let tree = Tree::Table(Vec::new());
        Self {
            tree,
            place,
            unquoted: None,
        }
    }
}

#[derive(Clone, Debug)]
pub enum Tree {
    Text(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    /// A TOML value that is invalid for every config key, such as a date or an out-of-range number.
    /// The string describes the value for error messages.
    Other(&'static str),
    Array(Vec<Node>),
    /// A TOML table. Its entries are in no particular order.
    Table(Vec<Entry>),
    /// `{ unset = true }`, which stands for the null that TOML lacks. It replaces an inherited value.
    Unset,
}

/// One `key = value` of a table.
#[derive(Clone, Debug)]
pub struct Entry {
    pub key: String,
    /// Where the key was written.
    pub place: Location,
    pub node: Node,
}

impl Tree {
    /// Names the value's type for error messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Tree::Text(_) => "text",
            Tree::Integer(_) => "an integer",
            Tree::Float(_) => "a number",
            Tree::Bool(_) => "true or false",
            Tree::Other(kind) => kind,
            Tree::Array(_) => "a list",
            Tree::Table(_) => "a table",
            Tree::Unset => "{ unset = true }",
        }
    }
}

/// Parses the text of the file with index `file`.
///
/// # Errors
/// Returns the byte range and the message of a TOML syntax error.
pub fn parse(text: &str, file: usize) -> Result<Node, (Option<Range<usize>>, String)> {
    let table = DeTable::parse(text).map_err(|e| (e.span(), e.message().to_owned()))?;
    let place = |offset| Location::File { file, offset };
    Ok(Node {
        tree: from_table(table.get_ref(), &place),
        place: place(table.span().start),
        unquoted: None,
    })
}

/// Merges `over` into `base`. Tables are merged key by key; all other values, including lists, are
/// replaced.
pub fn merge(base: Node, over: Node) -> Node {
    let (mut merged, entries) = match (base.tree, over.tree) {
        (Tree::Table(base), Tree::Table(over)) => (base, over),
        (_, tree) => return Node { tree, ..over },
    };
    for entry in entries {
        let below = merged.iter().position(|below| below.key == entry.key);
        let node = match below.map(|at| merged.swap_remove(at).node) {
            Some(below) => merge(below, entry.node),
            None => entry.node,
        };
        merged.push(Entry { node, ..entry });
    }
    Node {
        tree: Tree::Table(merged),
        ..over
    }
}

/// Completes the user's config (`written`) by copying missing keys from a resumed run's saved
/// config (`stored`). Lists of tables are completed item by item if both lists have the same
/// length. Tables with different `kind` values are not merged, because their keys differ.
pub fn fill(written: Node, stored: Node) -> Node {
    let tree = match (written.tree, stored.tree) {
        (Tree::Table(mut entries), Tree::Table(stored)) if same_kind(&entries, &stored) => {
            for entry in stored {
                match entries.iter().position(|own| own.key == entry.key) {
                    Some(at) => {
                        let own = entries.swap_remove(at);
                        let node = fill(own.node, entry.node);
                        entries.push(Entry { node, ..own });
                    }
                    None => entries.push(entry),
                }
            }
            Tree::Table(entries)
        }
        (Tree::Array(items), Tree::Array(stored)) if items.len() == stored.len() => {
            let pairs = items.into_iter().zip(stored);
            Tree::Array(pairs.map(|(item, stored)| fill(item, stored)).collect())
        }
        (tree, _) => tree,
    };
    Node { tree, ..written }
}

/// Returns where each key was written, by its dotted path, at any depth.
pub fn places(root: &Node) -> BTreeMap<String, Location> {
    let mut places = BTreeMap::new();
    let mut pending = vec![(String::new(), root)];
    while let Some((prefix, node)) = pending.pop() {
        match &node.tree {
            Tree::Table(entries) => {
                for entry in entries {
                    places.insert(format!("{prefix}{}", entry.key), entry.place);
                    pending.push((format!("{prefix}{}.", entry.key), &entry.node));
                }
            }
            Tree::Array(items) => {
                let items = items.iter().enumerate();
                pending.extend(items.map(|(index, item)| (format!("{prefix}{index}."), item)));
            }
            _ => {}
        }
    }
    places
}

fn same_kind(one: &[Entry], other: &[Entry]) -> bool {
    let kind = |entries: &[Entry]| {
        let kind = entries.iter().find(|entry| entry.key == "kind")?;
        match &kind.node.tree {
            Tree::Text(kind) => Some(kind.clone()),
            _ => None,
        }
    };
    kind(one) == kind(other)
}

fn from_table(table: &DeTable<'_>, place: &dyn Fn(usize) -> Location) -> Tree {
    let entries = table.iter().map(|(key, value)| Entry {
        key: key.get_ref().to_string(),
        place: place(key.span().start),
        node: from_value(value, place),
    });
    Tree::Table(entries.collect())
}

fn is_unset(table: &DeTable<'_>) -> bool {
    let unset = table.get("unset").map(Spanned::get_ref);
    table.len() == 1 && matches!(unset, Some(DeValue::Boolean(true)))
}

fn from_value(value: &Spanned<DeValue<'_>>, place: &dyn Fn(usize) -> Location) -> Node {
    let tree = match value.get_ref() {
        DeValue::String(text) => Tree::Text(text.to_string()),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_or(Tree::Other("a number out of range"), Tree::Integer),
        DeValue::Float(number) => number
            .as_str()
            .parse()
            .map_or(Tree::Other("not a number"), Tree::Float),
        DeValue::Boolean(value) => Tree::Bool(*value),
        DeValue::Datetime(_) => Tree::Other("a date"),
        DeValue::Array(items) => {
            Tree::Array(items.iter().map(|item| from_value(item, place)).collect())
        }
        DeValue::Table(table) if is_unset(table) => Tree::Unset,
        DeValue::Table(table) => from_table(table, place),
    };
    let place = place(value.span().start);
    Node {
        tree,
        place,
        unquoted: None,
    }
}

/// Why an override names no place in a config.
#[derive(Debug, thiserror::Error)]
pub enum OverrideError {
    #[error("expected section.key=value, e.g. learner.lr=1e-5")]
    NoValue,
    #[error("`{path}` is not a path to a config key, such as learner.lr")]
    NotAPath { path: String },
    #[error("`{path}`: the list has {length} items, counted from 0")]
    BeyondList { path: String, length: usize },
    #[error("`{path}`: `{step}` is inside {kind}")]
    InsideValue {
        path: String,
        step: String,
        kind: &'static str,
    },
}

/// Applies the override `section.key=value`. The value is parsed as TOML, or else taken as a
/// string. A number in the path indexes a list (`reward.0.weight=2`), and the index just past the
/// end appends an item.
pub fn apply(root: &mut Node, index: usize, set: &str) -> Result<(), OverrideError> {
    let place = Location::Set(index);
    let (path, text) = set.split_once('=').ok_or(OverrideError::NoValue)?;
    let mut node = &mut *root;
    for step in path.trim().split('.') {
        if step.is_empty() {
            return Err(OverrideError::NotAPath {
                path: path.to_owned(),
            });
        }
        if matches!(node.tree, Tree::Unset) {
            *node = Node::empty_table(place);
        }
        node = match (&mut node.tree, step.parse::<usize>()) {
            (Tree::Array(items), Ok(at)) => {
                if at > items.len() {
                    return Err(OverrideError::BeyondList {
                        path: path.to_owned(),
                        length: items.len(),
                    });
                }
                if at == items.len() {
                    items.push(Node::empty_table(place));
                }
                &mut items[at]
            }
            (Tree::Table(entries), _) => {
                let at = entries.iter().position(|entry| entry.key == step);
                let at = at.unwrap_or_else(|| {
                    entries.push(Entry {
                        key: step.to_owned(),
                        place,
                        node: Node::empty_table(place),
                    });
                    entries.len() - 1
                });
                entries[at].place = place;
                &mut entries[at].node
            }
            (other, _) => {
                return Err(OverrideError::InsideValue {
                    path: path.to_owned(),
                    step: step.to_owned(),
                    kind: other.kind(),
                });
            }
        };
    }
    *node = set_value(text.trim(), place);
    Ok(())
}

fn set_value(text: &str, place: Location) -> Node {
    if let Ok(table) = DeTable::parse(&format!("value = {text}"))
        && table.get_ref().len() == 1
        && let Some(value) = table.get_ref().get("value")
    {
        let mut node = from_value(value, &|_| place);
        if !matches!(
            node.tree,
            Tree::Text(_) | Tree::Array(_) | Tree::Table(_) | Tree::Bool(_) | Tree::Unset
        ) {
            node.unquoted = Some(text.to_owned());
        }
        return node;
    }
    let tree = Tree::Text(text.to_owned());
    Node {
        tree,
        place,
        unquoted: None,
    }
}
