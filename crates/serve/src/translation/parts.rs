//! An answer as the parts that other APIs list: a thought, a text, calls of functions.

use serde_json::Value;

use tina_reward::calls::{Call, before};

use crate::reply::Delta;

pub(super) const OPEN: &str = "<think>";
pub(super) const CLOSE: &str = "</think>";
/// What most models write behind a thought.
pub(super) const USUAL_CLOSE: &str = "</think>\n\n";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Part {
    Thought {
        text: String,
        /// What closes the thought: `</think>` and the white space behind it. Clients send it back
        /// as the thought's signature, so the next prompt has the answer exactly as it was sampled.
        close: String,
    },
    Text {
        text: String,
        logprobs: Vec<Value>,
    },
    Call {
        id: String,
        name: String,
        arguments: String,
    },
}

/// What happens to a part. Only the last one grows.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Begins,
    Grows(String),
    Ends,
}

/// Where the next text belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Place {
    /// The answer may begin with a thought.
    #[default]
    Begin,
    Thought,
    /// In the white space after a thought.
    Between,
    Text,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Parts {
    pub(super) all: Vec<Part>,
    /// Whether the last part may still grow.
    is_open: bool,
    place: Place,
    /// Text that may turn out to be the beginning of a mark.
    held: String,
}

impl Parts {
    /// An answer that begins here.
    pub(super) fn new(place: Place) -> Self {
        Self {
            place,
            ..Self::default()
        }
    }

    /// Adds what an answer has gained. Returns what changes, with the number of the part.
    pub(super) fn add(&mut self, delta: Delta) -> Vec<(usize, Change)> {
        let mut changes = Vec::new();
        match delta {
            Delta::Begin => self.read(&mut changes),
            Delta::Thoughts(thought) => {
                self.think(&thought, &mut changes);
                self.close_thought(USUAL_CLOSE, &mut changes);
            }
            Delta::Text { text, logprobs } => {
                self.held += &text;
                self.read(&mut changes);
                self.add_logprobs(&text, &logprobs);
            }
            Delta::Calls(calls) => {
                self.flush(&mut changes);
                for (
                    id,
                    Call {
                        name,
                        arguments: all,
                    },
                ) in calls
                {
                    let arguments = String::new();
                    self.begin(
                        Part::Call {
                            id,
                            name,
                            arguments,
                        },
                        &mut changes,
                    );
                    self.grow(&all, &mut changes);
                    self.end(&mut changes);
                }
            }
            Delta::End { .. } => {
                self.flush(&mut changes);
                // Clients read the first part, so there must be one.
                if self.all.is_empty() {
                    self.begin(text_part(), &mut changes);
                }
                self.end(&mut changes);
            }
        }
        changes
    }

    /// Log-probs come in one piece with the whole `content`. Those of its thoughts are left out.
    fn add_logprobs(&mut self, content: &str, of_content: &Value) {
        if let Some(Part::Text { text, logprobs }) = self.all.last_mut()
            && let Some(tokens) = of_content["content"].as_array()
        {
            let mut thought = content.len().saturating_sub(text.len());
            let is_text = |token: &&Value| {
                let is_text = thought == 0;
                thought = thought.saturating_sub(token["bytes"].as_array().map_or(0, Vec::len));
                is_text
            };
            logprobs.extend(tokens.iter().filter(is_text).cloned());
        }
    }

    /// Moves held text to its part, except what may be the beginning of a mark.
    fn read(&mut self, changes: &mut Vec<(usize, Change)>) {
        if self.place == Place::Begin {
            let said = self.held.trim_start();
            if let Some(rest) = said.strip_prefix(OPEN) {
                self.held = rest.to_owned();
                self.place = Place::Thought;
            } else if !OPEN.starts_with(said) {
                self.place = Place::Text;
            }
        }
        if self.place == Place::Thought {
            let thought: String = self.held.drain(..before(&self.held, CLOSE)).collect();
            self.think(&thought, changes);
            if let Some(rest) = self.held.strip_prefix(CLOSE) {
                self.held = rest.to_owned();
                self.close_thought(CLOSE, changes);
                self.place = Place::Between;
            }
        }
        if self.place == Place::Between {
            let space = self.held.len() - self.held.trim_start().len();
            let space: String = self.held.drain(..space).collect();
            self.close_thought(&space, changes);
            if !self.held.is_empty() {
                self.place = Place::Text;
            }
        }
        if self.place == Place::Text && !self.held.is_empty() {
            if !matches!(self.all.last(), Some(Part::Text { .. })) {
                self.begin(text_part(), changes);
            }
            let text = std::mem::take(&mut self.held);
            self.grow(&text, changes);
        }
    }

    fn think(&mut self, thought: &str, changes: &mut Vec<(usize, Change)>) {
        if self.all.is_empty() {
            let (text, close) = Default::default();
            self.begin(Part::Thought { text, close }, changes);
        }
        self.grow(thought, changes);
    }

    fn close_thought(&mut self, more: &str, changes: &mut Vec<(usize, Change)>) {
        if self.all.is_empty() {
            self.think("", changes);
        }
        if let Some(Part::Thought { close, .. }) = self.all.last_mut() {
            *close += more;
        }
    }

    /// Nothing follows that could complete a mark, so held text is what it seems.
    fn flush(&mut self, changes: &mut Vec<(usize, Change)>) {
        let held = std::mem::take(&mut self.held);
        match self.place {
            Place::Thought if !held.is_empty() => self.think(&held, changes),
            Place::Begin if !held.is_empty() => {
                self.place = Place::Text;
                self.held = held;
                self.read(changes);
            }
            _ => {}
        }
    }

    fn begin(&mut self, part: Part, changes: &mut Vec<(usize, Change)>) {
        self.end(changes);
        self.is_open = true;
        self.all.push(part);
        changes.push((self.all.len() - 1, Change::Begins));
    }

    fn grow(&mut self, more: &str, changes: &mut Vec<(usize, Change)>) {
        let Some(part) = self.all.last_mut().filter(|_| !more.is_empty()) else {
            return;
        };
        let (Part::Thought { text, .. }
        | Part::Text { text, .. }
        | Part::Call {
            arguments: text, ..
        }) = part;
        *text += more;
        changes.push((self.all.len() - 1, Change::Grows(more.to_owned())));
    }

    fn end(&mut self, changes: &mut Vec<(usize, Change)>) {
        if std::mem::take(&mut self.is_open) {
            changes.push((self.all.len() - 1, Change::Ends));
        }
    }
}

fn text_part() -> Part {
    let (text, logprobs) = Default::default();
    Part::Text { text, logprobs }
}
