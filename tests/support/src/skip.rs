//! Skips tests that need a program or a download that is unavailable.

use std::{env, fmt::Display, process::Command};

/// CI sets this environment variable, because it has everything that the tests need.
const NO_SKIP: &str = "TINA_NO_SKIP";
/// A run on a real GPU must not report a skipped test as passed.
const REAL_GPU: &str = "TINA_TEST_GPU";

/// Prints why the test is skipped. The caller must then return from the test.
///
/// # Panics
///
/// Fails the test instead if `TINA_NO_SKIP` or `TINA_TEST_GPU` is set.
#[track_caller]
pub fn skip(reason: impl Display) {
    for variable in [NO_SKIP, REAL_GPU] {
        assert!(
            env::var_os(variable).is_none(),
            "{variable} is set, and the test can't run: {reason}"
        );
    }
    eprintln!("skipped: {reason}");
}

/// Returns whether `python3` is installed, and calls [`skip()`] if it isn't.
#[must_use]
#[track_caller]
pub fn python_or_skip() -> bool {
    let output = Command::new("python3").arg("--version").output();
    let is_installed = output.is_ok_and(|output| output.status.success());
    if !is_installed {
        skip("there is no python3");
    }
    is_installed
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the child process of the test below has this variable.
    const CHILD: &str = "TINA_TEST_SKIPPING_CHILD";

    #[test]
    fn a_skip_is_printed_and_fails_only_if_skipping_is_forbidden() {
        if env::var_os(CHILD).is_some() {
            return skip("there is no moon");
        }

        let mut child = Command::new(env::current_exe().unwrap());
        child
            .args(["a_skip_is_printed", "--nocapture"])
            .env(CHILD, "1");
        let allowed = child.env_remove(NO_SKIP).output().unwrap();
        assert!(allowed.status.success());
        assert!(String::from_utf8_lossy(&allowed.stderr).contains("skipped: there is no moon"));

        for (variable, value) in [(NO_SKIP, "1"), (REAL_GPU, "real")] {
            let forbidden = child.env(variable, value).output().unwrap();
            assert!(!forbidden.status.success());
            let error = String::from_utf8_lossy(&forbidden.stderr);
            assert!(error.contains("can't run: there is no moon"));
            child.env_remove(variable);
        }
    }
}
