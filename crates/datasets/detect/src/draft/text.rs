//! Renders a draft as a commented config.

use tina_config::{RECOMMENDED_ENTROPY_BONUS, RECOMMENDED_SELF_IMITATION};
use tina_kernels::matmul::has_fast_int8;
use tina_reward::task::TaskName;
use toml::Value;

use super::Draft;
use crate::{
    TargetKind,
    prompts::{NEXT_QUESTION, PromptFormat},
    recipe::Recipe,
};

/// The number of evaluations without improvement after which early stopping ends a run. A smaller
/// value would stop the run before learning rate decay pays off.
const PATIENCE: usize = 5;
/// The number of evaluations during RL steps that follow SFT, among which the best adapter is chosen.
const RL_EVALUATIONS: u64 = 5;
/// The number of prompts per RL step for datasets with short answers.
const SHORT_ANSWER_PROMPTS: usize = 16;
/// In the runs of `bench/results/ablations.md`, this rank was faster than the default and about as
/// accurate.
const SMALL_MODEL_RANK: usize = 8;
/// This many tokens hold a whole step of a small model, so its tool list is computed only once.
const TOOL_LIST_MICRO_BATCH: usize = 4_096;

impl Draft {
    /// Renders the config as commented TOML.
    pub fn to_toml(&self) -> String {
        format!(
            "# All keys: docs/keys.md or `tina check --keys`. Unset keys have defaults or are derived from the model.\n\n\
             [run]\nname = {}\n# Ctrl-C stops the run early and saves it; the same command with --resume continues it.\n\
             steps = {}\n\n\
             [model]\n# Larger models can learn harder tasks, but are slower.\nsource = {}\n{}\n\
             [data]\n{}\n{}{}\
             {}{}",
            text(&self.name),
            self.sft_steps() + self.rl_steps,
            text(&self.model),
            Self::dtype(),
            self.data(),
            self.sampling(),
            self.rewards
                .add_eval_keys(self.rl_algorithm() + &self.sft_sections()),
            self.rewards.toml,
            self.length_reward(),
        )
    }

    /// Renders the keys that say what the examples are.
    fn columns(&self) -> String {
        let columns = &self.columns;
        let mut keys = format!("source = {}\n", text(&self.source));
        if !self.inherits_task() {
            keys += &format!(
                "# The kind of target (docs/tasks.md), chosen because {}.\ntask = {}\n",
                self.target.reason.replace(char::is_control, " "),
                text(self.task.as_str()),
            );
        }
        keys += &match &columns.question_fields[..] {
            [] => format!("question_field = {}\n", text(&columns.question)),
            fields => format!(
                "# Each of these columns becomes a line of the question, as `name: value`.\nquestion_fields = {}\n",
                Value::from(fields.to_vec())
            ),
        };
        keys += &match &columns.answer_fields[..] {
            [] if columns.lacks_references => String::new(),
            [] => format!("answer_field = {}\n", text(&columns.answer)),
            fields => format!("answer_fields = {}\n", Value::from(fields.to_vec())),
        };
        keys += &self.reasoning();
        if columns.needs_signatures {
            keys += &format!(
                "# The prompt gets the signature of the function that these tests call.\nsignature_from = {}\n",
                text(&columns.answer)
            );
        }
        if !columns.filters.is_empty() {
            keys += &format!(
                "# Only the rows that meet these conditions are used.\nfilter = {}\n",
                Value::from(columns.filters.clone())
            );
        }
        let why_no_chat = match self.prompt_format {
            PromptFormat::ChatTemplate => None,
            PromptFormat::BaseModel => {
                Some("The model has no chat template, so it continues the prompt below")
            }
            PromptFormat::Rendered => Some("The prompts already have their chat markup"),
            PromptFormat::Document => {
                Some("Each text is trained on as it is, without the chat template")
            }
        };
        if let Some(reason) = why_no_chat {
            keys += &format!("# {reason}.\nchat = false\n");
        }
        if let Some(most) = self.limits.max_target_tokens {
            keys += &format!(
                "# Longer answers don't fit the model's context, and are left out.\nmax_target_tokens = {most}\n"
            );
        }
        keys
    }

    fn reasoning(&self) -> String {
        let Some(field) = &self.columns.reasoning else {
            return String::new();
        };
        let mut keys = format!(
            "# SFT trains on this column in think tags, before the answer (docs/reasoning.md).\nreasoning_field = {}\n",
            text(field)
        );
        if self.columns.boxes_answers && self.task == TaskName::Reasoning {
            keys += "# The answer is boxed, as in the reasoning.\nanswer_template = '\\boxed{{{answer}}}'\n";
        }
        keys
    }

    fn data(&self) -> String {
        let mut data = self.columns();
        if let Some(contexts) = &self.columns.contexts {
            let contexts = Value::from(contexts.clone());
            data += "# Columns that are put before the question as context. Set [] to use only the question.\n";
            data += &format!("context_fields = {contexts}\n");
        }
        if let Some(tools) = &self.tools {
            data += "# Tools that the model may call (function calling). They are included in every prompt.\n";
            data += &format!("tools = {}\n", text(tools));
        }
        if self.has_one_tool_list {
            data += "# Signatures instead of JSON schemas make prompts shorter and training faster.\n\
                     tool_signatures = true\n";
        }
        let template = text(self.template.trim_end());
        if self.template != "{question}" {
            data +=
                "# The prompt: an instruction, and the row's question in place of {question}.\n";
            data += &format!("prompt_template = {template}\n");
        }
        if let Some(most) = self.limits.max_prompt_tokens {
            data += "# Fits the longest prompt. A lower limit drops long examples, and saves memory and time.\n";
            data += &format!("max_prompt_tokens = {most}\n");
        }
        if self.skips_thinking {
            data += "# The targets have no reasoning, so thinking mode is off.\n\
                     chat_template_kwargs = { enable_thinking = false }\n";
        }
        if let Some(encoding) = &self.encoding {
            data += "# The file isn't UTF-8. If letters look wrong in `tina data`, name another encoding.\n";
            data += &format!("encoding = {}\n", text(encoding));
        }
        if !self.repairs.is_empty() {
            let names: Vec<&str> = self.repairs.iter().map(|repair| repair.as_str()).collect();
            data += "# Changes to the file's valid text (docs/dataset-formats.md).\n";
            data += &format!("repairs = {}\n", Value::from(names));
        }
        if let Some(row) = &self.bad_row {
            let row = row.replace(char::is_control, " ");
            data +=
                &format!("# Invalid rows are skipped, for example {row}\nbad_rows = \"skip\"\n");
        }
        if let Some(distillation) = &self.distillation {
            data += &distillation.data_keys;
        }
        data + &self.held_out_keys()
    }

    fn held_out_keys(&self) -> String {
        let mut keys = String::new();
        if let Some(split) = &self.validation {
            keys += "# The dataset's own validation split.\n";
            if let Some(source) = &split.source {
                keys += &format!("held_out_source = {}\n", text(source));
            }
            if !split.filter.is_empty() {
                keys += &format!("held_out_filter = {}\n", Value::from(split.filter.clone()));
            }
        }
        if let Some(column) = &self.held_out_by {
            keys += "# Rows with the same value in this column are never both held out and trained on.\n";
            keys += &format!("held_out_by = {}\n", text(column));
        }
        keys += "# Number of examples that are reserved for evaluation and never trained on.\n";
        keys + &format!("held_out = {}\n", self.held_out)
    }

    /// Renders the sections for SFT, which is used if the answers need no reasoning.
    fn sft_sections(&self) -> String {
        let Some(schedule) = &self.sft else {
            return String::new();
        };
        let (steps, prompts) = (schedule.steps, schedule.prompts_per_step);
        let every = match schedule.eval_every {
            every if self.task == TaskName::Document => format!(
                "[eval]\n# A text has no single correct continuation, so only the held-out loss is measured.\nexamples = 0\nevery = {every}\n\n"
            ),
            // Early stopping would mistake the noise of RL for its end.
            every if self.rl_steps > 0 => format!(
                "[eval]\nevery = {}\n\n",
                self.rl_steps.div_ceil(RL_EVALUATIONS).max(every as u64)
            ),
            0 => String::new(),
            every => format!(
                "[eval]\nevery = {every}\n# Early stopping: end at 100 % held-out accuracy, or after this many evaluations without improvement.\npatience = {PATIENCE}\n\n"
            ),
        };
        let mut more = self.solution_keys();
        let warmup_steps = schedule.warmup_steps;
        if warmup_steps > 0 {
            more += &format!("# Steps of learning-rate warm-up.\nwarmup_steps = {warmup_steps}\n");
        }
        if self.all_turns {
            more += "# Every assistant message of a conversation is trained on. false: only the last.\nall_turns = true\n";
        }
        more += "# Uncomment this for faster steps on a CPU, which may cost accuracy (docs/keys.md).\n\
                 # gradient_filter = 0.002\n";
        let learner = self.sft_learner(schedule.recipe);
        format!(
            "[algorithm]\nprompts_per_step = {prompts}\n\n{learner}\
             [sft]\n# Steps of supervised fine-tuning. Any further run.steps use RL (GRPO).\n\
             steps = {steps}\n# The learning rate decays to this fraction of its peak, which improves final accuracy.\n\
             min_lr_ratio = 0.02\n{more}\n{every}"
        )
    }

    fn solution_keys(&self) -> String {
        let mut keys = String::new();
        if let Some(column) = &self.columns.solution {
            keys += "# SFT trains on the worked answers in this column, instead of the reference answers.\n";
            keys += &format!("solution_field = {}\n", text(column));
        }
        if !self.sft_filter.is_empty() {
            keys += "# SFT has only the rows with a worked answer, and RL has all.\n";
            keys += &format!("filter = {}\n", Value::from(self.sft_filter.clone()));
        }
        keys
    }

    /// Renders the adapter and the optimizer of an SFT run.
    fn sft_learner(&self, recipe: Recipe) -> String {
        let (mut sections, mut learner) = (String::new(), String::new());
        if recipe != Recipe::Defaults && self.is_small_model {
            sections += &format!(
                "[lora]\n# A low rank makes steps faster, and is enough for a run like this one.\nrank = {SMALL_MODEL_RANK}\n\n"
            );
        }
        if recipe != Recipe::Defaults {
            learner += "# With a short memory, AdamW keeps up with quickly changing gradients.\n\
                        beta1 = 0.7\nbeta2 = 0.95\n";
        }
        if self.is_small_model && self.has_one_tool_list {
            learner += &format!(
                "# The tool list is computed once for each micro-batch.\nmicro_batch_tokens = {TOOL_LIST_MICRO_BATCH}\n"
            );
        }
        if !learner.is_empty() {
            sections += &format!("[learner]\n{learner}\n");
        }
        sections
    }

    /// Suggests 8-bit arithmetic if this processor is faster with it.
    fn dtype() -> &'static str {
        if has_fast_int8() {
            "# Uncomment this for faster and less precise matmuls on this processor (docs/numerics.md).\n# dtype = \"w8a8\"\n"
        } else {
            ""
        }
    }

    /// Renders sampling settings, if the defaults don't suit the answers.
    fn sampling(&self) -> String {
        let mut sampling = String::new();
        if let Some(distillation) = &self.distillation {
            sampling += &distillation.sampling_keys;
        } else if self.explores() || (self.target.kind == TargetKind::Choice && self.sft.is_none())
        {
            // With short or few possible answers, the policy collapses to always giving the same answer,
            // unless a high temperature keeps it exploring.
            sampling += "# High enough for the model to keep exploring unlikely answers.\ntemperature = 1.0\n";
        }
        if let Some(max_tokens) = self.limits.max_tokens {
            sampling += match self.target.kind {
                _ if self.columns.solution.is_some() && self.reasons && self.rl_steps > 0 => {
                    "# Enough for the longest worked answer, and for the model's own reasoning.\n"
                }
                _ if self.columns.solution.is_some() => {
                    "# Enough for the longest worked answer, and a third more.\n"
                }
                TargetKind::Number | TargetKind::MostlyNumber => {
                    "# Enough for a short calculation. Small models rarely finish a long one correctly.\n"
                }
                _ => "# Enough for the longest reference answer in a short sentence.\n",
            };
            sampling += &format!("max_tokens = {max_tokens}\n");
        }
        if self.prompt_format == PromptFormat::BaseModel {
            sampling += "# A base model would go on with a question of its own.\n";
            sampling += &format!("stop = [{}]\n", serde_json::Value::from(NEXT_QUESTION));
        }
        if let Some(schema) = &self.schema {
            sampling += "# Uncomment this for constrained decoding: every output then has only known fields and types.\n";
            sampling += &format!("# schema = {}\n", text(schema));
        }
        if !sampling.is_empty() {
            sampling = format!("[sampling]\n{sampling}\n");
        }
        sampling
    }

    /// Exploration was measured on small models' short completions. With a second reward, such as for the length or
    /// the format, it could take the wrong one for success, and MaxRL would magnify it in unsolved groups.
    fn explores(&self) -> bool {
        let has_one_reward = self.rewards.count() == 1 && self.length_reward().is_empty();
        self.sft.is_none() && self.is_small_model && !self.reasons && has_one_reward
    }

    /// Renders exploration and the batch size of an RL run.
    fn rl_algorithm(&self) -> String {
        if let Some(distillation) = &self.distillation {
            return distillation.sections(self.rl_steps);
        }

        let mut keys = String::new();
        if self.explores() {
            keys += &format!(
                "# Exploration keeps GRPO from settling on its first solutions, but steps take longer (docs/exploration.md).\n\
                 # Remove these three keys for plain GRPO, or to compare losses as they were published.\n\
                 advantage = \"maxrl\"\n\
                 self_imitation = {RECOMMENDED_SELF_IMITATION}\n\
                 entropy_bonus = {RECOMMENDED_ENTROPY_BONUS}\n"
            );
        }
        if let Some(completions) = self.short_answer_group_size() {
            keys += &format!(
                "# Short answers are quick to sample, and a larger batch gives a better gradient.\n\
                 prompts_per_step = {SHORT_ANSWER_PROMPTS}\ncompletions_per_prompt = {completions}\n"
            );
        }

        if keys.is_empty() {
            return keys;
        }
        format!("[algorithm]\n{keys}\n")
    }

    fn short_answer_group_size(&self) -> Option<usize> {
        match self.target.kind {
            _ if self.trained_on < SHORT_ANSWER_PROMPTS || self.sft.is_some() => None,
            TargetKind::Choice => Some(16),
            TargetKind::Number | TargetKind::MostlyNumber if self.limits.max_tokens.is_some() => {
                Some(8)
            }
            _ => None,
        }
    }

    /// Renders the config section for the length penalty. Tasks that need a short calculation get
    /// no penalty, because it would make a small model skip the calculation and guess.
    fn length_reward(&self) -> &'static str {
        match self.target.kind {
            TargetKind::Number | TargetKind::MostlyNumber if self.limits.max_tokens.is_some() => "",
            // SFT already teaches the model to end its completions, so no length penalty is needed.
            _ if self.sft.is_some() || self.has_given_reward => "",
            _ if self.distillation.is_some() => "",
            _ => {
                "\n[[reward]]\n# Penalty of up to 1 for completions that reach the token limit, so that the model learns to finish.\n\
                 kind = \"soft_overlong\"\n"
            }
        }
    }
}

/// Formats a string as a TOML literal.
pub(super) fn text(text: &str) -> String {
    Value::from(text).to_string()
}
