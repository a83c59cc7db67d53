//! Renders the examples of an evaluation's suites as prompts.

use std::sync::Arc;

use tina_config::RunConfig;
use tina_data::{Dataset, Example, ProgressCallback, Prompt, PromptRenderer};
use tina_model::TextModel;
use tina_reward::ReferenceAnswer;
use tina_run::open::Run;

use super::{
    EvaluationOptions, PromptStyle,
    suites::{self, Suite, SuiteError},
};
use crate::EvalError;

/// The suffix added to a suite's name when the suite is sampled without the run's constrained
/// decoding. Stored evaluations are identified by this text, so it must not change.
const UNCONSTRAINED: &str = " without form";

/// The examples of a suite, kept for evaluating another model on them.
#[derive(Clone, Debug)]
pub struct SuiteExamples {
    pub name: String,
    /// Each example with its system message.
    pub examples: Vec<(Example, Option<String>)>,
    /// The reference answers of the training set. The list is empty unless the suite is the run's
    /// held-out set.
    pub references: Vec<ReferenceAnswer>,
}

/// The prompts of all suites, in order.
#[derive(Default)]
pub(super) struct SuitePrompts {
    /// Each id is prefixed with the name of its suite.
    pub(super) prompts: Vec<Prompt>,
    /// The name of each suite, and its number of prompts.
    pub(super) sizes: Vec<(String, usize)>,
    /// This is empty unless `keeps_examples` is set.
    pub(super) examples: Vec<SuiteExamples>,
}

impl SuitePrompts {
    pub(super) fn render(
        options: &EvaluationOptions,
        stored_run: Option<&Run>,
        suites: &[Suite],
        text: &mut TextModel,
        note: &ProgressCallback<'_>,
    ) -> Result<Self, EvalError> {
        let run = &options.config;
        // The paper evaluates with the base model's chat template, whichever one training used.
        let mut for_benchmarks = run.clone();
        if options.prompt == PromptStyle::Paper && text.chat.is_some() {
            for_benchmarks.data.chat_template = None;
        }
        let mut base_text = text.clone();
        let benchmark_renderer = PromptRenderer::new(&for_benchmarks, &mut base_text)?;
        let run_renderer = PromptRenderer::new(run, text)?;

        let mut all = Self::default();
        for suite in suites {
            let name = &suite.name;
            let (rendered, kept) = match &suite.source {
                Some(source) => read_benchmark(options, suite, source, &benchmark_renderer)?,
                None => read_held_out(options, stored_run, suite, &run_renderer, note)?,
            };
            all.examples.extend(kept);
            if rendered.is_empty() {
                return Err(SuiteError::NoExamples.in_suite(name));
            }

            // A run that uses constrained decoding is evaluated both with and without the constraint.
            let is_constrained = |prompt| !grammar_in_run(prompt, run).is_empty();
            if suite.source.is_none() && rendered.iter().any(is_constrained) {
                all.add(name.clone(), &rendered, |prompt| {
                    grammar_in_run(prompt, run)
                });
                all.add(format!("{name}{UNCONSTRAINED}"), &rendered, |_| {
                    String::new()
                });
            } else {
                if !run.grammar().is_empty() {
                    note(format!(
                        "{name} is sampled without constrained decoding: sampling.choices, sampling.regex and \
                         sampling.schema only apply to the held-out suite"
                    ));
                }
                all.add(name.clone(), &rendered, |_| String::new());
            }
        }
        Ok(all)
    }

    fn add(&mut self, name: String, prompts: &[Prompt], grammar: impl Fn(&Prompt) -> String) {
        self.prompts.extend(prompts.iter().map(|prompt| Prompt {
            id: format!("{name}/{}", prompt.id),
            grammar: grammar(prompt),
            ..prompt.clone()
        }));
        self.sizes.push((name, prompts.len()));
    }
}

fn grammar_in_run(prompt: &Prompt, run: &RunConfig) -> String {
    match &*prompt.grammar {
        "" => run.grammar(),
        grammar => grammar.to_owned(),
    }
}

/// Returns the prompts of a suite in a file, and also its examples if `keeps_examples` is set.
fn read_benchmark(
    options: &EvaluationOptions,
    suite: &Suite,
    source: &str,
    renderer: &PromptRenderer<'_>,
) -> Result<(Vec<Prompt>, Option<SuiteExamples>), EvalError> {
    let system = match options.prompt {
        PromptStyle::Config => options.config.data.system_prompt.clone(),
        PromptStyle::Paper => None,
    };
    let limit = options.limit.unwrap_or(usize::MAX);
    let examples = suites::read(suite, source, &options.config, options.prompt, limit)?;
    let prompts = examples
        .iter()
        .map(|one| renderer.render_as(one, system.as_deref()));
    let prompts = prompts.collect::<Result<_, _>>()?;

    let examples = examples.into_iter().map(|one| (one, system.clone()));
    let kept = options.keeps_examples.then(|| SuiteExamples {
        name: suite.name.clone(),
        examples: examples.collect(),
        references: Vec::new(),
    });
    Ok((prompts, kept))
}

/// Works like [`read_benchmark`], for the run's held-out set.
fn read_held_out(
    options: &EvaluationOptions,
    stored_run: Option<&Run>,
    suite: &Suite,
    renderer: &PromptRenderer<'_>,
    note: &ProgressCallback<'_>,
) -> Result<(Vec<Prompt>, Option<SuiteExamples>), EvalError> {
    let config = &options.config;
    let limit = options.limit.unwrap_or(usize::MAX);
    let mut prompts = match stored_run {
        Some(stored) => stored.held_out(renderer, note)?,
        None => Dataset::read_again(config, renderer, note, None)?.held_out(limit),
    };
    prompts.truncate(limit);

    let mut kept = None;
    if options.keeps_examples {
        let data = match stored_run {
            Some(stored) => stored.dataset(renderer, note)?,
            None => Dataset::read_again(config, renderer, note, None)?,
        };
        let references = data.train().map(|prompt| prompt.reference.clone());
        kept = Some(SuiteExamples {
            name: suite.name.clone(),
            examples: data.examples_of(&prompts, config, renderer)?,
            references: references.collect(),
        });
    }
    let prompts = prompts.into_iter().map(Arc::unwrap_or_clone).collect();
    Ok((prompts, kept))
}
