//! Files with a secret that Tina creates itself.

use std::{
    env,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use tina_base::{NoCacheFolder, cache_folder, host::is_loopback_url, token::TOKEN_VARIABLE};

use super::{local_user, new_secret};

#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    #[error(transparent)]
    NoCacheFolder(#[from] NoCacheFolder),
    #[error("{}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "{} holds a secret, but other users can access it; delete it, or set {TOKEN_VARIABLE}",
        .0.display()
    )]
    NotPrivate(PathBuf),
}

/// Writes a new secret that only the user can read, unless the file already has one. Processes that
/// start together get the same secret.
pub fn create_secret_file(path: &Path) -> Result<(), SecretFileError> {
    write_if_empty(path).map_err(|source| SecretFileError::Write {
        path: path.to_owned(),
        source,
    })
}

fn write_if_empty(path: &Path) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }

    let mut options = OpenOptions::new();
    let mut file = options.append(true).create(true).mode(0o600).open(path)?;
    file.lock()?;
    if file.metadata()?.len() == 0 {
        let secret = new_secret().map_err(io::Error::other)?;
        file.write_all(secret.as_bytes())?;
    }
    Ok(())
}

/// Returns the token file for a server or a client of `address`, which is a URL or `HOST:PORT`.
///
/// That is `given`, if there is one. Otherwise, on a system that doesn't tell which user has opened
/// a connection, a loopback address gets a secret that all of the user's processes share.
pub fn token_file_for(
    address: &str,
    given: Option<&Path>,
) -> Result<Option<PathBuf>, SecretFileError> {
    if let Some(file) = given {
        return Ok(Some(file.to_owned()));
    }
    let has_token = env::var_os(TOKEN_VARIABLE).is_some();
    if has_token || !is_loopback_url(address) || local_user::is_supported() {
        return Ok(None);
    }

    // Several users may share a cache, so one of them may have planted the file.
    let user = local_user::current();
    let path = cache_folder()?.join(format!("token-{user}"));
    create_secret_file(&path)?;
    if !fs::metadata(&path).is_ok_and(|file| file.uid() == user && file.mode() & 0o077 == 0) {
        return Err(SecretFileError::NotPrivate(path));
    }
    Ok(Some(path))
}
