//! Gives the fixed texts of a tool call, for grammars that make a model write one.

use super::{
    Arguments, CallFormat, DelimitedArguments, ValueSyntax,
    pattern::{ID, KEY, NAME},
};
use crate::format::atoms;

/// The text around the arguments of a reply that is one call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallLayout {
    /// The start of `before` that announces a call, whichever function it is for.
    pub opening: String,
    pub before: String,
    pub after: String,
}

impl CallLayout {
    /// `before` and `after` have `placeholder` where the function's name goes.
    pub fn new(before: &str, after: &str, placeholder: &str, name: &str) -> Self {
        let head = before.replace(placeholder, NAME);
        let [before, after] = [before, after].map(|text| text.replace(placeholder, name));
        Self::from_head(&head, before, after)
    }

    fn from_head(head: &str, before: String, after: String) -> Self {
        let fixed = &head[..head.find(NAME).unwrap_or(head.len())];
        let fixed = &fixed[..fixed.find(ID).unwrap_or(fixed.len())];
        let first = atoms::split(fixed).next();
        let (opening, before) = match first {
            Some(marker) if atoms::is_marker(marker.as_str()) => {
                (marker.as_str(), before.trim_start())
            }
            _ => (fixed, before.as_str()),
        };
        Self {
            opening: opening.to_owned(),
            before: before.to_owned(),
            after,
        }
    }
}

/// The text around one argument's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArgumentLayout {
    pub open: String,
    pub close: String,
    /// Whether the value is a string without quotes. Any other value may be written as JSON.
    pub is_plain_text: bool,
}

impl CallFormat {
    /// Returns the layouts in which the model writes a call. The first is the template's.
    pub fn layouts(&self, name: &str, id: &str) -> Vec<CallLayout> {
        // A template that writes only the id has the name in it.
        let id = if self.writes_name() { id } else { name };
        let after = self.tail.fill(name, id) + self.end.as_str();
        let heads = self.heads.iter().take(1).chain(&self.reordered_head);
        heads
            .map(|head| CallLayout::from_head(head.as_str(), head.fill(name, id), after.clone()))
            .collect()
    }

    /// Returns `None` if the arguments are one JSON object.
    pub fn delimited_arguments(&self) -> Option<&DelimitedArguments> {
        match &self.arguments {
            Arguments::Json => None,
            Arguments::Delimited(arguments) => Some(arguments),
        }
    }
}

impl DelimitedArguments {
    pub fn separator(&self) -> &str {
        self.separator.as_str()
    }

    /// Returns the layout of an argument whose value has a type of JSON Schema, such as `integer`.
    pub fn layout(&self, key: &str, kind: &str) -> Option<ArgumentLayout> {
        let mut formats = self.formats.iter();
        let format = formats.find(|format| format.kinds.contains(&kind))?;
        Some(ArgumentLayout {
            open: format.open.as_str().replace(KEY, key),
            close: format.close.as_str().replace(KEY, key),
            is_plain_text: kind == "string" && format.syntax != ValueSyntax::Literal,
        })
    }
}
