//! Checkpoint downloads. Each file gets a signed URL, which works without the API key.

use std::{collections::BTreeMap, fs, io};

use aws_lc_rs::{hmac, rand::SystemRandom};
use serde_json::{Value, json};
use subtle::ConstantTimeEq as _;
use tina_base::digest::hex;
use tina_model::{ADAPTER_CONFIG, ADAPTER_WEIGHTS};
use tina_net::http::{HttpError, now};

use crate::{calls::Reply, listing::date, service::Service, store::TinkerPath};

const URL_TTL_SECONDS: u64 = 3600;

/// Signs URLs with a random key that is private to this process.
#[derive(Debug)]
pub(crate) struct Signer(hmac::Key);

impl Signer {
    pub(crate) fn new() -> io::Result<Self> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        key.map(Self)
            .map_err(|_| io::Error::other("the system's random number generator is unavailable"))
    }

    fn sign(&self, path: &str) -> String {
        hex(hmac::sign(&self.0, path.as_bytes()).as_ref())
    }
}

impl Service {
    /// Returns signed URLs for a checkpoint's files. `server` is this server's base URL as the
    /// client sees it.
    pub(crate) fn addresses(&self, place: &TinkerPath, server: &str) -> Result<Value, HttpError> {
        self.store.checkpoint_info(place)?;
        let expires = now() + URL_TTL_SECONDS;
        let address = |file: &'static str| {
            let kind = place.kind.folder();
            let path = format!("{expires}/{}/{kind}/{}/{file}", place.run, place.name);
            let signature = self.signer.sign(&path);
            (file, format!("{server}/api/v1/download/{signature}/{path}"))
        };
        let urls: BTreeMap<_, _> = [ADAPTER_CONFIG, ADAPTER_WEIGHTS].map(address).into();
        Ok(json!({"urls": urls, "expires": date(expires)}))
    }

    /// Returns a checkpoint's file if the URL's signature is valid and hasn't expired.
    pub(crate) fn file(&self, signature: &str, path: &str) -> Result<Reply, HttpError> {
        let refused = || HttpError::new(403, "this download URL is invalid or has expired");
        let expected = self.signer.sign(path);
        if !bool::from(expected.as_bytes().ct_eq(signature.as_bytes())) {
            return Err(refused());
        }
        let parts: Vec<&str> = path.split('/').collect();
        let [expires, run, kind, name, file] = parts[..] else {
            return Err(refused());
        };
        if !expires.parse().is_ok_and(|expires: u64| expires >= now()) {
            return Err(refused());
        }
        let folder = self.store.folder(&TinkerPath::checked(run, kind, name)?);
        let bytes = fs::read(folder.join(file));
        bytes
            .map(Reply::File)
            .map_err(|_| HttpError::new(404, "this checkpoint no longer exists"))
    }
}
