//! Loads and validates everything about an evaluation that doesn't need a worker.

use std::{path::Path, sync::Arc};

use tina_config::RunConfig;
use tina_coordinator::evaluation::{EvaluationRun, FixedPolicies, FixedPolicy, WorkerSettings};
use tina_data::{
    Dataset, ProgressCallback,
    suites::{Suite, SuiteFinder},
};
use tina_model::{LoraConfig, TextModel};
use tina_results::{measure::Measure, summary::comparable};
use tina_reward::{Accuracy, Reward, RewardKind};
use tina_run::{ProgramIdentity, journal::cache_key, open::Run};

use super::{
    EvaluationOptions, SuiteExamples, adapters, caveats,
    options::OptionError,
    prompts::{SuitePrompts, make_answers_optional},
    report::EvaluationSpec,
    stored,
    subject::Subject,
};
use crate::EvalError;

pub(super) struct LoadedEvaluation {
    pub(super) run: EvaluationRun,
    pub(super) spec: EvaluationSpec,
    pub(super) examples: Vec<SuiteExamples>,
    pub(super) model_digest: Option<String>,
}

/// This function blocks.
pub(super) fn load(
    mut options: EvaluationOptions,
    note: &ProgressCallback<'_>,
) -> Result<LoadedEvaluation, EvalError> {
    let suites = find_suites(&options)?;
    let subject = Subject::open(&options, note)?;
    options.config = subject.config.clone();
    let stored_run = subject.run.as_ref();
    let mut text = subject.text.clone();
    let (names, policies) = load_adapters(&subject)?;

    let mut rendered = SuitePrompts::render(&options, stored_run, &suites, &mut text, note)?;
    choose_rewards(&mut options, &mut rendered)?;
    let options = &options;
    let prompts = &rendered.prompts;
    let mut caveats = caveats::of_templates(&subject, &suites)?;
    caveats.extend(rendered.caveats);
    let programs = programs_in_use(options);
    if options.is_scored {
        caveats.extend(caveats::of_programs(stored_run, &programs)?);
    }
    for warning in &caveats {
        note(format!("warning: {warning}"));
    }
    caveats.extend(caveats::of_evaluation(options, &subject, &suites, prompts)?);

    let data = Dataset::to_evaluate(prompts);
    let sizes = rendered.sizes;
    let max_tokens = fit_into_context(options.max_tokens, &text, &data, note)?;
    let adapters = names.iter().zip(&policies);
    let has_rows = prompts.iter().any(|prompt| prompt.row.is_some());
    let rows = has_rows.then(|| data.rows_digest());
    let benchmarks = &rendered.benchmarks;
    let fingerprint = stored::fingerprint(options, max_tokens, adapters, &sizes, benchmarks, rows);
    let settings = format!("{}{}", cache_key(&fingerprint), data.digest());
    let model_digest = subject.model_digest.as_deref();
    let folder = stored::folder(options, &sizes, &settings, model_digest, &programs);
    let mut config = config(options, max_tokens, &folder, &data);
    config.run.steps = names.len().saturating_sub(1) as u64;
    let config = Arc::new(config);

    let spec = EvaluationSpec {
        config: config.clone(),
        prompt: options.prompt,
        reply_format: Arc::new(text.tokenizer.reply_format().clone()),
        names,
        digests: policies.iter().map(|one| one.version.digest).collect(),
        caveats,
        run_measure: run_measure(options, stored_run, &programs)?,
        suites: sizes,
        prompts: data.held_out(usize::MAX),
    };
    let run = EvaluationRun {
        config,
        fingerprint,
        text,
        data,
        policies: FixedPolicies::new(policies).ok_or(OptionError::NoAdapter)?,
        workers: WorkerSettings {
            launch: options.launch,
            run_follows: false,
        },
        required_model_digest: subject.required_model_digest,
    };
    Ok(LoadedEvaluation {
        run,
        spec,
        examples: rendered.examples,
        model_digest: subject.model_digest,
    })
}

/// Batch inference loses its rewards only now, because they decide which rows are held out.
fn choose_rewards(
    options: &mut EvaluationOptions,
    prompts: &mut SuitePrompts,
) -> Result<(), EvalError> {
    options.own_rewards = prompts.choose_scorers(options)?;
    if !options.is_scored {
        make_answers_optional(&mut options.config);
        options.config.reward.clear();
    }
    Ok(())
}

/// Returns the names of the adapters, and the adapters in the same order.
fn load_adapters(subject: &Subject) -> Result<(Vec<String>, Vec<FixedPolicy>), EvalError> {
    let lora = LoraConfig::from(&subject.config.lora);
    let adapters = adapters::load(&subject.adapters, &lora, &subject.text.config)?;
    Ok(adapters.into_iter().unzip())
}

fn programs_in_use(options: &EvaluationOptions) -> ProgramIdentity {
    if options.own_rewards {
        stored::scoring_programs(&options.config)
    } else {
        ProgramIdentity::default()
    }
}

fn find_suites(options: &EvaluationOptions) -> Result<Vec<Suite>, EvalError> {
    let finder = SuiteFinder {
        folder: options.suite_dir.as_deref(),
        download: options.download,
        benchmark_style: options.benchmark_prompt,
        file_style: options.prompt,
    };
    Ok(finder.find_all(&options.suites)?)
}

/// Returns the measure of the run's own evaluations, if they have the rewards of this one.
fn run_measure(
    options: &EvaluationOptions,
    run: Option<&Run>,
    programs: &ProgramIdentity,
) -> Result<Measure, EvalError> {
    let Some(journal) = run.and_then(Run::journal) else {
        return Ok(Measure::default());
    };
    let earlier = ProgramIdentity::from_json(&journal.program_digests()?);
    let mut sets = options.run.iter().flat_map(|given| &given.sets);
    let is_overridden = sets.any(|set| set.starts_with("reward") || set.starts_with("eval.reward"));
    if !options.own_rewards
        || is_overridden
        || programs.has_other_eval_program(&earlier, &options.config)
    {
        return Ok(Measure::default());
    }
    Ok(Measure::from_evals(comparable(&journal.evals()?)))
}

/// Lowers the completion limit `wanted` to what the model's context leaves after the longest prompt.
fn fit_into_context(
    wanted: u32,
    text: &TextModel,
    data: &Dataset,
    note: &ProgressCallback<'_>,
) -> Result<u32, OptionError> {
    let room = text.config.max_positions;
    let longest = data.longest_prompt();
    let left = u32::try_from(room.saturating_sub(longest)).unwrap_or(u32::MAX);
    if left == 0 {
        return Err(OptionError::PromptTooLong {
            prompt: longest,
            context: room,
        });
    }
    let max_tokens = wanted.min(left);
    if max_tokens < wanted {
        note(format!(
            "completions end after {max_tokens} tokens instead of {wanted}: the model's context is \
             {room} tokens, and the longest prompt takes {longest}"
        ));
    }
    Ok(max_tokens)
}

/// Returns the run's config with the evaluation's directory, sampling parameters and verifier.
fn config(
    options: &EvaluationOptions,
    max_tokens: u32,
    folder: &Path,
    data: &Dataset,
) -> RunConfig {
    let mut config = options.config.clone();
    let text = |part: Option<&Path>| part.map_or_else(String::new, |p| p.display().to_string());
    config.run.dir = text(folder.parent());
    config.run.name = text(folder.file_name().map(Path::new));
    // The time and cost limits apply to training only.
    (config.run.max_hours, config.cost.budget_usd) = (None, None);

    config.sampling.max_tokens = Some(max_tokens);
    // Each prompt carries its own grammar, so clear the global constraints.
    config.sampling.choices.clear();
    (config.sampling.regex, config.sampling.schema) = (None, None);
    config.sampling.top_k = 0;
    config.sampling.min_p = 0.0;
    let eval = &mut config.eval;
    eval.examples = Some(data.held_out(usize::MAX).len());
    eval.suites.clear();
    eval.samples = options.samples;
    eval.temperature = options.temperature;
    eval.top_p = Some(options.top_p);
    eval.max_tokens = Some(max_tokens);
    (eval.before, eval.after, eval.every) = (true, true, 1);
    if options.own_rewards {
        return config;
    }
    config.environment.command.clear();
    config.data.task = None;
    let verifier = Reward::from(RewardKind::Accuracy(Accuracy {
        verifier: None,
        after: Vec::new(),
        compat: None,
    }));
    eval.reward = Some(verifier.name.clone());
    config.reward = vec![verifier];
    config
}
