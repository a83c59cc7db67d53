//! Merges the examples that have the same input, for tasks whose target may span several rows.

use std::collections::HashMap;

use tina_reward::{CommaStyle, ReferenceAnswer, task::TaskName};

use crate::{Example, rows::Row};

/// Merges examples that have the same prompt into the first of them.
pub(crate) fn merge(examples: Vec<Example>, task: TaskName, comma: CommaStyle) -> Vec<Example> {
    let mut places: HashMap<(Vec<String>, Row), usize> = HashMap::new();
    let mut merged: Vec<(Example, Vec<ReferenceAnswer>)> = Vec::new();
    for example in examples {
        let turns = example.earlier.iter().map(|turn| turn.text().to_owned());
        let texts = turns.chain([example.prompt.clone()]).collect();
        let key = (texts, example.template_variables.clone());
        let place = *places.entry(key).or_insert(merged.len());
        match merged.get_mut(place) {
            Some((_, others)) => others.push(example.answer),
            None => merged.push((example, Vec::new())),
        }
    }
    let finish = |(mut example, others): (Example, Vec<ReferenceAnswer>)| {
        if !others.is_empty() {
            let all = [&example.answer]
                .into_iter()
                .chain(&others)
                .flat_map(ReferenceAnswer::each);
            let texts = all
                .map(|answer| answer.text().to_owned())
                .filter(|text| !text.is_empty());
            example.answer = ReferenceAnswer::any_of(&task.task().merge(texts.collect()), comma);
            example.target.take_if(|_| example.answer.each().len() > 1);
        }
        example
    };
    merged.into_iter().map(finish).collect()
}
