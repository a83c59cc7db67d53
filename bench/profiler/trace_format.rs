//! What the profiler and `tina-bench gpu` agree on.
//!
//! Each process writes a file with a line for each kernel or copy. Its fields are separated by tabs:
//! the start and the end in nanoseconds of the monotonic clock, `graph` or `direct`, the grid, and the name.
//! A copy leaves the third and the fourth empty.

/// This environment variable has the path of CUPTI's library.
pub(crate) const CUPTI_VARIABLE: &str = "TINA_PROFILER_CUPTI";
/// This one names the folder for the traces.
pub(crate) const FOLDER_VARIABLE: &str = "TINA_PROFILER_FOLDER";
/// This is the last line of a trace from which no record is missing.
pub(crate) const COMPLETE: &str = "complete";
