//! Tests one completion in a running sandbox.

use std::time::Duration;

use serde_json::{Value, json};
use tina_reward::code::{Cases, Tests, same_output};
use tokio::time::timeout;

use crate::sandbox::{
    ExecutionError, SessionError, TestResults, TestsError, Until,
    session::{Report, Session},
};

/// The number of characters of an input or output that a reason quotes.
const QUOTED_CHARACTERS: usize = 60;
const KILLED: &str = "it stopped the process that runs the tests";

pub(crate) struct Job<'a> {
    pub(crate) blocks: &'a [String],
    pub(crate) tests: &'a Tests,
    pub(crate) until: Until,
    /// The runner enforces the time limits. If it is silent for this long, the sandbox has failed.
    pub(crate) max_silence: Duration,
}

impl Job<'_> {
    pub(crate) async fn run(&self, session: &mut Session) -> Result<TestResults, ExecutionError> {
        let tests = self.tests;
        session.begin(&json!({
            "blocks": self.blocks,
            "prompt": tests.prompt,
            "setup": tests.setup,
            "reads_stdin": matches!(tests.cases, Cases::Stdin(_)),
            "stops_at_failure": self.until == Until::FirstFailure,
            "has_contest_imports": matches!(tests.cases, Cases::Calls(_)),
        }));

        let (code, calls) = match &tests.cases {
            Cases::Stdin(cases) => return self.run_on_inputs(session, cases).await,
            Cases::Code(code) => (&code[..], &[][..]),
            Cases::Calls(calls) => (&[][..], &calls[..]),
        };
        session.queue(&json!({"code": code, "calls": calls, "entry_point": tests.entry_point}));
        self.collect_results(session).await
    }

    async fn collect_results(&self, session: &mut Session) -> Result<TestResults, ExecutionError> {
        let mut results = TestResults::default();
        let mut has_started = false;
        let mut broken = None;
        let mut crash = KILLED.to_owned();
        let is_complete = loop {
            match self.next_report(session).await? {
                Report::Started => has_started = true,
                Report::Test { test, error } => results.add(error.map(|error| match test {
                    Some(test) => format!("`{test}` failed: {error}"),
                    None => format!("before the tests: {error}"),
                })),
                Report::Broken { reason } => broken = Some(reason),
                Report::Crashed { reason } if has_started => crash = reason,
                Report::Crashed { reason } => return Err(SessionError::Crashed { reason }.into()),
                Report::Ended { is_complete, .. } => break is_complete,
                Report::Output { .. } => return Err(SessionError::OutOfOrder.into()),
            }
        };

        if let Some(reason) = broken {
            return Err(TestsError::Broken { reason }.into());
        }
        if !is_complete && !has_started {
            return Err(SessionError::Killed.into());
        }
        if !is_complete {
            return Ok(results.cut_short(&crash));
        }
        if results.passed + results.failed == 0 {
            return Err(TestsError::NothingRuns.into());
        }
        Ok(results)
    }

    async fn run_on_inputs(
        &self,
        session: &mut Session,
        cases: &[(String, String)],
    ) -> Result<TestResults, ExecutionError> {
        let mut results = TestResults::default();
        for (number, (input, expected)) in (1..).zip(cases) {
            session.queue(&Value::from(input.as_str()));
            let (printed, error, timed_out) = match self.next_report(session).await? {
                Report::Output {
                    stdout,
                    error,
                    timed_out,
                } => (stdout, error, timed_out),
                Report::Ended { .. } => return Ok(results.cut_short(KILLED)),
                Report::Crashed { reason } => return Err(SessionError::Crashed { reason }.into()),
                _ => return Err(SessionError::OutOfOrder.into()),
            };

            let error = error.or_else(|| wrong_output(&printed, expected));
            results.add(error.map(|error| {
                let input = quoted(input);
                format!("test {number} with the input {input} failed: {error}")
            }));
            if self.until == Until::FirstFailure && results.failed > 0 {
                break;
            }
            // Otherwise an endless loop would cost the time limit once for each input.
            if timed_out {
                results.failed += cases.len() - number;
                break;
            }
        }

        session.queue(&Value::Null);
        match self.next_report(session).await? {
            Report::Ended { .. } => Ok(results),
            _ => Err(SessionError::OutOfOrder.into()),
        }
    }

    async fn next_report(&self, session: &mut Session) -> Result<Report, ExecutionError> {
        match timeout(self.max_silence, session.next_report()).await {
            Ok(report) => report.map_err(ExecutionError::Sandbox),
            Err(_) => Err(ExecutionError::Silent(self.max_silence)),
        }
    }
}

fn wrong_output(printed: &str, expected: &str) -> Option<String> {
    if same_output(printed, expected) {
        return None;
    }
    let (printed, expected) = (quoted(printed), quoted(expected));
    Some(format!("it printed {printed} instead of {expected}"))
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
