//! Summarizes a dataset in one pass, without keeping every example in memory.

use std::{
    collections::{HashMap, HashSet},
    hash::{DefaultHasher, Hash, Hasher as _},
};

use tina_config::BadRows;
use tina_data::{
    Example, ProgressCallback, ReadProgress, RowFormat, Source, SourceExamples, stream_examples,
};
use tina_reward::ReferenceAnswer;

use crate::{
    DetectError,
    examples::{earlier_texts, has_earlier_replies},
};

/// The size at which the sample is halved. A smaller dataset is examined whole.
const MAX_SAMPLE: usize = 100_000;
/// The sample has an example of each of this many different answers, so that it misses no label.
const KEPT_ANSWERS: usize = 1_000;
/// Text has fewer bytes per token than this, so a longer text can't fit, and needs no tokenizing.
const BYTES_PER_TOKEN: usize = 8;
/// The number of oversized examples that stand in for a dataset that has no others.
const MAX_OVERSIZED: usize = 100;

/// What the config depends on. Examples that are far too long for the model are left out, because
/// one stray cell must not change how all the others are trained on.
pub(crate) struct Survey {
    /// The source's report, with a sample of its examples.
    pub(crate) read: SourceExamples,
    /// Every reference answer.
    pub(crate) targets: Vec<String>,
    /// The number of examples that differ in their conversation.
    pub(crate) distinct: usize,
    /// The number of examples whose conversation an earlier one has with another answer.
    pub(crate) conflicting: usize,
    pub(crate) different_answers: usize,
    pub(crate) has_oversized_answers: bool,
}

impl Survey {
    /// Reads the dataset, skipping invalid rows. `room` is the number of tokens that a prompt may
    /// have, and also an answer.
    pub(crate) fn read(
        source: &Source,
        format: &RowFormat,
        room: usize,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, DetectError> {
        let max_bytes = BYTES_PER_TOKEN * room;
        let (mut tally, mut oversized) = (Tally::default(), Vec::new());
        let mut has_oversized_answers = false;
        let mut progress = ReadProgress::new(source, note);
        let read = stream_examples(source, format, BadRows::Skip, &mut |examples, _| {
            progress.add(examples.len());
            for mut example in examples {
                // Test cases may be huge, and say nothing about the length of a completion.
                if !format.needs_answer {
                    example.answer = ReferenceAnswer::default();
                }
                let [prompt, answer] = lengths(&example);
                has_oversized_answers |= answer > max_bytes;
                if prompt.max(answer) <= max_bytes {
                    tally.add(example);
                } else if oversized.len() < MAX_OVERSIZED {
                    oversized.push(example);
                }
            }
            Ok(())
        })?;
        if tally.sample.is_empty() {
            oversized.into_iter().for_each(|example| tally.add(example));
        }
        let examples = tally
            .sample
            .into_iter()
            .map(|(_, example)| example)
            .collect();
        Ok(Self {
            read: SourceExamples { examples, ..read },
            targets: tally.targets,
            distinct: tally.conversations.len(),
            conflicting: tally.conflicting,
            different_answers: tally.answers.len(),
            has_oversized_answers,
        })
    }
}

/// Returns the bytes of an example's conversation, and of its longest answer.
fn lengths(example: &Example) -> [usize; 2] {
    let earlier: usize = example.earlier.iter().map(|turn| turn.text().len()).sum();
    let answers = example
        .answer
        .each()
        .iter()
        .map(|answer| answer.text().len());
    let reasoning = example.reasoning.as_ref().map_or(0, String::len);
    [
        earlier + example.prompt.len(),
        reasoning + answers.max().unwrap_or(0),
    ]
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Counts all examples, and keeps a uniform sample of them together with the unusual ones.
#[derive(Default)]
struct Tally {
    /// Each example with its level. Half of the examples reach level 1, a quarter level 2, and so on.
    sample: Vec<(u32, Example)>,
    /// The level that an example needs to stay in the sample.
    threshold: u32,
    seen: usize,
    targets: Vec<String>,
    /// The hash of each conversation, with that of its first answer.
    conversations: HashMap<u64, u64>,
    conflicting: usize,
    /// The number of different answers that aren't plain numbers.
    non_numbers: usize,
    answers: HashSet<u64>,
    /// The largest [`lengths`] so far, and the length of the longest tool list.
    longest: [usize; 3],
    has_replies: bool,
}

impl Tally {
    fn add(&mut self, example: Example) {
        let conversation = (
            &example.question,
            &example.tool_chat,
            &example.template_variables,
            earlier_texts(&example),
        );
        let answer = hash(example.answer.text());
        let first_answer = self
            .conversations
            .entry(hash(conversation))
            .or_insert(answer);
        self.conflicting += usize::from(*first_answer != answer);
        let targets = example.answer.each().iter();
        self.targets
            .extend(targets.map(|answer| answer.text().to_owned()));
        self.seen += 1;
        let level = if self.is_unusual(&example) {
            u32::MAX
        } else {
            hash(self.seen).trailing_zeros()
        };
        if level >= self.threshold {
            self.sample.push((level, example));
        }
        if self.sample.len() > MAX_SAMPLE {
            self.threshold += 1;
            self.sample.retain(|(level, _)| *level >= self.threshold);
        }
    }

    /// Records what is new about an example, and returns whether the config could depend on it.
    fn is_unusual(&mut self, example: &Example) -> bool {
        let is_new_answer = self.answers.insert(hash(example.answer.text()));
        let mut is_unusual = is_new_answer && self.answers.len() <= KEPT_ANSWERS;
        if is_new_answer && example.answer.text().parse::<f64>().is_err() {
            self.non_numbers += 1;
            is_unusual |= self.non_numbers <= KEPT_ANSWERS;
        }
        let [prompt, answer] = lengths(example);
        let tools = example.tool_chat.as_ref();
        let tools = tools.map_or(0, |chat| chat.tools.text().len());
        for (longest, length) in self.longest.iter_mut().zip([prompt, answer, tools]) {
            is_unusual |= length > *longest;
            *longest = length.max(*longest);
        }
        if !self.has_replies && has_earlier_replies(example) {
            (self.has_replies, is_unusual) = (true, true);
        }
        is_unusual
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_is_bounded_and_even_and_keeps_rare_labels_and_the_longest_prompt() {
        let mut tally = Tally::default();
        let count = 5 * MAX_SAMPLE / 2;
        for index in 0..count {
            let (question, label) = match index {
                123_457 => (index.to_string(), "rare"),
                234_567 => ("long ".repeat(50), "odd"),
                _ => (index.to_string(), ["even", "odd"][index % 2]),
            };
            tally.add(Example {
                prompt: question.clone(),
                question,
                answer: ReferenceAnswer::read(label),
                ..Example::default()
            });
        }
        assert_eq!(
            (tally.conversations.len(), tally.targets.len()),
            (count, count)
        );
        let kept = |is: &dyn Fn(&Example) -> bool| {
            tally
                .sample
                .iter()
                .filter(|(_, example)| is(example))
                .count()
        };
        assert!((MAX_SAMPLE / 2..=MAX_SAMPLE).contains(&tally.sample.len()));
        assert_eq!(kept(&|example| example.answer.text() == "rare"), 1);
        assert_eq!(kept(&|example| example.prompt.starts_with("long")), 1);
        let odd = kept(&|example| example.answer.text() == "odd") as f64;
        assert!((odd / tally.sample.len() as f64 - 0.5).abs() < 0.01);
    }
}
