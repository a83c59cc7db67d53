//! Runs generated Python code on its tests, for the `code` reward.
//!
//! Each completion gets a fresh bubblewrap sandbox (`bubblewrap`) with the files of an
//! `interpreter`. The programs in `runner/` work inside it, and `session` talks to them:
//!
//! - The tests run in one process (`main.py`, `suite.py`), and the solution in another
//!   (`solution.py`, `program.py`), which `limits.py` confines.
//! - Only data passes between the two (`remote.py`, `values.py`, `channel.py`). So the solution can
//!   neither read the expected results, nor change how they are compared.
//! - The expected output of a program for standard input never enters the sandbox.

mod bubblewrap;
mod interpreter;
mod session;

use std::time::Duration;

use serde_json::{Value, json};
use tina_reward::code::{Cases, Code, Isolation, Tests, same_output};
use tokio::time::timeout;

use self::{
    bubblewrap::Bubblewrap,
    interpreter::Interpreter,
    session::{Report, Session},
};

/// The runner enforces the time limits. If it is silent for this long, or for `SILENT_FACTOR`
/// times a test's limit, the sandbox has failed.
const MIN_SILENCE: Duration = Duration::from_secs(120);
const SILENT_FACTOR: f64 = 100.0;
/// The number of characters of an input or output that a reason quotes.
const QUOTED_CHARACTERS: usize = 60;

/// Whether to go on after a test has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    FirstFailure,
    LastTest,
}

/// The results of the tests that were run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestResults {
    pub passed: usize,
    pub failed: usize,
    /// Names the first test that failed, and says how.
    pub first_failure: Option<String>,
}

impl TestResults {
    fn add(&mut self, failure: Option<String>) {
        self.passed += usize::from(failure.is_none());
        self.failed += usize::from(failure.is_some());
        self.first_failure = self.first_failure.take().or(failure);
    }

    fn is_over(&self, until: Until) -> bool {
        until == Until::FirstFailure && self.failed > 0
    }
}

/// Why code can't be run as a reward's keys ask.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}")]
    Interpreter(String),
    #[error("bubblewrap (bwrap) isn't installed")]
    NoBubblewrap,
    #[error("{0}")]
    SelfTest(String),
}

/// An interpreter and a way to isolate it, which are known to work together.
#[derive(Debug)]
pub struct Sandbox {
    interpreter: Interpreter,
    /// This is `None` if the user accepts running the code without isolation.
    bubblewrap: Option<Bubblewrap>,
    timeout_s: f64,
    memory_mb: u32,
}

impl Sandbox {
    /// Finds the interpreter, and tests a solution that is known to be correct.
    pub async fn open(keys: &Code) -> Result<Self, OpenError> {
        let mut sandbox = Self {
            interpreter: Interpreter::find(&keys.interpreter)
                .await
                .map_err(OpenError::Interpreter)?,
            bubblewrap: None,
            timeout_s: keys.timeout_s,
            memory_mb: keys.memory_mb,
        };
        if keys.sandbox == Isolation::Bubblewrap {
            sandbox.bubblewrap = Some(Bubblewrap::find().await.ok_or(OpenError::NoBubblewrap)?);
        }
        let tests = Tests::from_code(vec!["assert twice(2) == 4".to_owned()]);
        let blocks = ["twice = lambda number: 2 * number".to_owned()];
        let results = sandbox.run(&blocks, &tests, Until::LastTest).await;
        match results.map_err(OpenError::SelfTest)?.first_failure {
            None => Ok(sandbox),
            Some(failure) => Err(OpenError::SelfTest(format!(
                "a correct solution fails: {failure}"
            ))),
        }
    }

    /// Runs the tests on the code blocks of one completion.
    ///
    /// # Errors
    /// Fails if the sandbox or the tests are at fault, so that nothing is known about the code.
    pub async fn run(
        &self,
        blocks: &[String],
        tests: &Tests,
        until: Until,
    ) -> Result<TestResults, String> {
        let mut session = Session::start(&self.interpreter, self.bubblewrap.as_ref())?;
        let job = json!({
            "blocks": blocks,
            "prompt": tests.prompt,
            "setup": tests.setup,
            "reads_stdin": matches!(tests.cases, Cases::Stdin(_)),
            "stops_at_failure": until == Until::FirstFailure,
            "has_contest_imports": matches!(tests.cases, Cases::Calls(_)),
            "timeout_s": self.timeout_s,
            "memory_mb": self.memory_mb,
            "is_sandboxed": self.bubblewrap.is_some(),
            "module_path": self.interpreter.module_path,
        });
        session.queue(&job);
        let (code, calls) = match &tests.cases {
            Cases::Stdin(cases) => return self.run_on_inputs(session, cases, until).await,
            Cases::Code(code) => (&code[..], &[][..]),
            Cases::Calls(calls) => (&[][..], &calls[..]),
        };
        session.queue(&json!({"code": code, "calls": calls, "entry_point": tests.entry_point}));
        let mut results = TestResults::default();
        while !results.is_over(until) {
            let report = self.next_report(&mut session).await?;
            if let Some(reason) = report.broken {
                session.end().await;
                return Err(reason);
            }
            if report.done {
                break;
            }
            results.add(report.error.map(|error| match report.test {
                Some(test) => format!("`{test}` failed: {error}"),
                None => format!("before the tests: {error}"),
            }));
        }
        session.end().await;
        if results.passed + results.failed == 0 {
            return Err("the tests have no assertion or test function".to_owned());
        }
        Ok(results)
    }

    async fn run_on_inputs(
        &self,
        mut session: Session,
        cases: &[(String, String)],
        until: Until,
    ) -> Result<TestResults, String> {
        let mut results = TestResults::default();
        let mut has_timed_out = false;
        for (number, (input, expected)) in (1..).zip(cases) {
            // Otherwise an endless loop would cost the time limit once for each input.
            if has_timed_out {
                results.failed += 1;
                continue;
            }
            session.queue(&Value::from(input.as_str()));
            let report = self.next_report(&mut session).await?;
            has_timed_out = report.timed_out;
            let printed = report.stdout;
            let wrong_output = || {
                format!(
                    "it printed {} instead of {}",
                    quoted(&printed),
                    quoted(expected)
                )
            };
            let error = report
                .error
                .or_else(|| (!same_output(&printed, expected)).then(wrong_output));
            results.add(error.map(|error| {
                format!(
                    "test {number} with the input {} failed: {error}",
                    quoted(input)
                )
            }));
            if results.is_over(until) {
                break;
            }
        }
        session.end().await;
        Ok(results)
    }

    async fn next_report(&self, session: &mut Session) -> Result<Report, String> {
        let limit = MIN_SILENCE.max(Duration::from_secs_f64(SILENT_FACTOR * self.timeout_s));
        let report = timeout(limit, session.next_report()).await;
        let report =
            report.unwrap_or_else(|_| Err(format!("no result after {} s", limit.as_secs())));
        report.map_err(|error| format!("the sandbox failed: {error}"))
    }
}

fn quoted(text: &str) -> String {
    let start: String = text.trim_end().chars().take(QUOTED_CHARACTERS).collect();
    let more = if start.len() < text.trim_end().len() {
        "…"
    } else {
        ""
    };
    format!("{start:?}{more}")
}

#[cfg(test)]
mod tests;
