//! Detects what a dataset is, and writes a config that says so (`tina init`). Every guess about
//! columns and targets belongs here. `tina-data` then reads what the config names.
//!
//! 1. [`locate()`] finds the training examples in a folder (`splits`), a workbook or a file.
//! 2. `columns` chooses the question and the reference. `layouts` declares the known layouts, and
//!    `guess` scores the columns of any other table. `checkers` recognizes data that is meant for a
//!    reward function, `ground_truth` does so for each source of an RL dataset, and `filters` finds
//!    the rows to leave out. `traces` finds reasoning, and `leaks` the inputs that give the answer
//!    away. `solutions` finds worked answers that are only for SFT. All of them look at a `table` of the
//!    first rows.
//! 3. `kind` tells the [`TargetKind`], from which the method, the reward and the [`instruction`]
//!    follow. `survey` and `examples` read all rows for that, and `validation` finds the dataset's own
//!    validation split.
//! 4. [`Draft`] chooses the settings, with `schedule` and `recipe` for supervised fine-tuning (SFT),
//!    `prompts` for the template and `rewards` for the rewards, and renders the config.
//!
//! With a [`Teacher`], the references are optional, and only serve evaluations.
//!
//! If a second reading of the columns is nearly as likely as the best, [`Located::doubt`] has both. If
//! no reading is safe to go on with, detection stops with [`Unsure`].

mod checkers;
mod columns;
mod draft;
mod error;
mod examples;
mod filters;
mod ground_truth;
mod guess;
pub mod instruction;
mod kind;
mod layouts;
mod leaks;
mod locate;
mod method;
mod notes;
mod prompts;
mod recipe;
mod rewards;
mod schedule;
mod solutions;
mod splits;
mod survey;
mod table;
mod teacher;
mod traces;
mod validation;

use std::sync::Arc;

use tina_config::Repair;
use tina_data::{DataError, Repairs};
use tina_reward::task::TaskName;

pub use self::{
    draft::{Destination, Draft, run_name},
    error::{DetectError, Reading, Unsure},
    kind::TargetKind,
    locate::{Located, locate},
    method::TrainingMethod,
    rewards::{RewardFile, RewardFunction},
    teacher::{Teacher, TeacherRun},
};

/// A dataset, and what the user has said about it. Everything else is detected.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The dataset, as `data.source` would name it.
    pub source: String,
    /// The column with the question, or several with commas between them.
    pub question: Option<String>,
    /// The column with the reference answer, or several with commas between them.
    pub answer: Option<String>,
    /// The column with worked answers, which SFT trains on instead of the reference answers.
    pub solution: Option<String>,
    pub task: Option<TaskName>,
    pub method: Option<TrainingMethod>,
    pub instruction: Option<String>,
    /// A file with tool definitions.
    pub tools: Option<String>,
    /// A Python file with the reward functions.
    pub reward: Option<String>,
    /// The conditions for the rows to train on. An empty list selects all rows.
    pub filter: Option<Vec<String>>,
    /// The value of `data.held_out_by`.
    pub held_out_by: Option<String>,
    /// The value of `data.repairs`.
    pub repairs: Vec<Repair>,
    /// The value of `data.encoding`.
    pub encoding: Option<String>,
    /// With a teacher, the config is for pure distillation.
    pub teacher: Option<Arc<Teacher>>,
}

impl Request {
    /// Returns the method, if the user's options settle it.
    fn given_method(&self) -> Option<TrainingMethod> {
        let for_solutions = self
            .solution
            .is_some()
            .then_some(TrainingMethod::SftThenGrpo);
        let for_reward = self.reward.is_some().then_some(TrainingMethod::Grpo);
        self.method.or(for_solutions).or(for_reward)
    }

    fn asks_for_sft(&self) -> bool {
        self.given_method().is_some_and(TrainingMethod::has_sft)
    }

    /// Whether only the user's reward reads the references, so that they may be anything, or missing.
    fn leaves_references_to_reward(&self) -> bool {
        let are_targets = self.task.is_some() || self.asks_for_sft() && self.solution.is_none();
        self.reward.is_some() && !are_targets
    }

    /// Returns what the config will say about how to read the files.
    fn file_repairs(&self) -> Result<Repairs, DataError> {
        Repairs::from_list(&self.repairs)
            .for_task(self.task, self.question.as_deref().unwrap_or("question"))
            .with_encoding(self.encoding.as_deref())
    }
}
