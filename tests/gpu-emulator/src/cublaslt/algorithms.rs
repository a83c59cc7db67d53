//! The algorithms that the emulated heuristic offers, and the ways in which they fail on demand.
//!
//! Algorithms 0 to 3 suit many rows of tokens, and 4 to 7 few. Each sums in an order of its own, so a
//! change of algorithm changes the bits. On Hopper and B200, 0 to 3 serve all sizes and sum alike.

use std::ops::Range;

use super::NOT_SUPPORTED;
use crate::driver::context::{capability, setting};
use crate::driver::{Failure, Outcome, code};

const FOR_MANY_ROWS: Range<u64> = 0..4;
const FOR_FEW_ROWS: Range<u64> = 4..8;
const MANY_ROWS: usize = 64;

const FAILING_ROWS: &str = "TINA_GPU_EMULATOR_FAILING_ROWS";

/// `cublasLtMatmulAlgo_t`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Algorithm {
    number: u64,
    /// The alignments that the matrices A, B, C and D must have, in bytes.
    pub(super) alignment: [u64; 4],
    /// Where the sum over the inner dimension is split, in eighths of its length.
    split: u64,
    unused: [u64; 2],
}

impl Algorithm {
    pub(super) fn new(number: u64, alignment: [u64; 4]) -> Self {
        let split = if FOR_MANY_ROWS.contains(&number) && has_one_order() {
            0
        } else {
            number
        };
        Self {
            number,
            alignment,
            split,
            unused: [0; 2],
        }
    }

    /// Returns how many of `len` products go into the first of two partial sums.
    pub(super) fn first_part(&self, len: usize) -> usize {
        match self.split {
            0 => len,
            eighths => len * eighths as usize / 8,
        }
    }

    pub(super) fn workspace_bytes(&self) -> usize {
        let of_all = setting("TINA_GPU_EMULATOR_WORKSPACE").unwrap_or(0);
        if self.number == 0 {
            return setting("TINA_GPU_EMULATOR_BEST_WORKSPACE").unwrap_or(of_all);
        }
        of_all
    }

    /// Returns the `cublasStatus_t` with which this algorithm fails to run, although it has passed
    /// `cublasLtMatmulAlgoCheck`.
    pub(super) fn failure(&self, rows: usize, stream: StreamState) -> Outcome<Option<i32>> {
        let failing = setting("TINA_GPU_EMULATOR_FAILING_ALGORITHMS").unwrap_or(0);
        if self.number >= failing as u64 || !is_failing_row_count(rows)? {
            return Ok(None);
        }
        let needs_capture = setting("TINA_GPU_EMULATOR_FAILING_IN_CAPTURE") == Some(1);
        if needs_capture && stream != StreamState::Capturing {
            return Ok(None);
        }
        let status = setting("TINA_GPU_EMULATOR_FAILING_STATUS");
        Ok(Some(status.map_or(NOT_SUPPORTED, |status| status as i32)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamState {
    Running,
    Capturing,
}

fn has_one_order() -> bool {
    [90, 100].contains(&capability())
}

/// What the heuristic knows of a matmul.
#[derive(Clone, Copy)]
pub(super) struct Problem {
    pub(super) rows: usize,
    pub(super) inputs: usize,
    pub(super) outputs: usize,
    pub(super) is_bf16: bool,
}

impl Problem {
    fn has_other_order(self) -> bool {
        let Ok(text) = std::env::var("TINA_GPU_EMULATOR_OTHER_ORDER") else {
            return false;
        };
        let is_named = text == format!("inputs={}", self.inputs)
            || text == format!("outputs={}", self.outputs)
            || (text == "bf16" && self.is_bf16);
        text == format!("rows={}", self.rows) || (is_named && self.rows < MANY_ROWS)
    }
}

/// Returns the numbers of the heuristic's algorithms, the best first.
pub(super) fn ranking(problem: Problem) -> Range<u64> {
    let rows = problem.rows;
    // For one row, B200 has matrix-vector kernels with another order.
    let is_vector = capability() == 100 && rows == 1;
    if is_vector || problem.has_other_order() || (rows < MANY_ROWS && !has_one_order()) {
        FOR_FEW_ROWS
    } else {
        FOR_MANY_ROWS
    }
}

fn is_failing_row_count(rows: usize) -> Outcome<bool> {
    let Ok(text) = std::env::var(FAILING_ROWS) else {
        return Ok(true);
    };
    let bounds = text
        .split_once('-')
        .map(|(min, max)| (min.parse::<usize>(), max.parse::<usize>()));
    let Some((Ok(min), Ok(max))) = bounds else {
        let message = format!("{FAILING_ROWS}={text} is invalid: write a range such as 1-16");
        return Err(Failure::new(code::INVALID_VALUE, message));
    };
    Ok((min..=max).contains(&rows))
}
