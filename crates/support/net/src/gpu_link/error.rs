//! The ways in which a transfer over NCCL can fail.

use std::{io, time::Duration};

use cudarc::driver::DriverError;
use tina_base::{
    device::SEARCHED_PLACES,
    digest::{Digest, hex},
};

use super::{INTERFACE_VARIABLE, UNIQUE_ID_BYTES, nccl_library::NAME};
use crate::adapters::MAX_ADAPTER_BYTES;

#[derive(Debug, thiserror::Error)]
pub enum NcclError {
    #[error("NCCL weight sync is disabled in this process")]
    Disabled,
    #[error("{INTERFACE_VARIABLE} is not set; set it to lo, so that NCCL only listens on loopback")]
    NoInterface,
    #[error(
        "NCCL ({NAME}) was not found: run `pip install nvidia-nccl-cu12`. Tina has looked in {SEARCHED_PLACES}"
    )]
    NoLibrary,
    #[error("the NCCL library {NAME} has no symbol {name}: {source}")]
    NoSymbol {
        name: &'static str,
        source: libloading::Error,
    },
    /// An NCCL function has failed, and `message` is NCCL's own text for that.
    #[error("{function}: {message}")]
    Call {
        function: &'static str,
        message: String,
    },
    #[error("{action}: {error:?}")]
    Cuda {
        action: &'static str,
        error: DriverError,
    },
    #[error(transparent)]
    StartThread(io::Error),
    #[error("the NCCL thread exited")]
    ThreadExited,
    #[error("NCCL timed out after {0:?}")]
    TimedOut(Duration),
    #[error("the NCCL transfer was aborted, because nobody waits for it")]
    Abandoned,
    #[error("invalid NCCL unique id of {0} bytes; expected {UNIQUE_ID_BYTES} bytes")]
    IdLength(usize),
    #[error("the adapter has {0} bytes, but must have 1 to {MAX_ADAPTER_BYTES}")]
    AdapterSize(u64),
    #[error("checksum mismatch: received SHA-256 {}", hex(.0))]
    Checksum(Digest),
}
