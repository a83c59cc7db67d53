//! The environment variable `TINA_GPU`, which forces the fallbacks of the self-test, and turns on kernels
//! that no card has timed yet.

use tina_model_files::{ModelError, Result};

const VARIABLE: &str = "TINA_GPU";

/// What a GPU may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GpuSwitches {
    pub(crate) hopper: bool,
    pub(crate) sliced: bool,
    pub(crate) packed: bool,
    pub(crate) machine_code: bool,
    pub(crate) graphs: bool,
    pub(crate) self_test: bool,
}

impl GpuSwitches {
    pub(crate) fn from_environment() -> Result<Self> {
        Self::parse(
            &std::env::var_os(VARIABLE)
                .unwrap_or_default()
                .to_string_lossy(),
        )
    }

    fn parse(text: &str) -> Result<Self> {
        let mut switches = Self {
            hopper: false,
            sliced: false,
            packed: false,
            machine_code: true,
            graphs: true,
            self_test: true,
        };
        for word in text.split(',').map(str::trim) {
            match word {
                "" => {}
                "hopper" => switches.hopper = true,
                "sliced" => switches.sliced = true,
                "packed" => switches.packed = true,
                "ptx" => switches.machine_code = false,
                "no-graphs" => switches.graphs = false,
                "no-self-test" => switches.self_test = false,
                _ => {
                    return Err(ModelError::Other(format!(
                        "{VARIABLE}: `{word}` is unknown; list any of hopper, sliced, packed, ptx, no-graphs and no-self-test, separated by commas"
                    )));
                }
            }
        }
        Ok(switches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_word_switches_one_thing_and_a_typo_is_an_error() {
        let switches = GpuSwitches::parse("ptx, no-graphs").unwrap();
        assert!(!switches.machine_code && !switches.graphs && switches.self_test);
        assert!(!switches.hopper && !switches.sliced);
        let switches = GpuSwitches::parse("hopper,sliced").unwrap();
        assert!(switches.hopper && switches.sliced);
        let switches = GpuSwitches::parse("packed").unwrap();
        assert!(switches.packed && !switches.hopper && !switches.sliced);
        let error = GpuSwitches::parse("nographs").unwrap_err().to_string();
        assert!(error.contains("`nographs` is unknown"), "{error}");
    }
}
