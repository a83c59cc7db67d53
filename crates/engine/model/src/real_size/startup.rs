//! Decides whether a process of a run does the check, and what follows from its outcome.

use std::env;

use tina_model_files::{BatchSizes, ModelError, OpenedModel, Result};
use tracing::{debug, info};

use super::{OnFailure, check_at_real_size, compare, record::PassRecord};
use crate::{Decoder, Device, cuda::GpuSwitches};

const VARIABLE: &str = "TINA_REAL_SIZE_CHECK";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// A GPU is checked unless it has passed before.
    Auto,
    /// Every device is checked at every start.
    On,
    /// Only the duration is measured. A dry run needs this, because its results are invented.
    Time,
    Off,
}

impl Mode {
    fn parse(text: &str) -> Result<Self> {
        match text {
            "" | "auto" => Ok(Self::Auto),
            "on" => Ok(Self::On),
            "time" => Ok(Self::Time),
            "off" => Ok(Self::Off),
            _ => Err(ModelError::Other(format!(
                "{VARIABLE}: `{text}` is unknown; use auto, on, off or time"
            ))),
        }
    }

    fn applies_to(self, device: &Device) -> Result<bool> {
        match self {
            Self::Auto => Ok(device.name().is_gpu() && GpuSwitches::from_environment()?.self_test),
            Self::On | Self::Time => Ok(true),
            Self::Off => Ok(false),
        }
    }
}

impl Decoder {
    /// Runs [`check_at_real_size`] if it is due.
    ///
    /// # Errors
    /// Fails if the device computes wrong results. The error names the part that is wrong. It also fails
    /// if the check doesn't fit, because the run would go on unchecked once more memory is free.
    pub fn check_for_run(&self, model: &OpenedModel, sizes: &BatchSizes) -> Result<()> {
        let mode = Mode::parse(&env::var_os(VARIABLE).unwrap_or_default().to_string_lossy())?;
        if !mode.applies_to(self.device())? {
            return Ok(());
        }

        let checked = self.check_unless_passed(model, sizes, mode);
        crate::memory::release_free_heap();
        match checked {
            Err(error) if error.is_out_of_memory() => Err(ModelError::Other(format!(
                "even a small batch of the check at real size doesn't fit: {error}. {VARIABLE}=off skips \
                 this check"
            ))),
            checked => checked,
        }
    }

    fn check_unless_passed(
        &self,
        model: &OpenedModel,
        sizes: &BatchSizes,
        mode: Mode,
    ) -> Result<()> {
        let record = || PassRecord::new(self, &model.digest, sizes);
        if mode == Mode::Auto && record()?.exists() {
            info!("the device has passed the check at real size before");
            return Ok(());
        }

        info!("checking the model at the run's batch sizes");
        let tokenizer = &model.text.tokenizer;
        let report = match mode {
            Mode::Time => compare(self, tokenizer, sizes, OnFailure::Continue)?,
            Mode::Auto | Mode::On | Mode::Off => check_at_real_size(self, tokenizer, sizes)?,
        };
        let (seconds, largest_share) = (report.seconds, report.largest_share());
        info!(
            seconds,
            largest_share, "the check at real size has finished"
        );

        if mode == Mode::Time || report.is_reduced {
            return Ok(());
        }
        // The record is described again, because only the setup after any fallbacks has passed.
        if let Err(error) = record()?.write() {
            debug!(%error, "can't remember that the device has passed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_is_checked_only_on_request_and_a_typo_is_an_error() {
        let applies = |text| Mode::parse(text).unwrap().applies_to(&Device::Cpu).unwrap();
        assert!(!applies("") && !applies("off") && applies("on") && applies("time"));
        let error = Mode::parse("0").unwrap_err().to_string();
        assert!(error.contains("use auto, on, off or time"), "{error}");
    }
}
