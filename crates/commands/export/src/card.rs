//! Generates the model card (README.md) from the run's config and its journal, the database of
//! steps and evaluations.

mod conditions;
mod stage;
mod usage;

use tina_config::{
    OMITTED, RunConfig, TrainingStage, is_public_value, public_command, public_location,
};
use tina_metrics::Metric;
use tina_model::{Dtype, ModelSource, SamplingDefaults};
use tina_proto::v1::EvalRecord;
use tina_results::{
    advice::caveats,
    measure::Measure,
    summary::{accuracy_of, comparable},
    task_metrics,
    unscored::is_unscored_eval,
    words,
};
use tina_reward::{Reward, task::TaskName};
use tina_run::journal::JournalReader;

pub(crate) use self::stage::AdapterStage;
use crate::{ExportError, prompt::ExportPrompt, report::MergedWeights};

/// The name and the value of a row of the card's table.
type Row = (&'static str, String);

/// The kind of export that the model card describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExportKind {
    Folder,
    Gguf,
    Adapter,
}

/// How the exported adapter was trained.
#[derive(Clone, Copy)]
enum Method {
    Sft,
    Grpo,
    SftThenGrpo,
}

impl Method {
    fn description(self) -> &'static str {
        match self {
            Self::Sft => "supervised fine-tuning of",
            Self::Grpo => "reinforcement learning (GRPO) on",
            Self::SftThenGrpo => "supervised fine-tuning and then reinforcement learning (GRPO) on",
        }
    }

    fn tags(self) -> &'static str {
        match self {
            Self::Sft => "sft, ",
            Self::Grpo => "grpo, ",
            Self::SftThenGrpo => "sft, grpo, ",
        }
    }
}

pub(crate) struct ModelCard<'a> {
    /// The config that the run last started with.
    pub(crate) config: &'a RunConfig,
    pub(crate) trained: AdapterStage,
    /// The run's journal (the database of its steps and evaluations), or `None` if the file is
    /// missing.
    pub(crate) journal: Option<&'a JournalReader>,
    /// The training step at which the adapter was saved: 0 for the base model, and `None` if the
    /// adapter doesn't come from a step of the run.
    pub(crate) step: Option<u64>,
    /// Whether the adapter was merged into another base model than the one that it was trained on.
    pub(crate) is_on_other_model: bool,
    /// The caveat about held-out examples that an earlier stage was trained on.
    pub(crate) overlap: Option<String>,
    pub(crate) form: ExportKind,
    pub(crate) auto_class: &'a str,
    pub(crate) merged: Option<MergedWeights>,
    /// Whether the Modelfile leaves the chat template to the GGUF file.
    pub(crate) needs_new_ollama: bool,
    /// The name of the exported file or folder.
    pub(crate) name: String,
    pub(crate) prompt: &'a ExportPrompt,
    /// Whether the card's code sends a held-out example instead of a placeholder.
    pub(crate) quotes_example: bool,
    /// An adapter has no tokenizer if its base model is unavailable.
    pub(crate) has_tokenizer: bool,
    /// Whether the export has a chat template that carries the prompt.
    pub(crate) has_template: bool,
    /// The sampling parameters of the run's evaluations.
    pub(crate) sampling: SamplingDefaults,
    /// Whether the export's files have `sampling` as their defaults.
    pub(crate) has_sampling_defaults: bool,
}

impl ModelCard<'_> {
    pub(crate) fn text(&self) -> Result<String, ExportError> {
        let config = self.config;
        let base = self
            .repository()
            .unwrap_or_else(|| without_directory(&config.model.source));
        let adapter = format!("a LoRA adapter of rank {}", config.lora.rank);
        let mut made = match self.step {
            Some(0) => format!("{base}, the base model without training.\n"),
            _ if self.is_on_other_model => format!(
                "{base} with {adapter}. The adapter was trained on another base model, and this \
                 combination hasn't been evaluated.\n"
            ),
            _ if !self.is_of_training() => format!("{base} with {adapter}.\n"),
            _ => {
                let method = self.method().description();
                format!("{base}, trained with Tina: {method} {adapter}.\n")
            }
        };
        if let Some(warning) = self.merged.and_then(MergedWeights::warning) {
            made += &format!("\n**Warning:** {warning}\n");
        }

        let caveats = self.caveats()?;
        let rows: String = self
            .rows(&caveats)?
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("| {name} | {} |\n", value.replace('|', "\\|")))
            .collect();
        Ok(format!(
            "{}# {}\n\n{made}\n| | |\n|---|---|\n{rows}\n## Usage\n\n{}\n{}",
            self.front_matter(),
            config.run.name,
            self.usage().trim_end(),
            self.conditions(&caveats)?
        ))
    }

    fn method(&self) -> Method {
        if !self.trained.config.has_sft() {
            Method::Grpo
        } else if self.trained.stage.is_supervised() {
            Method::Sft
        } else {
            Method::SftThenGrpo
        }
    }

    /// Returns the step that ended SFT, if the adapter had RL steps after it.
    fn end_of_sft(&self) -> Option<u64> {
        let end = self.config.end_of_sft();
        end.filter(|end| self.step.is_none_or(|step| step > *end))
    }

    fn caveats(&self) -> Result<Vec<String>, ExportError> {
        let Some(journal) = self.journal else {
            return Ok(Vec::new());
        };
        let evals = journal.evals()?;
        let shown = [0, self.end_of_sft().unwrap_or(0), self.step.unwrap_or(0)];
        let mut sentences = caveats::of_steps(&evals, &shown);
        if let Some(step) = self.step
            && journal.is_selected(step)?
        {
            sentences.extend(caveats::selection(&evals));
        }
        sentences.extend(self.overlap.clone());
        let trained = journal.weight_type()?;
        if matches!(trained, Dtype::Blocks(_) | Dtype::W8A8) {
            sentences.push(format!(
                "The run loaded the base model as {}, and the export uses its stored weights. If these \
                 have another type, the results can differ.",
                trained.as_str()
            ));
        }
        if let Some(merged) = self.merged
            && merged.dtype.is_quantized()
        {
            sentences.push(format!(
                "The results were measured before quantizing to {}, which changes some answers.",
                merged.dtype
            ));
        }
        Ok(sentences)
    }

    fn conditions(&self, caveats: &[String]) -> Result<String, ExportError> {
        let Some(journal) = self.journal else {
            return Ok(String::new());
        };
        let step = self.step.unwrap_or(0);
        let warnings = conditions::warnings(self.config, journal, step, caveats)?;
        let earlier = conditions::earlier_settings(&self.trained, journal, self.step)?;
        Ok(warnings + &conditions::settings(&self.trained) + &earlier)
    }

    /// Whether the config comes from a training run. For an adapter exported without a run, the
    /// config has neither rewards nor an environment.
    fn is_of_training(&self) -> bool {
        !self.config.reward.is_empty() || self.config.has_environment()
    }

    /// Returns the program of the training environment, or an empty string if there was none.
    fn environment(&self) -> String {
        let command = self.trained.config.environment.command.iter();
        let mut words = public_command(&Vec::from_iter(command.map(String::as_str)));
        words.retain(|word| *word != OMITTED);
        words.join(" ")
    }

    /// Describes the distillation teacher, or returns an empty string if there was none.
    fn teacher(&self) -> String {
        let config = &self.trained.config;
        let teacher = &config.teacher;
        if !config.has_teacher() {
            return String::new();
        }
        let mut text = match (&teacher.url, &teacher.model) {
            // The teacher server's URL is useless to readers of the model card, so only the teacher
            // model's name is given.
            (Some(_), Some(name)) if is_public_value("teacher.model", name) => name.clone(),
            (Some(_), Some(name)) => without_directory(name),
            (Some(_), None) => "a remote model".to_owned(),
            (None, _) => without_directory(teacher.source.as_ref().unwrap_or(&config.model.source)),
        };
        if teacher.adapter.is_some() {
            text += ", with an adapter";
        }
        if teacher.system_prompt.is_some() {
            text += ", with its own system message";
        }
        text
    }

    /// Returns the base model's repository on the Hugging Face Hub, if it came from there.
    fn repository(&self) -> Option<String> {
        match self.config.model.source.parse() {
            Ok(ModelSource::Hub { repo, .. }) => Some(repo),
            _ => None,
        }
    }

    /// Returns the revision of that repository, which is a commit if the run has recorded one.
    fn revision(&self) -> Option<String> {
        match self.config.model.source.parse() {
            Ok(ModelSource::Hub { revision, .. }) => revision,
            _ => None,
        }
    }

    /// Returns the YAML front matter, which the Hub reads as metadata.
    fn front_matter(&self) -> String {
        let (library, relation) = match self.form {
            ExportKind::Folder => ("transformers", "finetune"),
            ExportKind::Gguf => ("gguf", "finetune"),
            ExportKind::Adapter => ("peft", "adapter"),
        };
        let base = self.repository().map_or_else(String::new, |repo| {
            format!("base_model: {repo}\nbase_model_relation: {relation}\n")
        });
        let training = if self.is_of_training() {
            self.method().tags()
        } else {
            ""
        };
        format!(
            "---\n{base}library_name: {library}\npipeline_tag: text-generation\ntags: [{training}lora, tina]\n---\n"
        )
    }

    /// Returns the rows of the model card's table. Rows with an empty value are not shown.
    fn rows(&self, caveats: &[String]) -> Result<Vec<Row>, ExportError> {
        let config = self.config;
        let trained = &self.trained.config;
        let task = trained.data.task.map_or("", TaskName::as_str);
        let mut rows = vec![
            ("base model", without_directory(&config.model.source)),
            ("dataset", self.datasets()),
            ("task", task.to_owned()),
            ("environment", self.environment()),
        ];
        if self.trained.stage.is_rl() {
            rows.extend(self.rl_rows());
        } else {
            if self.trained.stage == TrainingStage::RejectionSampling {
                rows.push(("rewards", describe_rewards(&trained.reward)));
            }
            rows.push(("evaluated with", self.evaluation_reward()));
        }
        if let Some(journal) = self.journal {
            rows.extend(self.result_rows(journal, caveats)?);
        }

        let adapter = match (self.step, self.journal) {
            (Some(step @ 1..), _) => format!("from step {step}"),
            (None, Some(_)) => "modified after the run, for example by `tina improve`".to_owned(),
            _ => String::new(),
        };
        rows.push(("this adapter", adapter));
        if let Some(merged) = self.merged {
            rows.push(("merged weights", merged.dtype.to_string()));
            rows.push(("rounding", merged.measurement().unwrap_or_default()));
        }
        Ok(rows)
    }

    fn datasets(&self) -> String {
        let config = &self.trained.config;
        let mut sources = Vec::new();
        if config.has_sft() {
            sources.extend(&config.sft.source);
        }
        if sources.is_empty() || self.trained.stage.is_rl() {
            sources.extend(&config.data.source);
            sources.extend(config.data.sources.iter().map(|source| &source.source));
        }
        let names = sources.into_iter().map(|source| without_directory(source));
        Vec::from_iter(names).join(", ")
    }

    /// Returns the rows that say what RL has optimized.
    fn rl_rows(&self) -> [Row; 3] {
        let config = &self.trained.config;
        let function = config.algorithm.advantage_path.as_deref();
        [
            ("rewards", describe_rewards(&config.reward)),
            ("teacher", self.teacher()),
            (
                "advantage function",
                function.map(without_directory).unwrap_or_default(),
            ),
        ]
    }

    /// Without one reward that means correctness, evaluations measure the weighted sum.
    fn evaluation_reward(&self) -> String {
        match self.config.eval_reward() {
            Some(reward) => reward.name.clone(),
            None => describe_rewards(&self.config.reward),
        }
    }

    /// Returns the rows with the run's evaluations and its cost.
    fn result_rows(
        &self,
        journal: &JournalReader,
        caveats: &[String],
    ) -> Result<Vec<Row>, ExportError> {
        let evals = journal.evals()?;
        // Superseded evaluations had other settings than those that the card states.
        let evals = comparable(&evals);
        let before = ["accuracy before", "reward before", "metrics before"];
        let mut rows = evaluation_rows(before, evals, Some(0));
        if self.merged.is_some_and(MergedWeights::is_lossy) {
            let name = if Measure::from_evals(evals).has_accuracy() {
                "accuracy after"
            } else {
                "reward after"
            };
            rows.push((name, "not measured for these weights".to_owned()));
        } else {
            rows.extend(self.trained_rows(journal, evals)?);
        }
        rows.push(("caveats", caveats.join(" ")));

        let seconds = journal.counters()?.elapsed_seconds;
        let cost = words::cost(", ", seconds / 3600.0 * self.config.cost.usd_per_hour);
        let steps = words::steps(journal.steps_done()?);
        let time = words::clock(seconds);
        rows.push(("training", format!("{steps} in {time}{cost}")));
        let forks = journal.forks()?;
        let forks = forks.iter().map(|fork| {
            let parent = fork.parent.replace(['`', '\n', '\r'], " ");
            format!("`{parent}` after step {}", fork.step)
        });
        rows.push(("forked from", Vec::from_iter(forks).join(", then from ")));
        Ok(rows)
    }

    /// Returns the rows with the results that were measured with the adapter.
    fn trained_rows(
        &self,
        journal: &JournalReader,
        evals: &[EvalRecord],
    ) -> Result<Vec<Row>, ExportError> {
        let mut rows = Vec::new();
        if let Some(step) = self.end_of_sft() {
            let names = [
                "accuracy after SFT",
                "reward after SFT",
                "metrics after SFT",
            ];
            rows.extend(evaluation_rows(names, evals, Some(step)));
        }
        if self.step != Some(0) {
            let after = ["accuracy after", "reward after", "metrics after"];
            rows.extend(evaluation_rows(after, evals, self.step));
        }

        let steps = journal.steps(self.step.unwrap_or(0).saturating_sub(1))?;
        let own = steps
            .first()
            .filter(|record| Some(record.step) == self.step);
        let loss = own.and_then(|record| record.get(Metric::HeldOutLoss));
        rows.push((
            "held-out loss",
            loss.map(|loss| format!("{loss:.3}")).unwrap_or_default(),
        ));
        Ok(rows)
    }
}

/// Returns the rows of the evaluation after `step`. `names` has the names of its accuracy, reward and
/// metrics.
fn evaluation_rows(names: [&'static str; 3], evals: &[EvalRecord], step: Option<u64>) -> Vec<Row> {
    let [accuracy, reward, metrics] = names;
    let measure = Measure::from_evals(evals);
    let main = if measure.has_accuracy() {
        accuracy
    } else {
        reward
    };
    let Some(eval) = evals.iter().find(|eval| Some(eval.step) == step) else {
        return vec![(main, "not measured".to_owned())];
    };
    if is_unscored_eval(eval) {
        return vec![(main, "no completion could be scored".to_owned())];
    }

    let mut rows = Vec::new();
    if measure.has_accuracy() {
        rows.push((accuracy, words::percent(accuracy_of(eval))));
    }
    if measure.is_graded() {
        rows.push((reward, words::result(eval, measure)));
    }
    rows[0].1 += &format!(" of {} held-out examples", eval.problems);
    rows.push((metrics, task_metrics::fields(&eval.metrics).join(", ")));
    rows
}

fn describe_rewards(rewards: &[Reward]) -> String {
    let described = rewards.iter().map(|reward| match reward.weight {
        1.0 => reward.name.clone(),
        weight => format!("{} (weight {weight})", reward.name),
    });
    Vec::from_iter(described).join(", ")
}

fn without_directory(source: &str) -> String {
    public_location(source).to_owned()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_card_names_the_training_environment() {
        let config = "[run]\nname = \"game\"\n[model]\nsource = \"/home/me/model.gguf\"\n[data]\nsource = \"tasks.jsonl\"\n\
                      [environment]\ncommand = [\"python3\", \"/home/me/game.py\"]\n\
                      [teacher]\nadapter = \"/home/me/adapter\"\n";
        let config = RunConfig::parse(config, "test", Path::new("/"), &[], |_, _| ()).unwrap();
        let card = ModelCard {
            needs_new_ollama: false,
            config: &config,
            trained: AdapterStage::new(&config, None, Some(3)).unwrap(),
            has_tokenizer: true,
            journal: None,
            step: Some(3),
            is_on_other_model: false,
            overlap: None,
            form: ExportKind::Folder,
            auto_class: "AutoModelForImageTextToText",
            merged: None,
            name: "game".to_owned(),
            prompt: &ExportPrompt::read(&config, None, None, &drop).unwrap(),
            quotes_example: false,
            has_template: true,
            sampling: crate::source::evaluation_sampling(&config, &[]),
            has_sampling_defaults: true,
        };
        let text = card.text().unwrap();
        for words in [
            "tags: [grpo, lora, tina]",
            "model.gguf, trained with Tina",
            "| environment | python3 game.py |",
            "model = AutoModelForImageTextToText.from_pretrained(\"game\")",
            "| teacher | model.gguf, with an adapter |",
            "trained in the environment `python3 game.py`",
        ] {
            assert!(text.contains(words), "{words}: {text}");
        }
        assert!(
            !text.contains("17 + 5") && !text.contains("/home/me"),
            "{text}"
        );

        // In rejection sampling, the reward chooses every target.
        let mut trained = AdapterStage::new(&config, None, Some(3)).unwrap();
        trained.stage = TrainingStage::RejectionSampling;
        let rows = ModelCard { trained, ..card }.rows(&[]).unwrap();
        assert!(rows.iter().any(|(name, _)| *name == "rewards"));
    }
}
