//! Describes the processes that compute the `external` and `python` rewards.

use std::{path::PathBuf, time::Duration};

use serde_json::json;
use tina_reward::{Reward, RewardKind};

use crate::programs::ProgramSpec;

/// The default of `start_timeout_s`.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_FUNCTION: &str = include_str!("call_function.py");

/// Returns the program of a reward, if it has one. Its stderr goes to `log`.
pub(super) fn program_of(reward: &Reward, log: Option<PathBuf>) -> Option<ProgramSpec> {
    let name = format!("reward {:?}", reward.name);
    let start_timeout =
        |seconds: Option<f64>| seconds.map_or(START_TIMEOUT, Duration::from_secs_f64);
    match &reward.kind {
        RewardKind::External(program) => Some(ProgramSpec {
            name,
            command: program.command.clone(),
            wrapped: None,
            slots: program.slots,
            timeout: Duration::from_secs_f64(program.timeout_s),
            start_timeout: start_timeout(program.start_timeout_s),
            log,
            variables: Vec::new(),
        }),
        RewardKind::Python(python) => {
            let keys = json!({
                "path": python.path,
                "function": python.function,
                "kwargs": python.kwargs.0,
                "with_prompt": python.with_prompt,
            });
            let command = [
                &python.interpreter,
                "-u",
                "-c",
                CALL_FUNCTION,
                &keys.to_string(),
            ];
            Some(ProgramSpec {
                name,
                command: command.map(str::to_owned).into(),
                wrapped: Some(format!(
                    "the function {} of {}, called by {},",
                    python.function, python.path, python.interpreter
                )),
                slots: python.slots,
                timeout: Duration::from_secs_f64(python.timeout_s),
                start_timeout: start_timeout(python.start_timeout_s),
                log,
                variables: Vec::new(),
            })
        }
        _ => None,
    }
}
