//! Tells the user what is wrong with a dataset or its config.
//!
//! - `check` validates the config before any file is read.
//! - `model_fit` compares the chat template and the reasoning format with the model.
//! - `references` checks that the rewards can use the reference answers.

pub(crate) mod check;
pub(crate) mod model_fit;
pub(crate) mod references;
pub(crate) mod replies;
