//! The environment variables that locate a client's TLS certificates, and a reader for PEM files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The environment variable with the path of the CA certificate, used if no path is given.
pub const CA_VARIABLE: &str = "TINA_CA";
/// The environment variable with the path of the client certificate.
pub const CERT_VARIABLE: &str = "TINA_CERT";
/// The environment variable with the path of the client's private key.
pub const KEY_VARIABLE: &str = "TINA_KEY";

/// A file with a certificate or a key can't be read.
#[derive(Debug, thiserror::Error)]
#[error("{path}: can't be read: {source}")]
pub struct PemError {
    path: PathBuf,
    source: io::Error,
}

pub fn read_pem(path: impl AsRef<Path>) -> Result<Vec<u8>, PemError> {
    let path = path.as_ref();
    fs::read(path).map_err(|source| PemError {
        path: path.to_owned(),
        source,
    })
}
