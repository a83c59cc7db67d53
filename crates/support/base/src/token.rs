//! Reads the secret or the token with which a process proves its [`Role`](crate::Role).

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

/// The environment variable that holds the token if no token file is given.
pub const TOKEN_VARIABLE: &str = "TINA_TOKEN";

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("token file {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the token from {origin} {defect}; write one line of letters, digits or punctuation")]
    Invalid { origin: String, defect: TokenDefect },
}

#[derive(Debug, thiserror::Error)]
pub enum TokenDefect {
    #[error("is not valid UTF-8")]
    NotUnicode,
    #[error("is empty")]
    Empty,
    #[error("contains whitespace or a non-ASCII character")]
    NotVisibleAscii,
}

/// Reads the secret or token from `file`, or else from the environment variable `TINA_TOKEN`. White
/// space around it is dropped.
pub fn read_token(file: Option<&Path>) -> Result<Option<String>, TokenError> {
    let invalid = |defect| TokenError::Invalid {
        origin: file.map_or(TOKEN_VARIABLE.to_owned(), |path| path.display().to_string()),
        defect,
    };
    let text = match file {
        Some(path) => fs::read_to_string(path).map_err(|source| TokenError::Read {
            path: path.to_owned(),
            source,
        })?,
        None => match env::var(TOKEN_VARIABLE) {
            Ok(text) => text,
            Err(env::VarError::NotPresent) => return Ok(None),
            Err(env::VarError::NotUnicode(_)) => return Err(invalid(TokenDefect::NotUnicode)),
        },
    };

    let token = text.trim();
    if token.is_empty() {
        return Err(invalid(TokenDefect::Empty));
    }
    // The token is sent in an HTTP header, so it may only contain visible ASCII characters.
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(invalid(TokenDefect::NotVisibleAscii));
    }
    Ok(Some(token.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_file_is_trimmed_and_checked() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        fs::write(&path, "  abc-123\n").unwrap();
        assert_eq!(read_token(Some(&path)).unwrap().as_deref(), Some("abc-123"));
        for bad in ["", " \n", "two words", "schlüssel"] {
            fs::write(&path, bad).unwrap();
            let error = read_token(Some(&path)).unwrap_err().to_string();
            assert!(error.contains("token"), "{error}");
        }
        let error = read_token(Some(&folder.path().join("none")))
            .unwrap_err()
            .to_string();
        assert!(error.contains("none"), "{error}");
    }
}
