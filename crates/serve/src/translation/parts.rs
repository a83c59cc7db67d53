//! An answer as the parts that other APIs list: a thought, a text, calls of functions.

use serde_json::Value;

use tina_reward::calls::before;

use crate::choice::Delta;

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
    /// What the delta that is being added has changed so far, with the number of the part.
    changes: Vec<(usize, Change)>,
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
        match delta {
            Delta::Begin => self.read(),
            Delta::Thoughts(thought) => {
                self.think(&thought);
                self.close_thought(USUAL_CLOSE);
            }
            Delta::Text { text, logprobs } => {
                self.held += &text;
                self.read();
                self.add_logprobs(&text, &logprobs);
            }
            Delta::Calls(calls) => {
                self.flush();
                for (id, call) in calls {
                    let (name, arguments) = (call.name, String::new());
                    self.begin(Part::Call {
                        id,
                        name,
                        arguments,
                    });
                    self.grow(&call.arguments);
                    self.end();
                }
            }
            Delta::End { .. } => {
                self.flush();
                // Clients read the first part, so there must be one.
                if self.all.is_empty() {
                    self.begin(text_part());
                }
                self.end();
            }
        }
        std::mem::take(&mut self.changes)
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
    fn read(&mut self) {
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
            self.think(&thought);
            if let Some(rest) = self.held.strip_prefix(CLOSE) {
                self.held = rest.to_owned();
                self.close_thought(CLOSE);
                self.place = Place::Between;
            }
        }
        if self.place == Place::Between {
            let space = self.held.len() - self.held.trim_start().len();
            let space: String = self.held.drain(..space).collect();
            self.close_thought(&space);
            if !self.held.is_empty() {
                self.place = Place::Text;
            }
        }
        if self.place == Place::Text && !self.held.is_empty() {
            if !matches!(self.all.last(), Some(Part::Text { .. })) {
                self.begin(text_part());
            }
            let text = std::mem::take(&mut self.held);
            self.grow(&text);
        }
    }

    fn think(&mut self, thought: &str) {
        if self.all.is_empty() {
            let (text, close) = Default::default();
            self.begin(Part::Thought { text, close });
        }
        self.grow(thought);
    }

    fn close_thought(&mut self, more: &str) {
        if self.all.is_empty() {
            self.think("");
        }
        if let Some(Part::Thought { close, .. }) = self.all.last_mut() {
            *close += more;
        }
    }

    /// Nothing follows that could complete a mark, so held text is what it seems.
    fn flush(&mut self) {
        let held = std::mem::take(&mut self.held);
        match self.place {
            Place::Thought if !held.is_empty() => self.think(&held),
            Place::Begin if !held.is_empty() => {
                self.place = Place::Text;
                self.held = held;
                self.read();
            }
            _ => {}
        }
    }

    fn begin(&mut self, part: Part) {
        self.end();
        self.is_open = true;
        self.all.push(part);
        self.changes.push((self.all.len() - 1, Change::Begins));
    }

    fn grow(&mut self, more: &str) {
        let Some(part) = self.all.last_mut().filter(|_| !more.is_empty()) else {
            return;
        };
        let (Part::Thought { text, .. }
        | Part::Text { text, .. }
        | Part::Call {
            arguments: text, ..
        }) = part;
        *text += more;
        self.changes
            .push((self.all.len() - 1, Change::Grows(more.to_owned())));
    }

    fn end(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.changes.push((self.all.len() - 1, Change::Ends));
        }
    }
}

fn text_part() -> Part {
    let (text, logprobs) = Default::default();
    Part::Text { text, logprobs }
}
