//! Skips tests that need a program or a download that is unavailable.

use std::{env, fmt::Display, process::Command};

/// CI sets this environment variable, because it has everything that the tests need.
const NO_SKIP: &str = "TINA_NO_SKIP";

/// Prints why the test is skipped. The caller must then return from the test.
///
/// # Panics
///
/// Fails the test instead if `TINA_NO_SKIP` is set.
#[track_caller]
pub fn skip(reason: impl Display) {
    assert!(
        env::var_os(NO_SKIP).is_none(),
        "{NO_SKIP} is set, and the test can't run: {reason}"
    );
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

        let forbidden = child.env(NO_SKIP, "1").output().unwrap();
        assert!(!forbidden.status.success());
        assert!(String::from_utf8_lossy(&forbidden.stderr).contains("can't run: there is no moon"));
    }
}
