//! Each kind of reward in a run, including environments, and what happens when one fails.

mod code;
mod correctness;
mod environments;
mod failures;
mod graded;
mod judge;
mod programs;
mod protocol;
mod python;
mod python_files;
