//! Builds grammars from JSON schemas, regular expressions and lists of choices.

use llguidance::{
    api::{GrammarInit, ParserLimits, TopLevelGrammar, ValidationResult},
    panic_utils::catch_unwind,
    regex_to_lark,
};
use serde_json::{Value, json};

use crate::GrammarError;

/// The whitespace allowed between JSON tokens. Without a limit, a model may generate whitespace
/// forever.
const JSON_SPACE: &str = r" |\n{1,2}[ \t]{0,20}";

/// The parser follows at most 2,000 alternatives at once, so more choices than these become one lexeme.
const MAX_ALTERNATIVES: usize = 1_000;
/// Longer lists of choices take seconds to compile, or exceed the limits of the lexer.
const MAX_CHOICES: usize = 20_000;
const MAX_CHOICE_BYTES: usize = 1_000_000;

/// A constraint that a completion must match.
///
/// The string is the right-hand side of a rule in llguidance's Lark dialect, so grammars can be
/// composed.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Grammar(String);

impl Grammar {
    /// Matches JSON that is valid under this schema. Properties come in schema order, and
    /// additional properties are forbidden unless the schema explicitly allows them.
    pub fn schema(schema: &Value) -> Result<Self, GrammarError> {
        let mut schema = schema.clone();
        if !is_combined(&schema) {
            close(&mut schema);
        }
        let Value::Object(mut fields) = schema else {
            let message = r#"the schema must be a JSON object, such as {"type": "object"}"#;
            return Err(GrammarError::new(message));
        };
        let options = fields.entry("x-guidance").or_insert_with(|| json!({}));
        if let Value::Object(options) = options {
            let space = options.entry("whitespace_pattern");
            space.or_insert_with(|| JSON_SPACE.into());
        }
        Self(format!("%json {}", Value::Object(fields))).checked()
    }

    /// Like [`Grammar::schema`], but unsupported schema keywords are an error only if `is_strict`.
    /// Otherwise they aren't enforced.
    pub fn schema_as(schema: &Value, is_strict: bool) -> Result<Self, GrammarError> {
        let mut schema = schema.clone();
        drop_unsupported(&mut schema, is_strict);
        if !is_strict && let Some(fields) = schema.as_object_mut() {
            fields.insert("x-guidance".to_owned(), json!({"lenient": true}));
        }
        Self::schema(&schema)
    }

    pub fn schema_text(text: &str) -> Result<Self, GrammarError> {
        let schema = serde_json::from_str(text);
        let schema = schema
            .map_err(|error| GrammarError::new(format!("{text:.60} is not valid JSON: {error}")))?;
        Self::schema(&schema)
    }

    /// Matches text that this regular expression matches in full. The syntax is that of the `regex`
    /// crate.
    pub fn regex(pattern: &str) -> Result<Self, GrammarError> {
        // The regex anchors `^` and `$` are redundant, because the whole text has to match anyway.
        let inner = pattern.strip_prefix('^').unwrap_or(pattern);
        let inner = match inner.strip_suffix('$') {
            Some(before) if !before.ends_with('\\') => before,
            _ => inner,
        };
        Self(format!("/{}/", regex_to_lark(inner, "d"))).checked()
    }

    /// Matches exactly one of these strings.
    pub fn choices<T: AsRef<str>>(choices: &[T]) -> Result<Self, GrammarError> {
        if choices.is_empty() || choices.iter().any(|choice| choice.as_ref().is_empty()) {
            return Err(GrammarError::new(
                "at least one choice is required, and no choice may be empty",
            ));
        }
        let bytes: usize = choices.iter().map(|choice| choice.as_ref().len()).sum();
        if choices.len() > MAX_CHOICES || bytes > MAX_CHOICE_BYTES {
            return Err(GrammarError::new(format!(
                "there are {} choices with {bytes} bytes, but at most {MAX_CHOICES} with {MAX_CHOICE_BYTES} bytes \
                 are supported; describe them with a regular expression instead",
                choices.len()
            )));
        }

        let texts = choices.iter().map(|choice| Self::text(choice.as_ref()).0);
        let alternatives = texts.collect::<Vec<_>>().join(" | ");
        if choices.len() <= MAX_ALTERNATIVES {
            return Self(alternatives).checked();
        }
        Self(format!(
            "%lark {{\nstart: CHOICE\nCHOICE: {alternatives}\n}}"
        ))
        .checked()
    }

    pub fn text(text: &str) -> Self {
        Self(Value::from(text).to_string())
    }

    pub fn token(token: u32) -> Self {
        Self(format!("<[{token}]>"))
    }

    /// Matches any text, including the empty string.
    pub fn any_text() -> Self {
        Self("/(?s:.*)/".to_owned())
    }

    /// Matches any text up to and including the first `marker`. `token` is the marker's token id,
    /// if the marker is a single token.
    pub fn text_up_to(marker: &str, token: Option<u32>) -> Self {
        if let Some(token) = token {
            return Self::sequence(&[Self::any_text(), Self::token(token)]);
        }
        let marker = Self::text(marker).0;
        Self(format!(
            "%lark {{\nstart[lazy]: ANY {marker}\nANY: /(?s:.*)/\n}}"
        ))
    }

    /// Matches any text that ends with `suffix`, which may also occur earlier in it.
    pub(crate) fn text_ending_with(suffix: &str) -> Self {
        let pattern = regex_to_lark(&regex::escape(suffix), "d");
        Self(format!("/(?s:.*){pattern}/"))
    }

    /// Matches this grammar or nothing.
    pub fn optional(self) -> Self {
        Self(format!("({})?", self.0))
    }

    /// Matches this grammar zero or more times.
    pub fn repeated(self) -> Self {
        Self(format!("({})*", self.0))
    }

    /// Matches the concatenation of these grammars.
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

    /// Serializes a grammar for other processes. `None` becomes the empty string.
    pub fn to_wire(grammar: Option<Self>) -> String {
        grammar.map(|grammar| grammar.0).unwrap_or_default()
    }

    /// The inverse of [`Grammar::to_wire`].
    pub fn from_wire(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self(text.to_owned()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Validates the grammar with llguidance.
    fn checked(self) -> Result<Self, GrammarError> {
        let grammar = TopLevelGrammar::from_lark(format!("start: {}", self.0));
        // llguidance panics on some schemas.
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

/// Schema keywords whose values are plain data rather than subschemas.
const DATA: [&str; 4] = ["const", "default", "enum", "examples"];

/// The values of the `format` keyword that llguidance can enforce.
const FORMATS: &str = "date-time time date duration email hostname ipv4 ipv6 uuid uri";

/// Removes `format` keywords with unknown values, which JSON Schema treats as mere annotations.
/// Unless `is_strict` is set, also removes `pattern` keywords whose regex has a lookahead or
/// lookbehind.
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

/// Whether a JSON schema builds one object from several subschemas. In that case no single
/// subschema lists all properties, so no subschema may forbid additional properties.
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

/// Forbids properties that the schema doesn't list. A model that may add more properties often
/// never stops.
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
