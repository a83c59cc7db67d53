//! Prints the result of a run that has ended, as text and as JSON.

use std::io::{self, IsTerminal as _};

use serde_json::{Value, json};
use tina_base::shell;
use tina_config::{AdapterName, RunConfig};
use tina_coordinator::RunSummary;
use tina_proto::v1::TaskMetric;
use tina_results::{
    answers::{labels_text, sources_text},
    measure::Measure,
    statistics::Estimate,
    summary::{accuracy_of, reward_of},
    task_metrics, words,
};
use tina_run::{EndReason, folder::JOURNAL_FILE, journal::JournalReader};

use super::RunArgs;
use crate::{Failure, invocation, shutdown::Stopped};

/// Prints the summary of a run that finished or was stopped.
pub(super) fn finish(
    summary: &RunSummary,
    config: &RunConfig,
    args: &RunArgs,
) -> Result<(), Failure> {
    let json = args.json;
    if let Some(why) = &summary.unsaved {
        eprintln!(
            "The run's latest state is only on this machine, not in run.store: {why}\n\
             When that is fixed, save it with: {}",
            invocation::resume_command()
        );
    }
    if !json {
        print_summary(summary, config, args.stop_after);
    } else if summary.stopped_early {
        eprintln!(
            "Stopped early: {}. Resume {}",
            summary.end,
            super::how_to_resume(config, " ")
        );
    }
    // Scripts get the JSON summary even without --json, because their standard output isn't a
    // terminal.
    if json || !io::stdout().is_terminal() {
        println!("{}", report(summary, config));
    }
    if summary.stopped_early {
        return Err(Stopped.into());
    }
    Ok(())
}

/// Builds the JSON summary that is the last line of output.
fn report(summary: &RunSummary, config: &RunConfig) -> Value {
    let mean = |result: Option<Estimate>| result.map(|result| result.mean);
    let interval = |result: Option<Estimate>| result.map(|result| [result.low, result.high]);
    let adapter = summary.adapter.as_ref().map(|path| path.display());
    let by_name = |metrics: &[TaskMetric]| {
        let entries = metrics
            .iter()
            .map(|metric| (metric.name.clone(), metric.value));
        (!metrics.is_empty()).then(|| entries.collect::<Value>())
    };
    let has_accuracy = !config.has_rival_rewards() || run_measure(summary).has_accuracy();
    let mut accuracies = [
        summary.accuracy_before,
        summary.after_sft.as_ref().map(accuracy_of),
        summary.accuracy_after,
    ];
    if !has_accuracy {
        accuracies.fill(None);
    }
    let [before, after_sft, after] = accuracies;
    let mut report = json!({
        "accuracy_before": mean(before),
        "accuracy_before_interval": interval(before),
        "accuracy_after_sft": mean(after_sft),
        "accuracy_after": mean(after),
        "accuracy_after_interval": interval(after),
        "reward_before": mean(summary.reward_before),
        "reward_after": mean(summary.reward_after),
        "eval_reward": config.eval.reward,
        "labels": if has_accuracy { &summary.labels[..] } else { &[] },
        "sources": if has_accuracy { &summary.sources[..] } else { &[] },
        "suites": summary.suites,
        "metrics_before": by_name(&summary.metrics_before),
        "metrics_after": by_name(&summary.metrics_after),
        "held_out_loss": summary.held_out_loss,
        "teacher_kl": summary.teacher_kl,
        "caveats": summary.caveats,
        "steps": summary.steps,
        "seconds": (summary.seconds * 10.0).round() / 10.0,
        "tokens": summary.tokens,
        "cost_usd": (summary.cost_usd * 1e6).round() / 1e6,
        "end": summary.end.to_wire(),
        "adapter": adapter.map(|path| path.to_string()),
    });
    // Omit empty optional fields, because only some runs have partial credit, labels, a task, SFT or a teacher.
    let is_empty = |value: &Value| value.is_null() || value == &json!([]);
    let optional = [
        "accuracy_after_sft",
        "reward_before",
        "reward_after",
        "labels",
        "sources",
        "suites",
        "metrics_before",
        "metrics_after",
        "held_out_loss",
        "teacher_kl",
        "caveats",
    ];
    if let Value::Object(fields) = &mut report {
        fields.retain(|name, value| !optional.contains(&&**name) || !is_empty(value));
    }
    report
}

/// Prints the human-readable summary of a run, and commands to try next.
fn print_summary(summary: &RunSummary, config: &RunConfig, stop_after: Option<u64>) {
    println!();
    if summary.end != EndReason::Finished {
        println!("{}", summary.end.sentence());
    }
    if summary.stopped_early {
        println!(
            "Stopped after step {} of {}; everything is saved. Resume {}",
            summary.steps,
            summary.planned_steps,
            super::how_to_resume(config, "\n  ")
        );
    } else {
        println!(
            "{} in {}, {} tokens sampled{}",
            words::steps(summary.steps),
            words::clock(summary.seconds),
            summary.tokens,
            words::cost(", ", summary.cost_usd)
        );
        print_inherited_steps(summary);
        if let Some(step) = stop_after.filter(|step| *step < summary.planned_steps) {
            let planned = summary.planned_steps;
            println!("--stop-after {step}: --resume without it trains all {planned} steps.");
        }
        if let Some(kl) = summary.teacher_kl {
            println!(
                "Teacher KL: {:.3} in step {}, {:.3} in step {} (nats per token)",
                kl.first, kl.first_step, kl.last, kl.last_step
            );
        }
        if summary.eval_examples > 0 {
            print_results(summary, config, run_measure(summary));
            for caveat in &summary.caveats {
                println!("{caveat}");
            }
        }
        if let Some(loss) = summary.held_out_loss {
            println!("Held-out loss: {loss:.3}");
        }
    }
    print_next_commands(summary, config);
}

fn print_next_commands(summary: &RunSummary, config: &RunConfig) {
    let Some(adapter) = &summary.adapter else {
        return;
    };
    let source = config.data.source.as_deref().unwrap_or_default();
    let question = if source.starts_with("arithmetic:") {
        "What is 17 + 5?"
    } else {
        "your question"
    };
    let tina = invocation::program();
    let adapter = shell::short_path(adapter).display().to_string();
    let folder = shell::short_path(&summary.run_dir).display().to_string();
    let run = shell::argument(&folder);
    println!("The adapter, in PEFT's format: {adapter}");

    let mut model = run.clone();
    if let Some(best) = &summary.earlier_best {
        model = shell::argument(&format!("{folder}@{}", AdapterName::Best));
        println!(
            "That is the last adapter. The commands below use the best, which is that of step {}: {}. \
             That figure is optimistic, because it selected the adapter.",
            best.step,
            words::result(best, run_measure(summary))
        );
    }

    // Every model can be exported to a folder, but not every tokenizer fits a GGUF file.
    let merged = shell::argument(&format!("{}-merged", config.run.name));
    println!(
        "View the run in a browser:\n  {tina} show {run}\n\
         Chat with the trained model:\n  {tina} sample {model} \"{question}\"\n\
         Serve it, for a browser and via the OpenAI API:\n  {tina} serve {model}\n\
         Export it for transformers and vLLM (or to a .gguf file, for llama.cpp and Ollama):\n  {tina} export {model} --out {merged}"
    );
}

fn print_inherited_steps(summary: &RunSummary) {
    let Ok(Some(journal)) = JournalReader::open(&summary.run_dir.join(JOURNAL_FILE)) else {
        return;
    };
    match journal.inherited_steps().unwrap_or(0) {
        0 => {}
        steps if steps < summary.steps => {
            println!("That includes {} of the parent run.", words::steps(steps))
        }
        _ => println!(
            "The fork has trained nothing, because its parent's steps count towards run.steps and the \
             other limits. Raise them, and add --resume."
        ),
    }
}

/// A run whose journal can't be read any more still gets its summary.
fn run_measure(summary: &RunSummary) -> Measure {
    let journal = JournalReader::open(&summary.run_dir.join(JOURNAL_FILE));
    match journal.ok().flatten().map(|journal| journal.evals()) {
        Some(Ok(evals)) => Measure::for_run(&evals),
        _ => Measure::default(),
    }
}

/// Prints the results on the held-out examples before and after training.
fn print_results(summary: &RunSummary, config: &RunConfig, measure: Measure) {
    let by_reward = config
        .doubtful_eval_reward()
        .map(|name| format!(" (by the reward {name:?})"));
    let by_reward = by_reward.unwrap_or_default();
    let after_sft = summary.after_sft.as_ref();
    let print = |what: &str,
                 results: [Option<Estimate>; 2],
                 between: Option<Estimate>,
                 words: fn(Estimate) -> String| {
        let [before, after] = results.map(|one| one.map_or("not measured".to_owned(), words));
        let after = match between {
            Some(between) => format!("{} after SFT, {after} after RL", words(between)),
            None => format!("{after} after"),
        };
        let problems = summary.eval_examples;
        println!(
            "{what}{by_reward} on {problems} held-out examples: {before} before training, {after}"
        );
    };
    let accuracies = [summary.accuracy_before, summary.accuracy_after];
    if measure.is_graded() {
        let rewards = [summary.reward_before, summary.reward_after];
        print(
            "Mean reward",
            rewards,
            after_sft.and_then(reward_of),
            words::number,
        );
    }
    let has_correct = summary.accuracy_after.is_some_and(|after| after.mean > 0.0);
    if !measure.is_graded() || measure.has_accuracy() && has_correct {
        print(
            "Accuracy",
            accuracies,
            after_sft.map(accuracy_of),
            words::percent,
        );
    }
    for after in task_metrics::overall(&summary.metrics_after) {
        let before = summary
            .metrics_before
            .iter()
            .find(|one| one.name == after.name);
        let before = before.map_or("not measured".to_owned(), task_metrics::value_text);
        let (title, after) = (
            task_metrics::title(&after.name),
            task_metrics::value_text(after),
        );
        println!("{title}: {before} before training, {after} after");
    }
    if !measure.has_accuracy() {
        return;
    }
    if let Some(sources) = sources_text(&summary.sources) {
        println!("Accuracy per dataset: {sources}");
    }
    if let Some(labels) = labels_text(&summary.labels) {
        println!("Correct per label: {labels}");
    }
}
