//! Lets clients download checkpoints. Each file has a signed address, which needs no token.

use std::{collections::BTreeMap, fs, io};

use ring::{hmac, rand::SystemRandom};
use serde_json::{Value, json};
use subtle::ConstantTimeEq as _;
use tina_http::{HttpError, now};
use tina_model::{ADAPTER_CONFIG, ADAPTER_WEIGHTS};
use tina_proto::version::hex;

use crate::{calls::Reply, listing::date, service::Service, store::TinkerPath};

/// How many seconds an address is valid.
const URL_TTL_SECONDS: u64 = 3600;

/// Signs addresses with a random key that only this process has.
#[derive(Debug)]
pub(crate) struct Signer(hmac::Key);

impl Signer {
    pub(crate) fn new() -> io::Result<Self> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        key.map(Self)
            .map_err(|_| io::Error::other("the system has no random numbers"))
    }

    fn sign(&self, path: &str) -> String {
        hex(hmac::sign(&self.0, path.as_bytes()).as_ref())
    }
}

impl Service {
    /// The addresses of a checkpoint's files. `server` is the address by which the client reaches
    /// this server.
    pub(crate) fn addresses(&self, place: &TinkerPath, server: &str) -> Result<Value, HttpError> {
        self.store.about(place)?;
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

    /// Returns a checkpoint's file if the address was signed.
    pub(crate) fn file(&self, signature: &str, path: &str) -> Result<Reply, HttpError> {
        let refused = || HttpError::new(403, "this address isn't good, or not any more");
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
            .map_err(|_| HttpError::new(404, "this checkpoint is gone"))
    }
}
