//! The macros that declare sections and choices. One declaration gives a section its struct, its reader,
//! its defaults and its documentation.

use crate::{
    ChangeRule, ConfigReader, Visibility,
    tree::{Entry, Node},
};

/// The metadata of one key, for documentation and error messages.
#[derive(Clone, Debug)]
pub struct KeyInfo {
    pub name: &'static str,
    /// A human-readable description of the key's type, for the documentation.
    pub kind: String,
    /// The default as TOML, or `None` if the key is required or unset by default.
    pub default: Option<String>,
    /// Whether a config without this key is invalid.
    pub required: bool,
    /// The value's unit, or empty if it has none.
    pub unit: &'static str,
    /// The allowed range in words, or empty if any value is allowed.
    pub range: String,
    pub change: ChangeRule,
    /// Whether `tina control update` may change the key in a running job.
    pub is_live: bool,
    /// Which processes must reload when the key changes.
    pub reload: Reload,
    pub visibility: Visibility,
    pub doc: String,
}

/// The processes that must reload their model when a key changes.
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
    /// The section's keys, in declaration order.
    pub keys: Vec<KeyInfo>,
}

/// A config table that is represented by a struct. [`section!`](crate::section!) implements this.
pub trait Section: Sized {
    const KEYS: &'static [&'static str];

    fn section_info() -> SectionInfo;

    /// Reads this section's keys from a table. Returns `None`, after reporting an error, if a
    /// required key is missing.
    fn from_entries(entries: &[Entry], path: &str, reader: &mut ConfigReader) -> Option<Self>;

    /// Returns the keys that are set, in declaration order.
    fn entries(&self) -> Vec<(&'static str, toml::Value)>;

    /// Reads a config section from a TOML table and reports any unknown keys. If `node` is `None`,
    /// all keys get their defaults.
    fn from_node(node: Option<&Node>, path: &str, reader: &mut ConfigReader) -> Option<Self> {
        let entries = node.map_or(&[][..], |node| reader.open(node, path));
        for entry in entries {
            if !Self::KEYS.contains(&entry.key.as_str()) {
                reader.report_unknown_key(entry, path, Self::KEYS);
            }
        }
        Self::from_entries(entries, path, reader)
    }
}

/// Joins the lines of a doc comment into one line.
pub fn join_doc(lines: &[&str]) -> String {
    let lines: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
    lines.join(" ")
}

/// Declares a section: `/// doc`, then `name: Type = default;`. A key without a default is required.
///
/// These attributes may come between the doc comment and the key, in this order:
/// - `#[change = Fork(Samples, Evaluations)]` or `#[change = Resume]`: when the key may change, and
///   what that invalidates ([`ChangeRule`]). Before the section's name, it sets the default for its keys.
/// - `#[live = true]`: the key may also change in a running job. It must be a number.
/// - `#[reload = Learner]`: which processes must reload when the key changes ([`Reload`]). Before
///   the section's name, it sets the default for all its keys. Otherwise no process reloads.
/// - `#[unit = "..."]`
/// - `#[range = 1..=9]`, or any other range, for a number; `#[range = 2.., "why"]` gives the reason with
///   the error
/// - `#[check = name]`: a function that returns an error message for an invalid value
/// - `#[public = Text]`: how much of a text may be shown in a report, on a model card or in a tracker
///   ([`Visibility`]). Without it, only numbers, booleans and choices are shown.
#[macro_export]
macro_rules! section {
    (
        $(#[doc = $section_doc:expr])*
        $(#[change = $section_change:ident $(($($section_artifact:ident),*))?])?
        $(#[reload = $section_reload:ident])?
        $section:ident {
            $(
                $(#[doc = $doc:expr])*
                $(#[change = $change:ident $(($($artifact:ident),*))?])?
                $(#[live = $live:literal])?
                $(#[reload = $reload:ident])?
                $(#[unit = $unit:literal])?
                $(#[range = $range:expr $(, $why:literal)?])?
                $(#[check = $check:expr])?
                $(#[public = $public:ident])?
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

            fn section_info() -> $crate::SectionInfo {
                let _usual = $crate::section!(@reload $crate::Reload::Nobody $(, $section_reload)?);
                let _usual_change = $crate::section!(
                    @change $crate::ChangeRule::DEFAULT $(, $section_change $($($section_artifact)*)?)?
                );
                $crate::SectionInfo {
                    doc: $crate::join_doc(&[$($section_doc),*]),
                    keys: vec![$({
                        let default: Option<$type> = $crate::section!(@default $($default)?);
                        $crate::KeyInfo {
                            name: stringify!($field),
                            kind: <$type as $crate::FromNode>::kind(),
                            default: $crate::FromNode::to_toml(&default).map(|toml| toml.to_string()),
                            required: default.is_none(),
                            unit: concat!($($unit)?),
                            range: String::new() $(+ &$crate::in_words::<$type>(&$range))?,
                            change: $crate::section!(@change _usual_change $(, $change $($($artifact)*)?)?),
                            is_live: $crate::section!(@live $($live)?),
                            reload: $crate::section!(@reload _usual $(, $reload)?),
                            visibility: $crate::section!(@public $type $(, $public)?),
                            doc: $crate::join_doc(&[$($doc),*]),
                        }
                    }),*],
                }
            }

            fn from_entries(
                entries: &[$crate::tree::Entry],
                path: &str,
                reader: &mut $crate::ConfigReader,
            ) -> Option<Self> {
                $(
                    let default: Option<$type> = $crate::section!(@default $($default)?);
                    let rules: &[$crate::Validator<'_, $type>] = &[
                        $(&|value| $crate::outside(value, &$range, concat!($($why)?)),)?
                        $(&|value| $check(value),)?
                    ];
                    let name = stringify!($field);
                    let $field = reader.field(entries, path, name, default, rules);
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
    (@change $usual:expr) => { $usual };
    (@change $usual:expr, $allowed:ident $($artifact:ident)*) => {
        $crate::ChangeRule {
            allowed: $crate::Mutability::$allowed,
            invalidates: &[$($crate::Artifact::$artifact),*],
        }
    };
    (@live) => { false };
    (@live $live:literal) => { $live };
    (@reload $usual:expr) => { $usual };
    (@reload $usual:expr, $own:ident) => { $crate::Reload::$own };
    (@public $type:ty) => { <$type as $crate::FromNode>::visibility() };
    (@public $type:ty, $own:ident) => { $crate::Visibility::$own };
    (@default) => { None };
    (@default $default:expr) => { Some($default) };
}

/// Declares an enum for a config key that accepts one of a fixed set of strings. Each variant is
/// declared with its string, as in `Fail = "fail"`.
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

            /// Returns the value's name in a config file.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }

        $crate::by_name!($name, $name::ALL, $name::as_str);
    };
}

/// Implements [`FromNode`](crate::FromNode) for an enum whose variants are written as strings in a
/// config.
#[macro_export]
macro_rules! by_name {
    ($type:ty, $all:expr, $name:expr) => {
        impl $crate::FromNode for $type {
            fn kind() -> String {
                let names = $all.map(|value| format!("\"{}\"", $name(value)));
                format!("one of {}", names.join(", "))
            }
            fn visibility() -> $crate::Visibility {
                $crate::Visibility::Choices($all.map(|value| $name(value)).to_vec())
            }
            fn read(
                node: &$crate::tree::Node,
                path: &str,
                reader: &mut $crate::ConfigReader,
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
