//! The PTX that `.ci/kernels` compiles from `ops/*.cu`. It is checked in, so that building Tina needs
//! no CUDA toolkit.

/// The kernels of one source file, for one target.
#[derive(Debug)]
pub(crate) struct Module {
    /// The source file's name without its extension.
    pub(crate) name: &'static str,
    /// The first line ends with the hash of the sources and the text.
    pub(crate) text: &'static str,
}

impl Module {
    pub(crate) fn kernels(&self) -> impl Iterator<Item = &'static str> + use<> {
        let entries = self.text.split(".entry ").skip(1);
        entries.filter_map(|entry| Some(entry.split_once('(')?.0))
    }

    /// The name has the hash, so that Tina never loads the machine code of another build.
    pub(crate) fn cubin_name(&self, architecture: &str) -> String {
        let first_line = self.text.lines().next().unwrap_or_default();
        let hash = first_line.rsplit(' ').next().unwrap_or_default();
        format!("{}-{hash:.16}-{architecture}.cubin", self.name)
    }
}

pub(crate) const PORTABLE: &[Module] = &include!("sm_80/modules.rs");
pub(crate) const HOPPER: &[Module] = &include!("sm_90a/modules.rs");
