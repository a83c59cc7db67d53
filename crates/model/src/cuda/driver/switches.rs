//! The environment variable `TINA_GPU`, which forces the fallbacks of the self-test.

use tina_model_files::{ModelError, Result};

const VARIABLE: &str = "TINA_GPU";

/// What a GPU may use. Everything is on unless `TINA_GPU` turns it off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GpuSwitches {
    pub(crate) hopper: bool,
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
            hopper: true,
            machine_code: true,
            graphs: true,
            self_test: true,
        };
        for word in text.split(',').map(str::trim) {
            match word {
                "" => {}
                "portable" => switches.hopper = false,
                "ptx" => switches.machine_code = false,
                "no-graphs" => switches.graphs = false,
                "no-self-test" => switches.self_test = false,
                _ => {
                    return Err(ModelError::Other(format!(
                        "{VARIABLE}: `{word}` is unknown; list any of portable, ptx, no-graphs and no-self-test, separated by commas"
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
    fn each_word_turns_one_thing_off_and_a_typo_is_an_error() {
        let switches = GpuSwitches::parse("ptx, no-graphs").unwrap();
        assert!(!switches.machine_code && !switches.graphs && switches.self_test);
        assert!(switches.hopper && !GpuSwitches::parse("portable").unwrap().hopper);
        let error = GpuSwitches::parse("nographs").unwrap_err().to_string();
        assert!(error.contains("`nographs` is unknown"), "{error}");
    }
}
