//! Chooses whether matmuls use AMX, its emulation or neither. AMX is used wherever it works, unless
//! [`LEVEL_VARIABLE`] names other instructions.

use std::{io, sync::OnceLock};

#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
use super::hardware::{has_instructions, request_permission};
use super::self_test;
use crate::level::{AMX, AMX_EMULATED, LEVEL_VARIABLE};

/// What executes the instructions of [`WeightFormat::Amx`](crate::matmul::WeightFormat::Amx).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MatrixUnit {
    Amx(AmxPermission),
    /// A scalar model of the instructions, which tests the AMX code on any processor.
    Emulated,
}

impl MatrixUnit {
    /// Returns the emulation, and also the hardware if this process may use it.
    ///
    /// # Errors
    /// When the hardware fails its self-test.
    pub fn available() -> Result<Vec<Self>, AmxUnavailable> {
        match enable_amx() {
            Ok(hardware) => Ok(vec![Self::Emulated, hardware]),
            Err(AmxUnavailable::NoInstructions | AmxUnavailable::Refused(_)) => {
                Ok(vec![Self::Emulated])
            }
            Err(error) => Err(error),
        }
    }
}

/// A value of this type exists only after the operating system has allowed the use of AMX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AmxPermission(());

/// The reason why AMX can't be used.
#[derive(Debug, thiserror::Error)]
pub enum AmxUnavailable {
    #[error("it needs Linux and a processor with amx_bf16, which a hypervisor may hide")]
    NoInstructions,
    #[error("the operating system refused it: {0}")]
    Refused(io::Error),
    #[error("it failed its self-test, in which {wrong} of {total} results differed from the model")]
    SelfTest { wrong: usize, total: usize },
}

type Choice = Result<Option<MatrixUnit>, AmxUnavailable>;

/// Returns the matrix unit of this process, if it has one.
pub fn matrix_unit() -> Option<MatrixUnit> {
    *choice().as_ref().ok()?
}

/// Whether [`LEVEL_VARIABLE`] asks for a matrix unit by name.
pub fn is_amx_requested() -> bool {
    std::env::var(LEVEL_VARIABLE).is_ok_and(|name| name == AMX || name == AMX_EMULATED)
}

/// Returns a warning if AMX was requested or the processor has it, but Tina fell back to vector
/// instructions.
pub fn amx_fallback() -> Option<String> {
    let reason = choice().as_ref().err()?;
    let expectation = if is_amx_requested() {
        format!("{LEVEL_VARIABLE}={AMX} is set")
    } else {
        "this processor has a matrix unit".to_owned()
    };
    Some(format!(
        "{expectation}, but AMX isn't used, because {reason}; matmuls use vector instructions instead"
    ))
}

/// Whether this processor reports the instructions that [`MatrixUnit::Amx`] needs.
pub fn has_amx_instructions() -> bool {
    has_instructions()
}

fn choice() -> &'static Choice {
    static CHOICE: OnceLock<Choice> = OnceLock::new();
    CHOICE.get_or_init(
        || match std::env::var(LEVEL_VARIABLE).unwrap_or_default().as_str() {
            AMX => enable_amx().map(Some),
            AMX_EMULATED => Ok(Some(MatrixUnit::Emulated)),
            "" if has_instructions() => enable_amx().map(Some),
            _ => Ok(None),
        },
    )
}

/// Returns the hardware unit, once it is allowed and has passed its self-test.
fn enable_amx() -> Result<MatrixUnit, AmxUnavailable> {
    request_permission()?;
    let unit = MatrixUnit::Amx(AmxPermission(()));
    self_test::compare_with_model(&self_test::results(unit))?;
    Ok(unit)
}

#[cfg(not(all(target_arch = "x86_64", target_os = "linux")))]
fn has_instructions() -> bool {
    false
}

#[cfg(not(all(target_arch = "x86_64", target_os = "linux")))]
fn request_permission() -> Result<(), AmxUnavailable> {
    Err(AmxUnavailable::NoInstructions)
}
