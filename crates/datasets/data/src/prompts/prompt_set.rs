//! A compact set of prompts that doesn't contain their text.

use std::collections::BTreeSet;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};
use tina_base::digest::sha256;

const HASH_BYTES: usize = 8;

/// The first bytes of a text's SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PromptHash([u8; HASH_BYTES]);

impl PromptHash {
    pub fn new(text: &str) -> Self {
        let digest = sha256(text.as_bytes());
        Self(std::array::from_fn(|at| digest[at]))
    }
}

/// It is stored as the Base64 of its concatenated hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PromptSet(BTreeSet<PromptHash>);

impl PromptSet {
    pub fn contains(&self, hash: PromptHash) -> bool {
        self.0.contains(&hash)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = PromptHash> {
        self.0.iter().copied()
    }
}

impl FromIterator<PromptHash> for PromptSet {
    fn from_iter<I: IntoIterator<Item = PromptHash>>(hashes: I) -> Self {
        Self(hashes.into_iter().collect())
    }
}

impl Extend<PromptHash> for PromptSet {
    fn extend<I: IntoIterator<Item = PromptHash>>(&mut self, hashes: I) {
        self.0.extend(hashes);
    }
}

impl From<PromptSet> for String {
    fn from(set: PromptSet) -> Self {
        let bytes: Vec<u8> = set.iter().flat_map(|hash| hash.0).collect();
        BASE64_STANDARD.encode(bytes)
    }
}

impl TryFrom<String> for PromptSet {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let invalid = "the prompts' hashes are damaged";
        let bytes = BASE64_STANDARD.decode(text).map_err(|_| invalid)?;
        let (hashes, []) = bytes.as_chunks() else {
            return Err(invalid);
        };
        Ok(hashes.iter().copied().map(PromptHash).collect())
    }
}
