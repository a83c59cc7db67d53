//! The ways in which detection can end without a config.

use tina_data::DataError;
use tina_model_files::ModelError;

use crate::Request;

#[derive(Debug, thiserror::Error)]
pub enum DetectError {
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error("{}", .0.problem)]
    Unsure(Unsure),
    #[error("{0}")]
    Other(String),
}

/// A decision that is left to the user.
#[derive(Clone, Debug)]
pub struct Unsure {
    /// What couldn't be decided.
    pub problem: String,
    /// The most plausible reading comes first.
    pub readings: Vec<Reading>,
}

/// One way to read a dataset.
#[derive(Clone, Debug)]
pub struct Reading {
    /// What the run would do, such as "train on the column label".
    pub meaning: String,
    /// The request that selects this reading.
    pub request: Request,
}

impl DetectError {
    pub(crate) fn unsure(problem: String, readings: Vec<Reading>) -> Self {
        Self::Unsure(Unsure { problem, readings })
    }
}

impl Reading {
    /// The reading with these columns as the question and the reference answer.
    pub(crate) fn with_columns(request: &Request, question: Option<&str>, answer: &str) -> Self {
        Self {
            meaning: format!("train on the column {answer:?}"),
            request: Request {
                question: question.map(str::to_owned).or(request.question.clone()),
                answer: Some(answer.to_owned()),
                ..request.clone()
            },
        }
    }

    /// The reading in which a function that the user writes scores the completions.
    pub(crate) fn with_own_reward(request: &Request) -> Self {
        Self {
            meaning: "use GRPO with a reward function of your own (docs/rewards.md)".to_owned(),
            request: Request {
                reward: Some("reward.py".to_owned()),
                ..request.clone()
            },
        }
    }
}
