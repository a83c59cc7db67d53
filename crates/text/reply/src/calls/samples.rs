//! Test fixtures for tool calls, shared with `crates/commands/serve`.

use serde_json::{Value, json};

/// Returns a tool definition with a parameter of each type.
pub(crate) fn add() -> Value {
    let properties = json!({
        "a": {"type": "integer"}, "b": {"anyOf": [{"type": "number"}, {"type": "null"}]}, "text": {"type": "string"},
        "exact": {"type": "boolean"}, "more": {"type": "array"}, "options": {"type": ["object", "null"]},
    });
    json!({"type": "function", "function": {"name": "add", "parameters": {
        "type": "object", "properties": properties, "required": ["a"]}}})
}

/// A deterministic pseudo-random number generator.
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn below(&mut self, count: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) as usize % count
    }

    pub(crate) fn text(&mut self, pieces: &[&str], most: usize) -> String {
        (0..self.below(most + 1))
            .map(|_| pieces[self.below(pieces.len())])
            .collect()
    }
}
