//! Identifies this build of Tina. The coordinator, learner and workers of a run must all use the
//! same build.

use std::sync::LazyLock;

use tina_base::digest::{hex, sha256};
use tina_proto::FILE_DESCRIPTOR_SET;

use crate::RunConfig;

/// The version, plus a digest of the gRPC messages and the config keys. The digest distinguishes
/// incompatible builds that have the same version.
static NAME: LazyLock<String> = LazyLock::new(|| {
    let said = [FILE_DESCRIPTOR_SET, RunConfig::reference().as_bytes()].concat();
    let digest = hex(&sha256(&said)[..4]);
    format!("{}+{digest}", env!("CARGO_PKG_VERSION"))
});

pub fn release() -> String {
    NAME.clone()
}

/// Returns an error if `theirs`, the build identifier that another process sent, differs from that
/// of this process.
pub fn check_release(theirs: &str) -> Result<(), String> {
    let ours = &*NAME;
    if theirs == ours {
        return Ok(());
    }
    Err(format!(
        "the connecting process runs Tina {theirs:.40}, but the run uses Tina {ours}: start all roles of a run with the same build"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_build_is_let_in() {
        assert_eq!(check_release(&release()), Ok(()));
        let older = env!("CARGO_PKG_VERSION");
        let error = check_release(older).unwrap_err();
        assert!(error.contains(&release()), "{error}");
    }
}
