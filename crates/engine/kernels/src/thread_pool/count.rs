//! Decides how many threads a process has, and says why.

use std::{fmt, num::NonZeroUsize, thread};

pub const THREADS_VARIABLE: &str = "RAYON_NUM_THREADS";

/// Returns the number of CPUs that this process may use. On Linux, that is the lower of its affinity
/// mask and its cgroup's CPU quota, which is rounded down.
pub fn available_cpus() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{THREADS_VARIABLE} is {0:?}, which isn't a number of threads, so it has no effect; set it to a \
     whole number such as 8, or unset it"
)]
pub struct MalformedThreads(String);

/// Returns the number of threads that [`THREADS_VARIABLE`] asks for.
///
/// # Errors
/// Fails if the variable is set to something other than a whole number.
pub fn threads_in_environment() -> Result<Option<usize>, MalformedThreads> {
    let value = std::env::var_os(THREADS_VARIABLE).unwrap_or_default();
    parse_threads(&value.to_string_lossy())
}

/// As in rayon, 0 asks for the default.
fn parse_threads(text: &str) -> Result<Option<usize>, MalformedThreads> {
    if text.is_empty() {
        return Ok(None);
    }
    match text.parse() {
        Ok(0) => Ok(None),
        Ok(threads) => Ok(Some(threads)),
        Err(_) => Err(MalformedThreads(text.to_owned())),
    }
}

/// What has decided a number of threads. An earlier variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadSource {
    Config,
    Environment,
    AvailableCpus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadCount {
    pub threads: usize,
    pub source: ThreadSource,
}

impl ThreadCount {
    /// `configured` is the value of `run.threads`.
    pub fn new(configured: Option<u32>) -> Self {
        let (threads, source) = match (configured, threads_in_environment()) {
            (Some(threads), _) => (threads as usize, ThreadSource::Config),
            (None, Ok(Some(threads))) => (threads, ThreadSource::Environment),
            (None, Ok(None) | Err(_)) => (available_cpus(), ThreadSource::AvailableCpus),
        };
        Self { threads, source }
    }
}

impl fmt::Display for ThreadCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.threads == 1 { "" } else { "s" };
        let reason = match self.source {
            ThreadSource::Config => "run.threads",
            ThreadSource::Environment => THREADS_VARIABLE,
            ThreadSource::AvailableCpus => {
                "one for each CPU that affinity and container limits allow"
            }
        };
        write!(f, "{} thread{plural} ({reason})", self.threads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_is_read_as_rayon_reads_it() {
        assert_eq!(parse_threads("12"), Ok(Some(12)));
        for default in ["", "0"] {
            assert_eq!(parse_threads(default), Ok(None));
        }
        for malformed in ["all", "-1", "2.5", " 4", "4,4"] {
            let error = parse_threads(malformed).unwrap_err().to_string();
            assert!(error.contains(&format!("is {malformed:?}")), "{error}");
        }
    }
}
