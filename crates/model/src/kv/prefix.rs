//! Prefix caching: finds KV cache pages by a hash of their tokens and all tokens before them.

use std::collections::HashMap;

use aws_lc_rs::digest::{Context, SHA256};

use crate::kernels::attention::PAGE;

/// The SHA-256 of a page's tokens and all tokens before them. The page's keys and values depend
/// only on those tokens.
type PageKey = [u8; 32];

/// A page whose keys and values a prompt can reuse.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedPage {
    pub(super) id: u32,
    /// Whether the page holds tokens of a completion.
    pub(super) sampled: bool,
}

/// The prefix cache: the KV pages of finished sequences, looked up by a hash of their tokens.
#[derive(Debug, Default)]
pub(super) struct PrefixCache {
    pages: HashMap<PageKey, CachedPage>,
    keys: HashMap<u32, PageKey>,
}

impl PrefixCache {
    /// Adds the full pages of a sequence, given its page table. The first `prompt` tokens are its
    /// prompt.
    pub(super) fn insert(&mut self, tokens: &[u32], prompt: usize, pages: &[u32]) {
        for (at, (key, &id)) in page_keys(tokens).zip(pages).enumerate() {
            let sampled = (at + 1) * PAGE > prompt;
            self.pages.entry(key).or_insert_with(|| {
                self.keys.insert(id, key);
                CachedPage { id, sampled }
            });
        }
    }

    /// Returns the pages of the longest cached prefix of `tokens`.
    pub(super) fn find(&self, tokens: &[u32]) -> Vec<CachedPage> {
        let pages = page_keys(tokens).map_while(|key| self.pages.get(&key));
        pages.copied().collect()
    }

    pub(super) fn contains(&self, page: u32) -> bool {
        self.keys.contains_key(&page)
    }

    /// Removes a page that is about to be overwritten.
    pub(super) fn remove(&mut self, page: u32) {
        if let Some(key) = self.keys.remove(&page) {
            self.pages.remove(&key);
        }
    }
}

/// Computes the hash of each full page of `tokens`.
fn page_keys(tokens: &[u32]) -> impl Iterator<Item = PageKey> {
    let (pages, _) = tokens.as_chunks::<PAGE>();
    pages.iter().scan([0; 32], |key, tokens| {
        let mut hash = Context::new(&SHA256);
        hash.update(key);
        tokens.iter().for_each(|t| hash.update(&t.to_le_bytes()));
        key.copy_from_slice(hash.finish().as_ref());
        Some(*key)
    })
}
