//! Forms as text.

use llguidance::{
    api::{GrammarInit, ParserLimits, TopLevelGrammar, ValidationResult},
    panic_utils::catch_unwind,
    regex_to_lark,
};
use serde_json::{Value, json};

use crate::GrammarError;

/// Spaces between the parts of JSON. Without a limit a model may go on with them for ever.
const JSON_SPACE: &str = r" |\n{1,2}[ \t]{0,20}";

/// The form that an answer must have.
///
/// It is the right side of a rule in llguidance's variant of Lark, so forms can be put together.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Grammar(String);

impl Grammar {
    /// JSON that fits this schema. Properties come in the schema's order, and objects have no others than it names, unless
    /// it allows them expressly.
    pub fn schema(schema: &Value) -> Result<Self, GrammarError> {
        let mut schema = schema.clone();
        if !is_combined(&schema) {
            close(&mut schema);
        }
        let Value::Object(mut fields) = schema else {
            let message = r#"an object is needed, such as {"type": "object"}"#;
            return Err(GrammarError::new(message));
        };
        let options = fields.entry("x-guidance").or_insert_with(|| json!({}));
        if let Value::Object(options) = options {
            let space = options.entry("whitespace_pattern");
            space.or_insert_with(|| JSON_SPACE.into());
        }
        Self(format!("%json {}", Value::Object(fields))).checked()
    }

    /// [`Grammar::schema`], but what the grammar has no words for is an error only if `is_strict`; else it isn't promised.
    pub fn schema_as(schema: &Value, is_strict: bool) -> Result<Self, GrammarError> {
        let mut schema = schema.clone();
        drop_unsupported(&mut schema, is_strict);
        if let Some(fields) = schema.as_object_mut().filter(|_| !is_strict) {
            fields.insert("x-guidance".to_owned(), json!({"lenient": true}));
        }
        Self::schema(&schema)
    }

    pub fn schema_text(text: &str) -> Result<Self, GrammarError> {
        let schema = serde_json::from_str(text);
        let schema =
            schema.map_err(|error| GrammarError::new(format!("{text:.60} is no JSON: {error}")))?;
        Self::schema(&schema)
    }

    /// A text that matches this regular expression as a whole. It has the syntax of Rust's `regex`.
    pub fn regex(pattern: &str) -> Result<Self, GrammarError> {
        // The whole text has to match anyway.
        let inner = pattern.strip_prefix('^').unwrap_or(pattern);
        let inner = match inner.strip_suffix('$') {
            Some(before) if !before.ends_with('\\') => before,
            _ => inner,
        };
        Self(format!("/{}/", regex_to_lark(inner, "d"))).checked()
    }

    /// One of these texts.
    pub fn choices<T: AsRef<str>>(choices: &[T]) -> Result<Self, GrammarError> {
        if choices.is_empty() || choices.iter().any(|choice| choice.as_ref().is_empty()) {
            return Err(GrammarError::new(
                "one text or more is needed, and none may be empty",
            ));
        }
        let texts = choices.iter().map(|choice| Self::text(choice.as_ref()).0);
        Self(texts.collect::<Vec<_>>().join(" | ")).checked()
    }

    pub fn text(text: &str) -> Self {
        Self(Value::from(text).to_string())
    }

    pub fn token(token: u32) -> Self {
        Self(format!("<[{token}]>"))
    }

    /// Any text, also none.
    pub fn any_text() -> Self {
        Self("/(?s:.*)/".to_owned())
    }

    /// Any text up to the first such mark, which belongs to it. `token` is the mark's own token, if the model has one.
    pub fn text_up_to(marker: &str, token: Option<u32>) -> Self {
        if let Some(token) = token {
            return Self::sequence(&[Self::any_text(), Self::token(token)]);
        }
        let marker = Self::text(marker).0;
        Self(format!(
            "%lark {{\nstart[lazy]: ANY {marker}\nANY: /(?s:.*)/\n}}"
        ))
    }

    /// This form any number of times, also none.
    pub fn repeated(self) -> Self {
        Self(format!("({})*", self.0))
    }

    /// All of these, one behind the other.
    pub fn sequence(parts: &[Self]) -> Self {
        Self::joined(parts, " ")
    }

    pub fn any_of(grammars: &[Self]) -> Self {
        Self::joined(grammars, " | ")
    }

    fn joined(parts: &[Self], by: &str) -> Self {
        let parts: Vec<String> = parts.iter().map(|part| format!("({})", part.0)).collect();
        Self(parts.join(by))
    }

    /// The text by which a form is sent to other processes. It is empty if there is none.
    pub fn to_wire(grammar: Option<Self>) -> String {
        grammar.map(|grammar| grammar.0).unwrap_or_default()
    }

    /// The form that another process has sent.
    pub fn from_wire(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self(text.to_owned()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The form, if the library can follow it.
    fn checked(self) -> Result<Self, GrammarError> {
        let grammar = TopLevelGrammar::from_lark(format!("start: {}", self.0));
        // The library panics on some schemas.
        let checked = catch_unwind(|| {
            let grammar = GrammarInit::Serialized(grammar);
            Ok(grammar.validate(None, ParserLimits::default()))
        });
        match checked.map_err(GrammarError::new)? {
            ValidationResult::Error(error) => Err(GrammarError::new(error)),
            _ => Ok(self),
        }
    }
}

/// Keys of a schema whose values are data.
const DATA: [&str; 4] = ["const", "default", "enum", "examples"];

/// The values of `format` that the grammar can follow.
const FORMATS: &str = "date-time time date duration email hostname ipv4 ipv6 uuid uri";

/// Removes unknown formats, which JSON Schema takes for annotations. Unless `is_strict`, patterns with lookarounds go too.
fn drop_unsupported(schema: &mut Value, is_strict: bool) {
    const LOOKAROUNDS: [&str; 4] = ["(?=", "(?!", "(?<=", "(?<!"];
    let looks_around = |pattern: &str| LOOKAROUNDS.iter().any(|start| pattern.contains(start));
    match schema {
        Value::Object(fields) => fields.retain(|key, value| {
            if !DATA.contains(&&**key) {
                drop_unsupported(value, is_strict);
            }
            match (&**key, value.as_str()) {
                ("format", Some(format)) => FORMATS.split(' ').any(|known| known == format),
                ("pattern", Some(pattern)) => is_strict || !looks_around(pattern),
                _ => true,
            }
        }),
        Value::Array(all) => all
            .iter_mut()
            .for_each(|one| drop_unsupported(one, is_strict)),
        _ => {}
    }
}

/// Whether a schema puts an object together from several parts. None of these names all properties.
fn is_combined(schema: &Value) -> bool {
    match schema {
        Value::Object(fields) => {
            let others = ["allOf", "anyOf", "oneOf", "$ref"];
            let is_part = others.iter().any(|key| fields.contains_key(*key));
            let has_parts = fields.get("allOf").and_then(Value::as_array);
            let has_parts = has_parts.is_some_and(|parts| parts.len() > 1);
            has_parts
                || is_part && fields.contains_key("properties")
                || fields.values().any(is_combined)
        }
        Value::Array(schemas) => schemas.iter().any(is_combined),
        _ => false,
    }
}

/// Forbids the properties that a schema doesn't name. A model that may add others often never ends.
fn close(schema: &mut Value) {
    match schema {
        Value::Object(fields) => {
            for (key, value) in fields.iter_mut() {
                if !DATA.contains(&key.as_str()) {
                    close(value);
                }
            }
            let has_properties = fields.get("properties").is_some_and(Value::is_object);
            if has_properties && !fields.contains_key("patternProperties") {
                fields.entry("additionalProperties").or_insert(false.into());
            }
        }
        Value::Array(schemas) => schemas.iter_mut().for_each(close),
        _ => {}
    }
}
