//! The macros that declare sections and choices. One declaration gives a section its struct, its reader,
//! its defaults and its documentation.

use crate::{
    Reader,
    tree::{Entry, Node},
};

/// What is known of one key, for documentation and error messages.
#[derive(Clone, Debug)]
pub struct KeyInfo {
    pub name: &'static str,
    /// What it holds, in words.
    pub kind: String,
    /// Its default as TOML; none where the key is required or unset by default.
    pub default: Option<String>,
    /// The config is refused without it.
    pub required: bool,
    /// Unit of the value; empty where it has none.
    pub unit: &'static str,
    /// What a number must be, in words; empty: any goes.
    pub range: String,
    /// Whether a run may be resumed with another value.
    pub may_change: bool,
    /// Who has to load anew when the key changes.
    pub reload: Reload,
    pub doc: String,
}

/// The processes that have to load their model anew when a key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reload {
    Nobody,
    Learner,
    Workers,
    Both,
}

#[derive(Clone, Debug)]
pub struct SectionInfo {
    pub doc: String,
    /// Its keys, in order.
    pub keys: Vec<KeyInfo>,
}

/// A table that is a struct here; [`section!`](crate::section) declares one.
pub trait Section: Sized {
    const KEYS: &'static [&'static str];

    fn info() -> SectionInfo;

    /// Reads its own keys among a table's; `None`: one is missing, which the reader was told.
    fn from_entries(entries: &[Entry], path: &str, reader: &mut Reader) -> Option<Self>;

    /// Set keys in order.
    fn entries(&self) -> Vec<(&'static str, toml::Value)>;

    /// Reads a table that has these keys and no others; without a node all keys have their defaults.
    fn from_node(node: Option<&Node>, path: &str, reader: &mut Reader) -> Option<Self> {
        let entries = node.map_or(&[][..], |node| reader.open(node, path));
        for entry in entries {
            if !Self::KEYS.contains(&entry.key.as_str()) {
                reader.refuse(entry, path, Self::KEYS);
            }
        }
        Self::from_entries(entries, path, reader)
    }
}

/// The lines of a docstring as one.
pub fn join_doc(lines: &[&str]) -> String {
    let lines: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
    lines.join(" ")
}

/// Declares a section: `/// doc`, then `name: Type = default;`. A key without a default is required.
///
/// Between them may stand, in this order:
/// - `#[resume = may_change]`: a run may be resumed with another value, because the key doesn't decide what it computes
/// - `#[reload = Learner]`: who has to load anew when it changes ([`Reload`]). Before the section's name, this is the default
///   of its keys. Without either, nobody has to.
/// - `#[unit = "..."]`
/// - `#[range = 1..=9]`, or any other range, for a number; `#[range = 2.., "why"]` gives the reason with
///   the error
/// - `#[check = name]`: a function that says what is wrong with a value
#[macro_export]
macro_rules! section {
    (
        $(#[doc = $section_doc:expr])*
        $(#[reload = $section_reload:ident])?
        $section:ident {
            $(
                $(#[doc = $doc:expr])*
                $(#[resume = $resume:ident])?
                $(#[reload = $reload:ident])?
                $(#[unit = $unit:literal])?
                $(#[range = $range:expr $(, $why:literal)?])?
                $(#[check = $check:expr])?
                $field:ident : $type:ty $(= $default:expr)?;
            )*
        }
    ) => {
        $(#[doc = $section_doc])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $section {
            $($(#[doc = $doc])* pub $field: $type,)*
        }

        impl $crate::Section for $section {
            const KEYS: &'static [&'static str] = &[$(stringify!($field)),*];

            fn info() -> $crate::SectionInfo {
                let _usual = $crate::section!(@reload $crate::Reload::Nobody $(, $section_reload)?);
                $crate::SectionInfo {
                    doc: $crate::join_doc(&[$($section_doc),*]),
                    keys: vec![$({
                        let default: Option<$type> = $crate::section!(@default $($default)?);
                        let info = $crate::KeyInfo {
                            name: stringify!($field),
                            kind: <$type as $crate::FromNode>::kind(),
                            default: $crate::FromNode::to_toml(&default).map(|toml| toml.to_string()),
                            required: default.is_none(),
                            unit: concat!($($unit)?),
                            range: String::new() $(+ &$crate::in_words::<$type>(&$range))?,
                            may_change: false,
                            reload: $crate::section!(@reload _usual $(, $reload)?),
                            doc: $crate::join_doc(&[$($doc),*]),
                        };
                        $(let info = $crate::KeyInfo { $resume: true, ..info };)?
                        info
                    }),*],
                }
            }

            fn from_entries(
                entries: &[$crate::tree::Entry],
                path: &str,
                reader: &mut $crate::Reader,
            ) -> Option<Self> {
                $(
                    let default: Option<$type> = $crate::section!(@default $($default)?);
                    let rules: &[$crate::Rule<'_, $type>] = &[
                        $(&|value| $crate::outside(value, &$range, concat!($($why)?)),)?
                        $(&|value| $check(value),)?
                    ];
                    let $field = reader.field(entries, path, stringify!($field), default, rules);
                )*
                Some(Self { $($field: $field?),* })
            }

            fn entries(&self) -> Vec<(&'static str, $crate::toml::Value)> {
                let values: &[(&'static str, Option<$crate::toml::Value>)] =
                    &[$((stringify!($field), $crate::FromNode::to_toml(&self.$field))),*];
                values.iter().filter_map(|(key, value)| Some((*key, value.clone()?))).collect()
            }
        }
    };
    (@reload $usual:expr) => { $usual };
    (@reload $usual:expr, $own:ident) => { $crate::Reload::$own };
    (@default) => { None };
    (@default $default:expr) => { Some($default) };
}

/// Declares a key's choices: an enum whose variants have names in the config.
#[macro_export]
macro_rules! choices {
    (
        $(#[doc = $enum_doc:expr])*
        $name:ident { $($(#[doc = $doc:expr])* $variant:ident = $text:literal,)* }
    ) => {
        $(#[doc = $enum_doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[doc = $doc])* $variant,)* }

        impl $name {
            pub const ALL: [Self; [$($text),*].len()] = [$(Self::$variant),*];

            /// As the config writes it.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }

        $crate::by_name!($name, $name::ALL, $name::as_str);
    };
}

/// Lets a key take one of these values, by its name.
#[macro_export]
macro_rules! by_name {
    ($type:ty, $all:expr, $name:expr) => {
        impl $crate::FromNode for $type {
            fn kind() -> String {
                let names = $all.map(|value| format!("\"{}\"", $name(value)));
                format!("one of {}", names.join(", "))
            }
            fn read(
                node: &$crate::tree::Node,
                path: &str,
                reader: &mut $crate::Reader,
            ) -> Option<Self> {
                let named = match &node.tree {
                    $crate::tree::Tree::Text(text) => {
                        $all.into_iter().find(|value| $name(*value) == text)
                    }
                    _ => None,
                };
                named.or_else(|| $crate::mistyped(node, path, reader))
            }
            fn to_toml(&self) -> Option<$crate::toml::Value> {
                Some($crate::toml::Value::String($name(*self).to_owned()))
            }
        }
    };
}
