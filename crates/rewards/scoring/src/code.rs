//! Computes the `code` reward in a sandbox.

use std::sync::Arc;

use tina_config::RunConfig;
use tina_data::{read_tests, rows::Row};
use tina_reward::{
    Reward, RewardKind, RewardScore,
    code::{Code, Isolation, Tests},
};
use tokio::sync::{OnceCell, Semaphore};

use crate::{
    programs::ProgramResponse,
    sandbox::{ExecutionError, OpenError, Sandbox, TestResults, TestsError, Until},
};

/// Why a `code` reward has no sandbox. Every completion that waits for it receives a clone.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SandboxUnavailable {
    /// The interpreter doesn't even work without isolation.
    #[error(transparent)]
    Unusable(Arc<OpenError>),
    #[error(
        "the model's code can't be isolated: {source}. {advice}. To let the code use your files and \
         network instead, set sandbox = \"none\" in this [[reward]]"
    )]
    NoIsolation {
        source: Arc<OpenError>,
        advice: &'static str,
    },
}

/// A `code` reward of a config has no sandbox.
#[derive(Debug, thiserror::Error)]
#[error("reward.{reward}: {source}")]
pub struct SandboxCheckError {
    /// The reward's position in the config.
    reward: usize,
    source: SandboxUnavailable,
}

pub(crate) struct CodeScorer {
    keys: Code,
    sandbox: OnceCell<Result<Sandbox, SandboxUnavailable>>,
    slots: Semaphore,
}

impl CodeScorer {
    /// Returns `None` unless the reward's kind is `code`.
    pub(crate) fn for_reward(reward: &Reward) -> Option<Self> {
        let RewardKind::Code(keys) = &reward.kind else {
            return None;
        };
        Some(Self {
            keys: keys.clone(),
            sandbox: OnceCell::new(),
            slots: Semaphore::new(crate::sandbox::slots(keys)),
        })
    }

    async fn sandbox(&self) -> Result<&Sandbox, SandboxUnavailable> {
        let sandbox = self.sandbox.get_or_init(|| self.open()).await;
        sandbox.as_ref().map_err(Clone::clone)
    }

    async fn open(&self) -> Result<Sandbox, SandboxUnavailable> {
        let reason = match Sandbox::open(&self.keys).await {
            Ok(sandbox) => return Ok(sandbox),
            Err(reason) => reason,
        };

        let without_isolation = Code {
            sandbox: Isolation::None,
            ..self.keys.clone()
        };
        let unisolated = Sandbox::open(&without_isolation).await;
        unisolated.map_err(|error| SandboxUnavailable::Unusable(error.into()))?;

        let advice = match reason {
            OpenError::NoNamespaces(_) => crate::sandbox::namespace_advice(),
            OpenError::NoBubblewrap => "On Linux, install the package bubblewrap (docs/code.md)",
            OpenError::Interpreter(_) | OpenError::SelfTest(_) => {
                "The interpreter works only outside the sandbox, so it may need files outside its \
                 installation. Set interpreter to another Python (docs/code.md)"
            }
        };
        Err(SandboxUnavailable::NoIsolation {
            source: reason.into(),
            advice,
        })
    }

    pub(crate) fn read_tests(&self, row: &Row) -> Result<Tests, TestsError> {
        read_tests(row, self.keys.tests_field.as_deref()).map_err(TestsError::Unreadable)
    }

    /// Runs the tests of a row. The inner error says why that tells nothing about the code.
    pub(crate) async fn run(
        &self,
        blocks: &[String],
        row: &Row,
        until: Until,
    ) -> Result<Result<TestResults, ExecutionError>, SandboxUnavailable> {
        let sandbox = self.sandbox().await?;
        let _slot = self.slots.acquire().await;
        Ok(match self.read_tests(row) {
            Ok(tests) => sandbox.run(blocks, &tests, until).await,
            Err(error) => Err(error.into()),
        })
    }

    pub(crate) async fn score(
        &self,
        blocks: &[String],
        row: &Row,
    ) -> Result<ProgramResponse, SandboxUnavailable> {
        if blocks.is_empty() {
            return Ok(scored(0.0, "the completion has no code".to_owned()));
        }

        let until = if self.keys.partial {
            Until::LastTest
        } else {
            Until::FirstFailure
        };
        Ok(match self.run(blocks, row, until).await? {
            Err(ExecutionError::Tests(error)) => RewardScore::Unscored(error.to_string()).into(),
            Err(failure) => ProgramResponse::failure(failure.to_string()),
            Ok(TestResults {
                passed,
                failed,
                first_failure,
            }) => match first_failure {
                None => scored(1.0, format!("{passed} of {passed} tests pass")),
                Some(failure) if self.keys.partial => {
                    let all = passed + failed;
                    scored(
                        passed as f64 / all as f64,
                        format!("{passed} of {all} tests pass; {failure}"),
                    )
                }
                Some(failure) => scored(0.0, failure),
            },
        })
    }
}

fn scored(reward: f64, reason: String) -> ProgramResponse {
    ProgramResponse {
        reason: Some(reason),
        ..RewardScore::Scored(reward).into()
    }
}

/// Checks that the code rewards of a config can run, so that a command fails before it loads a
/// model.
pub(crate) async fn check_sandboxes(config: &RunConfig) -> Result<(), SandboxCheckError> {
    for (at, reward) in config.reward.iter().enumerate() {
        let Some(scorer) = CodeScorer::for_reward(reward) else {
            continue;
        };
        scorer
            .sandbox()
            .await
            .map_err(|source| SandboxCheckError { reward: at, source })?;
    }
    Ok(())
}
