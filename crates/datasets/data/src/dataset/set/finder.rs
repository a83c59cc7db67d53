//! Finds a recorded step's prompts in the dataset, which has the rows that the journal lacks.

use std::{collections::HashMap, sync::Arc};

use super::Dataset;
use crate::Prompt;

/// The training prompts of a dataset, by the ids of their examples.
pub struct PromptFinder<'a> {
    data: &'a Dataset,
    /// Users may give several examples the same id.
    numbers: HashMap<&'a str, Vec<u32>>,
}

impl<'a> PromptFinder<'a> {
    pub fn new(data: &'a Dataset) -> Self {
        let mut numbers = HashMap::<_, Vec<u32>>::new();
        for &number in data.train.iter().flatten() {
            let id = data.prompts.id(number);
            numbers.entry(id).or_default().push(number);
        }
        Self { data, numbers }
    }

    /// Returns `None` if the example is gone, or now has another prompt. Its reference answer may have
    /// been corrected, so that only decides between examples that are otherwise alike.
    pub fn find(&self, example_id: &str, tokens: &[u32], reference: &str) -> Option<Arc<Prompt>> {
        let numbers = self.numbers.get(example_id)?.iter();
        let prompts = numbers.map(|number| self.data.prompt(*number));
        let alike = prompts.filter(|prompt| prompt.tokens == tokens);
        alike.min_by_key(|prompt| prompt.reference.text() != reference)
    }
}
