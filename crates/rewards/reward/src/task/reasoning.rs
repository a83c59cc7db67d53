//! A worked answer. SFT trains on all of it, and the answer verifier compares only its result.

use crate::task::{Description, Task};

pub(crate) struct Reasoning;

impl Task for Reasoning {
    fn instruction(&self, _: Description<'_>) -> Option<String> {
        Some(String::new())
    }
}
