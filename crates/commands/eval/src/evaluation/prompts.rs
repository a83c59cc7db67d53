//! Renders the examples of an evaluation's suites as prompts.

use std::sync::Arc;

use tina_config::{Answers, ExampleSource, RunConfig};
use tina_data::{
    Choices, DataError, Example, ProgressCallback, Prompt, PromptRenderer, Repairs, Source,
    first_rows_up_to, shows_choices,
    suites::{Suite, SuiteError},
};
use tina_model::TextModel;
use tina_reward::{ReferenceAnswer, RewardKind};
use tina_run::{examples, open::Run};

use super::{EvaluationOptions, options::OptionError};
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
    /// Whether the answer verifier scores the suite, whatever the run's rewards are.
    pub is_benchmark: bool,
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
    /// The names of the suites that are exempt from the evaluation's rewards.
    pub(super) benchmarks: Vec<String>,
    pub(super) caveats: Vec<String>,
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
        let base_model = text.clone();
        let run_renderer = PromptRenderer::new(run, text)?;

        let mut all = Self::default();
        for suite in suites {
            let name = &suite.name;
            let rendered = if suite.source.is_some() {
                all.read_file(options, suite, &base_model, note)?
            } else {
                let (prompts, kept) =
                    read_held_out(options, stored_run, suite, &run_renderer, note)?;
                all.examples.extend(kept);
                prompts
            };
            if rendered.is_empty() {
                return Err(SuiteError::NoExamples.in_suite(name).into());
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

    fn read_file(
        &mut self,
        options: &EvaluationOptions,
        suite: &Suite,
        base_model: &TextModel,
        note: &ProgressCallback<'_>,
    ) -> Result<Vec<Prompt>, EvalError> {
        let limit = options.limit.unwrap_or(usize::MAX);
        let mut config = options.config.clone();
        if !options.is_scored {
            make_answers_optional(&mut config);
            // With SFT, a conversation ends at its last trained reply. Rejection sampling keeps that,
            // and needs no answers.
            config.sft.steps = options.config.sft.steps;
            config.sft.from = ExampleSource::Own;
            config.data.pass_rate = None;
        }
        let rendered = suite.render(&config, base_model, limit)?;
        if !options.is_scored && lacks_choices(suite, &config, &rendered.prompts)? {
            return Err(OptionError::ChoicesWithoutAnswers(suite.name.clone()).into());
        }
        let is_benchmark = rendered.prompts.iter().all(|prompt| prompt.is_benchmark);
        if is_benchmark {
            self.benchmarks.push(suite.name.clone());
        } else if options.own_rewards && options.is_scored {
            note(format!(
                "{} is prompted and scored like the training set; if it is a math benchmark, use --prompt paper",
                suite.name
            ));
        }
        self.caveats.extend(rendered.caveats);

        if options.keeps_examples {
            let examples = rendered.examples.into_iter();
            self.examples.push(SuiteExamples {
                name: suite.name.clone(),
                examples: examples
                    .map(|one| (one, rendered.system_prompt.clone()))
                    .collect(),
                references: Vec::new(),
                is_benchmark,
            });
        }
        Ok(rendered.prompts)
    }

    /// Returns whether any suite needs the run's rewards. If none does, the answer verifier becomes the
    /// evaluation's only reward, so that no program or judge has to start. Without scoring, this returns
    /// true, so that the verifier isn't added either.
    pub(super) fn choose_scorers(
        &mut self,
        options: &EvaluationOptions,
    ) -> Result<bool, EvalError> {
        let has_only_benchmarks = self.benchmarks.len() == self.sizes.len();
        if !options.is_scored || !options.own_rewards || has_only_benchmarks {
            self.benchmarks.clear();
            for prompt in &mut self.prompts {
                prompt.is_benchmark = false;
            }
            return Ok(!options.is_scored);
        }

        if let Some(first) = self.benchmarks.first() {
            if options.config.has_environment() {
                return Err(SuiteError::WithEnvironment.in_suite(first).into());
            }
            self.caveats.push(format!(
            "The run's reward doesn't apply to benchmarks ({}). They have the {}'s prompt and the answer verifier.",
            self.benchmarks.join(", "),
            options.benchmark_prompt.as_str()
        ));
        }
        Ok(true)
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

/// Removes whatever would require a row to have a reference answer. A reward for tool calls stays, because
/// it puts a row's tools into its prompt.
pub(super) fn make_answers_optional(config: &mut RunConfig) {
    config
        .reward
        .retain(|reward| matches!(reward.kind, RewardKind::ToolCall(_)));
    config.eval.reward = None;
    config.sft.steps = 0;
    config.data.answer = Answers::Any;
    config.data.balance_labels = false;
}

/// Whether some are multiple-choice rows whose prompts don't list the choices. The reader recognizes such
/// rows by their answers, so this asks it about rows that all have the same one.
fn lacks_choices(suite: &Suite, config: &RunConfig, prompts: &[Prompt]) -> Result<bool, DataError> {
    const FIELD: &str = "placeholder";
    let is_bare = |one: &Prompt| one.reference.text().is_empty() && !shows_choices(&one.text);
    let Some(source) = &suite.source else {
        return Ok(false);
    };
    if !prompts.iter().any(is_bare) {
        return Ok(false);
    }

    let data = &config.data;
    let repairs = Repairs::from_list(&data.repairs).with_encoding(data.encoding.as_deref())?;
    let files = source.parse::<Source>()?.files()?;
    let read = first_rows_up_to(&files, repairs, prompts.len())?;
    let mut rows = Vec::new();
    for (mut row, prompt) in read.rows.into_iter().zip(prompts) {
        if is_bare(prompt) {
            row.insert(FIELD.to_owned(), 1.into());
            rows.push(row);
        }
    }
    Ok(Choices::named_by(&rows, FIELD).is_some())
}

fn grammar_in_run(prompt: &Prompt, run: &RunConfig) -> String {
    match &*prompt.grammar {
        "" => run.grammar(),
        grammar => grammar.to_owned(),
    }
}

/// Returns the prompts of the run's held-out set, and also its examples if `keeps_examples` is set.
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
        None => examples::read_for_new_run(config, renderer, note)?.held_out(limit),
    };
    prompts.truncate(limit);

    let mut kept = None;
    if options.keeps_examples {
        let data = match stored_run {
            Some(stored) => stored.dataset(renderer, note)?,
            None => examples::read_for_new_run(config, renderer, note)?,
        };
        let references = data.train().map(|prompt| prompt.reference.clone());
        kept = Some(SuiteExamples {
            name: suite.name.clone(),
            examples: data.examples_of(&prompts, config, renderer)?,
            references: references.collect(),
            is_benchmark: false,
        });
    }
    let prompts = prompts.into_iter().map(Arc::unwrap_or_clone).collect();
    Ok((prompts, kept))
}
