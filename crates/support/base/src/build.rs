//! Identifies this build of Tina. All processes of a run must use the same build, because a change to
//! a loss, a kernel or a message between ranks would otherwise go unnoticed.

use std::sync::OnceLock;

static SOURCE_DIGEST: OnceLock<&'static str> = OnceLock::new();

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the connecting process runs Tina {theirs:.40}, but the run uses Tina {ours}: start all roles of a run with the same build"
)]
pub struct OtherBuild {
    theirs: String,
    ours: String,
}

/// Records the digest of the sources that this program was built from. Its `main` calls this,
/// because a digest that was compiled into this crate would rebuild all others after every edit.
pub fn set_source_digest(digest: &'static str) {
    SOURCE_DIGEST.get_or_init(|| digest);
}

/// Returns the version and the digest of the sources, such as `0.1.0+1a2b3c4d`.
pub fn build_id() -> String {
    let digest = SOURCE_DIGEST.get().unwrap_or(&"unknown");
    format!("{}+{digest}", env!("CARGO_PKG_VERSION"))
}

/// Fails if `theirs`, the [`build_id`] that another process sent, differs from that of this process.
pub fn check_build(theirs: &str) -> Result<(), OtherBuild> {
    let ours = build_id();
    if theirs == ours {
        return Ok(());
    }
    Err(OtherBuild {
        theirs: theirs.to_owned(),
        ours,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_build_is_let_in() {
        set_source_digest("1a2b3c4d");
        assert_eq!(check_build(&build_id()), Ok(()));

        let version = env!("CARGO_PKG_VERSION");
        for other in [version.to_owned(), format!("{version}+1a2b3c4e")] {
            let error = check_build(&other).unwrap_err().to_string();
            assert!(error.contains(&build_id()), "{error}");
        }
    }
}
