//! Tells the user how far a long read of a dataset has come.

use std::time::{Duration, Instant};

use crate::Source;

/// The time between two messages. A read that ends sooner reports nothing.
const INTERVAL: Duration = Duration::from_secs(5);

/// A callback for messages about loading progress and skipped examples.
pub type ProgressCallback<'a> = dyn Fn(String) + Sync + 'a;

pub struct ReadProgress<'a> {
    source: &'a Source,
    note: &'a ProgressCallback<'a>,
    examples: usize,
    noted: Instant,
}

impl<'a> ReadProgress<'a> {
    pub fn new(source: &'a Source, note: &'a ProgressCallback<'a>) -> Self {
        Self {
            source,
            note,
            examples: 0,
            noted: Instant::now(),
        }
    }

    /// Counts a batch of examples, and reports the total if the last message is old enough.
    pub fn add(&mut self, examples: usize) {
        self.examples += examples;
        if self.noted.elapsed() >= INTERVAL {
            let (source, examples) = (self.source, self.examples);
            (self.note)(format!("reading {source}: {examples} examples so far"));
            self.noted = Instant::now();
        }
    }
}
