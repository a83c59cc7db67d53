//! The decisions and statistics of `tina sweep`, without any input or output. A sweep has settings, and
//! each setting has one member for each seed. A member is an ordinary run.
//!
//! - [`grid`] expands the varied keys into settings and members, and names them.
//! - [`halving`] decides from the members' results which of them train next, and how far.
//! - [`comparison`] compares two settings, with the noise of both examples and seeds.

pub mod comparison;
pub mod grid;
pub mod halving;
