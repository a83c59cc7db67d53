//! Runs generated Python code on its tests, for the `code` reward.
//!
//! A `session` is a `bubblewrap` sandbox with the files of an `interpreter`. Its first process
//! imports the modules that `preload` chooses, and forks for each completion (`job`). A sandbox is
//! used again only if nothing of the completion remains in it. The programs in `runner/` work inside:
//!
//! - The tests run in one process, as a script (`suite.py`) and then in pytest or unittest
//!   (`with_pytest.py`, `with_unittest.py`). `names.py` gives them the solution's names.
//! - The solution runs in another (`solution.py`, `program.py`), which `limits.py` confines.
//! - Data is copied between the two (`values.py`), and other objects get proxies (`objects.py`,
//!   `proxies.py`). `remote.py` guards the tests' end of the connection (`peer.py`), so the solution
//!   can neither read the expected results, nor change how they are compared.
//! - The expected output of a program for standard input (`stdio.py`) never enters the sandbox.
//!
//! `error` tells the failures of a sandbox from those of a row's tests.

mod apparmor;
mod bubblewrap;
mod error;
mod interpreter;
mod job;
mod preload;
mod session;

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use serde_json::json;
use tina_reward::code::{Cases, Code, Isolation, Tests};

pub use self::{
    apparmor::namespace_advice,
    error::{ExecutionError, InterpreterError, OpenError, SelfTestError, SessionError, TestsError},
};
use self::{bubblewrap::Bubblewrap, interpreter::Interpreter, job::Job, session::Session};

/// A sandbox has failed if it is silent for this long, and for `SILENT_FACTOR` times a test's limit.
const MIN_SILENCE: Duration = Duration::from_secs(120);
const SILENT_FACTOR: f64 = 100.0;
/// This many sandboxes wait for each slot, because rows differ in the modules that they need.
const IDLE_PER_SLOT: usize = 4;

/// Whether to go on after a test has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    FirstFailure,
    LastTest,
}

/// The results of the tests that were run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TestResults {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    /// Names the first test that failed, and says how.
    pub(crate) first_failure: Option<String>,
}

impl TestResults {
    fn add(&mut self, failure: Option<String>) {
        self.passed += usize::from(failure.is_none());
        self.failed += usize::from(failure.is_some());
        self.first_failure = self.first_failure.take().or(failure);
    }

    /// The number of remaining tests is unknown, so no test counts as passed. Otherwise a solution
    /// could raise its fraction by ending the tests.
    fn cut_short(self, reason: &str) -> Self {
        Self {
            passed: 0,
            failed: self.passed + self.failed + 1,
            first_failure: Some(format!("the tests were cut short: {reason}")),
        }
    }
}

#[derive(Debug)]
struct IdleSession {
    preloaded: Vec<&'static str>,
    session: Session,
}

/// An interpreter and a way to isolate it, which are known to work together.
#[derive(Debug)]
pub struct Sandbox {
    interpreter: Interpreter,
    /// This is `None` if the user accepts running the code without isolation.
    bubblewrap: Option<Bubblewrap>,
    timeout_s: f64,
    memory_mb: u32,
    /// The session that was used last is at the end.
    idle: Mutex<Vec<IdleSession>>,
    max_idle: usize,
}

/// Returns the number of completions that are tested at once.
pub(crate) fn slots(keys: &Code) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    keys.slots.map_or(cores, |slots| slots as usize)
}

impl Sandbox {
    /// Finds the interpreter, and tests solutions that are known to be correct.
    pub async fn open(keys: &Code) -> Result<Self, OpenError> {
        let mut sandbox = Self {
            interpreter: Interpreter::find(&keys.interpreter).await?,
            bubblewrap: None,
            timeout_s: keys.timeout_s,
            memory_mb: keys.memory_mb,
            idle: Mutex::default(),
            max_idle: IDLE_PER_SLOT * slots(keys),
        };
        if keys.sandbox == Isolation::Bubblewrap {
            sandbox.bubblewrap = Some(Bubblewrap::find().await.ok_or(OpenError::NoBubblewrap)?);
        }

        let assertion = Tests::from_code(vec!["assert twice(2) == 4".to_owned()]);
        let input = Tests {
            cases: Cases::Stdin(vec![("2".to_owned(), "4".to_owned())]),
            ..assertion.clone()
        };
        sandbox
            .self_test("twice = lambda number: 2 * number", &assertion)
            .await?;
        sandbox.self_test("print(2 * int(input()))", &input).await?;
        Ok(sandbox)
    }

    async fn self_test(&self, solution: &str, tests: &Tests) -> Result<(), OpenError> {
        let results = self
            .run(&[solution.to_owned()], tests, Until::LastTest)
            .await;
        match results.map(|results| results.first_failure) {
            Ok(None) => Ok(()),
            Ok(Some(first_failure)) => Err(SelfTestError::Failed { first_failure }.into()),
            Err(ExecutionError::Sandbox(SessionError::Ended {
                last_error: Some(line),
            })) if bubblewrap::is_refusal(&line) => Err(OpenError::NoNamespaces(line)),
            Err(error) => Err(SelfTestError::Run(error).into()),
        }
    }

    /// Runs the tests on the code blocks of one completion.
    pub(crate) async fn run(
        &self,
        blocks: &[String],
        tests: &Tests,
        until: Until,
    ) -> Result<TestResults, ExecutionError> {
        let job = Job {
            blocks,
            tests,
            until,
            max_silence: MIN_SILENCE.max(Duration::from_secs_f64(SILENT_FACTOR * self.timeout_s)),
        };
        let preloaded = preload::modules_for(blocks, tests);

        if let Some(mut session) = self.take_idle(&preloaded) {
            let results = job.run(&mut session).await;
            // A sandbox may have been killed while it was idle.
            if !matches!(results, Err(ExecutionError::Sandbox(_))) {
                self.keep(IdleSession { preloaded, session });
                return results;
            }
        }

        let mut session = self.start(&preloaded)?;
        let results = job.run(&mut session).await;
        self.keep(IdleSession { preloaded, session });
        results
    }

    fn start(&self, preloaded: &[&str]) -> Result<Session, ExecutionError> {
        let settings = json!({
            "preloaded": preloaded,
            "timeout_s": self.timeout_s,
            "memory_mb": self.memory_mb,
            "is_sandboxed": self.bubblewrap.is_some(),
            "module_path": self.interpreter.module_path,
        });
        Session::start(&self.interpreter, self.bubblewrap.as_ref(), &settings)
            .map_err(|error| SessionError::Start(error).into())
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IdleSession>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_idle(&self, preloaded: &[&str]) -> Option<Session> {
        let mut idle = self.idle();
        let place = idle.iter().rposition(|one| one.preloaded == preloaded)?;
        Some(idle.remove(place).session)
    }

    fn keep(&self, used: IdleSession) {
        if !used.session.is_idle() {
            return;
        }
        let mut idle = self.idle();
        idle.push(used);
        if idle.len() > self.max_idle {
            idle.remove(0);
        }
    }
}

#[cfg(test)]
mod tests;
