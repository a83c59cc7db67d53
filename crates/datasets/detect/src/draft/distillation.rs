//! Turns a draft into pure distillation from a teacher.

use super::{Destination, Draft, from_folder_of, text::text};
use crate::{DetectError, Request, Teacher, rewards::Rewards, table::Table};

// These are the settings of `examples/countdown/distill.toml`, with a round number of steps.
const TOP_K: u32 = 32;
const PROMPTS_PER_STEP: u32 = 16;
const COMPLETIONS_PER_PROMPT: u32 = 1;
const TEMPERATURE: f64 = 1.0;
const LORA_RANK: u32 = 16;
const STEPS: u64 = 100;
const WARMUP_STEPS: u64 = 2;

/// What a config with a teacher has in addition.
pub(super) struct Distillation {
    /// Lines of TOML for `[data]`, and for `[sampling]`.
    pub(super) data_keys: String,
    pub(super) sampling_keys: String,
    sections: String,
    /// Whether `data_keys` say how the reference answers are read, in place of the draft's own task.
    pub(super) has_task: bool,
    pub(super) notes: Vec<String>,
}

impl Distillation {
    /// Renders the sections that a run of this length needs.
    pub(super) fn sections(&self, steps: u64) -> String {
        format!(
            "{}[lora]\nrank = {LORA_RANK}\n\n\
             [learner]\n# Steps of learning-rate warm-up.\nwarmup_steps = {}\n\n",
            self.sections,
            WARMUP_STEPS.min(steps)
        )
    }
}

impl Draft {
    /// Does nothing unless the request names a teacher.
    pub(super) fn distill(
        &mut self,
        request: &Request,
        table: &Table,
        to: &Destination<'_>,
    ) -> Result<(), DetectError> {
        let Some(teacher) = &request.teacher else {
            return Ok(());
        };
        let mut own = Distillation {
            data_keys: String::new(),
            sampling_keys: format!(
                "# The student is compared with the teacher's whole distribution.\ntemperature = {TEMPERATURE:?}\n"
            ),
            sections: sections(teacher, to)?,
            has_task: false,
            notes: Vec::new(),
        };
        self.rl_steps = STEPS;

        // Nobody should have to write a reward function that only measures.
        let file = self.rewards.file.as_ref();
        if !self.has_given_reward && file.is_some_and(|file| file.to_do.is_some()) {
            self.rewards = Rewards::from_toml(String::new());
        }
        if let Some(run) = &teacher.run {
            self.inherit(run, request, table, to, &mut own);
        }

        if self.rewards.count() == 0 {
            self.drop_evaluation(table, &mut own);
        }
        self.rewards.remove_weights();
        self.distillation = Some(own);
        Ok(())
    }

    fn drop_evaluation(&mut self, table: &Table, own: &mut Distillation) {
        self.held_out = 0;
        self.validation = None;
        own.notes.push(
            "nothing is held out or evaluated, because no column is known to have reference answers; \
             --answer names one, and --reward a function that needs none"
                .to_owned(),
        );

        // Otherwise the run would compare completions with a column such as `category`, or a checker's data.
        if table.fields.answer.is_some() || !self.columns.lacks_references {
            self.columns.lacks_references = true;
            self.columns.answer_fields.clear();
            own.data_keys += "# No column is read as the reference answer.\nanswer_field = \"\"\n";
        }
    }

    pub(super) fn inherits_task(&self) -> bool {
        self.distillation.as_ref().is_some_and(|own| own.has_task)
    }
}

fn sections(teacher: &Teacher, to: &Destination<'_>) -> Result<String, DetectError> {
    let mut keys = String::new();
    for (key, path) in [("source", &teacher.source), ("adapter", &teacher.adapter)] {
        if let Some(path) = path {
            keys += &format!("{key} = {}\n", text(&from_folder_of(to.config, path)?));
        }
    }
    Ok(format!(
        "[teacher]\n# The student learns the teacher's mistakes too, so compare the two first with `tina try`.\n\
         {keys}\
         # The loss is the reverse KL over this many of the teacher's likeliest tokens (docs/algorithms.md).\n\
         top_k = {TOP_K}\n\n\
         [algorithm]\n# The teacher gives a signal on every token, so no group of completions is needed.\n\
         prompts_per_step = {PROMPTS_PER_STEP}\ncompletions_per_prompt = {COMPLETIONS_PER_PROMPT}\n\n"
    ))
}
