//! Measures models without training them. The coordinator samples and scores the completions, with
//! the same workers and journal as in a training run.
//!
//! - `evaluation` is `tina eval`: [`evaluate`] scores adapters on benchmark suites, and writes an
//!   [`EvaluationReport`]. [`forecast()`] estimates what that costs on a GPU.
//! - `trial` is `tina try`: [`try_out`] samples the initial policy on a few training examples,
//!   forecasts the learning signal, and gives [`Advice`] on the config.
//! - [`error`] lists why those two can fail.
//! - [`baseline`] is `tina eval --against`: it evaluates a remote model on the same examples.
//! - [`rescore`] is `tina run rescore`: it scores a run's stored completions with an edited reward.

pub mod baseline;
pub mod error;
mod evaluation;
pub mod rescore;
mod trial;

pub use self::{
    error::EvalError,
    evaluation::{
        AccuracyChange, AdapterReport, COMPLETIONS_FILE, EvaluationForecast, EvaluationOptions,
        EvaluationPlan, EvaluationReport, EvaluationResult, FLIPPED_FILE, RunArgument,
        SuiteExamples, SuiteReport, evaluate, forecast, is_evaluation_folder,
    },
    trial::{
        Advice, TeacherTrial, TeacherVerdict, Trial, TrialCompletion, TrialExample, TrialOptions,
        try_out,
    },
};
