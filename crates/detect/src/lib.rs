//! Detects what a dataset is, and writes a config that says so (`tina init`). Every guess about
//! columns and targets belongs here. `tina-data` then reads what the config names.
//!
//! 1. [`locate()`] finds the training examples in a folder (`splits`), a workbook or a file.
//! 2. `columns` chooses the question and the reference. `layouts` declares the known layouts, and
//!    `guess` scores the columns of any other table. `checkers` recognizes data that is meant for a
//!    reward function, `ground_truth` does so for each source of an RL dataset, and `filters` finds
//!    the rows to leave out. `traces` finds reasoning, and `leaks` the inputs that give the answer
//!    away. All of them look at a `table` of the first rows.
//! 3. `kind` tells the [`TargetKind`], from which the method, the reward and the [`instruction`]
//!    follow. `survey` and `examples` read all rows for that.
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
mod notes;
mod prompts;
mod recipe;
mod rewards;
mod schedule;
mod splits;
mod survey;
mod table;
mod teacher;
mod traces;

use std::sync::Arc;

use tina_config::Repair;
use tina_data::{DataError, Repairs};
use tina_reward::task::TaskName;

pub use self::{
    draft::{Destination, Draft, run_name},
    error::{DetectError, Reading, Unsure},
    kind::TargetKind,
    locate::{Located, locate},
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
    pub task: Option<TaskName>,
    pub instruction: Option<String>,
    /// A file with tool definitions.
    pub tools: Option<String>,
    /// A Python file with the reward functions.
    pub reward: Option<String>,
    /// The conditions for the rows to train on. An empty list selects all rows.
    pub filter: Option<Vec<String>>,
    /// The value of `data.repairs`.
    pub repairs: Vec<Repair>,
    /// The value of `data.encoding`.
    pub encoding: Option<String>,
    /// With a teacher, the config is for pure distillation.
    pub teacher: Option<Arc<Teacher>>,
}

impl Request {
    /// Returns what the config will say about how to read the files.
    fn file_repairs(&self) -> Result<Repairs, DataError> {
        Repairs::from_list(&self.repairs)
            .for_task(self.task, self.question.as_deref().unwrap_or("question"))
            .with_encoding(self.encoding.as_deref())
    }
}
