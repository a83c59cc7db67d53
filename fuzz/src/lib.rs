//! Whatever arrives, from a file or a wire, is answered with a value or an error: never with a
//! panic, never with more memory than its size accounts for, and in bounded time.
//!
//! A [`Target`] is a function that takes any bytes, and some valid inputs to begin from.
//! - [`files`]: models, tokenizers, adapters. [`texts`]: configs, data, templates, answers.
//!   [`wire`]: messages of every stream, up to what they do to the scheduler. [`ranks`]: those between
//!   a learner's ranks. [`tinker`]: requests of the Tinker API. `generate`: valid messages.
//! - [`mutate`]: valid inputs, broken.
//!
//! `tests/mutations.rs` breaks each target's inputs some thousands of times on any toolchain. cargo-fuzz
//! runs them, too, one at a time:
//! `TINA_FUZZ_TARGET=gguf cargo +nightly fuzz run target fuzz/corpus/gguf`, in this folder, after
//! `TINA_FUZZ_CORPUS=fuzz/corpus cargo test -p tina-fuzz corpus`, which writes the valid inputs
//! there.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

pub mod files;
mod generate;
pub mod mutate;
pub mod ranks;
pub mod texts;
pub mod tinker;
pub mod wire;

use std::{fs, path::PathBuf};

use tempfile::TempDir;

/// A way in for files or messages.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// As `TINA_FUZZ_TARGET` names it.
    pub name: &'static str,
    /// Takes any bytes, and says whether they were understood; a panic is a bug.
    pub run: fn(&[u8]) -> Option<()>,
    /// Valid inputs, and some that are valid in part.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Mutations that a test tries: some ten seconds' worth for all targets together.
    pub mutations: u64,
}

macro_rules! targets {
    ($($module:ident::$name:ident, $seeds:path, $mutations:literal;)*) => {
        /// All targets.
        pub const TARGETS: &[Target] = &[$(Target {
            name: stringify!($name),
            run: $module::$name,
            seeds: $seeds,
            mutations: $mutations,
        }),*];
    };
}

targets! {
    files::gguf, files::gguf_seeds, 5_000;
    files::safetensors, files::safetensors_seeds, 5_000;
    files::shard_index, files::shard_index_seeds, 5_000;
    files::hf_config, files::hf_config_seeds, 20_000;
    files::tokenizer, files::tokenizer_seeds, 20_000;
    files::adapter, files::adapter_seeds, 40_000;
    files::adapter_config, files::adapter_config_seeds, 20_000;
    texts::config, texts::config_seeds, 20_000;
    texts::json_lines, texts::json_lines_seeds, 20_000;
    texts::parquet, texts::parquet_seeds, 10_000;
    texts::chat_template, texts::chat_template_seeds, 20_000;
    texts::verify, texts::verify_seeds, 20_000;
    texts::manifest, texts::manifest_seeds, 20_000;
    wire::worker_stream, wire::worker_stream_seeds, 50_000;
    wire::learner_stream, wire::learner_stream_seeds, 50_000;
    wire::worker_commands, wire::worker_commands_seeds, 20_000;
    wire::learner_commands, wire::learner_commands_seeds, 20_000;
    wire::adapter_chunks, wire::adapter_chunks_seeds, 20_000;
    ranks::rank_commands, ranks::rank_commands_seeds, 20_000;
    ranks::rank_messages, ranks::rank_messages_seeds, 20_000;
    tinker::tinker_training, tinker::tinker_training_seeds, 20_000;
    tinker::tinker_sampling, tinker::tinker_sampling_seeds, 20_000;
}

/// A place in a folder of this thread's own.
fn place(name: &str) -> PathBuf {
    thread_local! {
        static FOLDER: TempDir = TempDir::new().expect("a folder");
    }
    FOLDER.with(|folder| folder.path().join(name))
}

/// A file there, with these bytes.
fn file(name: &str, bytes: &[u8]) -> PathBuf {
    let path = place(name);
    if let Some(folder) = path.parent().filter(|folder| !folder.exists()) {
        fs::create_dir_all(folder).expect("a folder");
    }
    // Some file systems wait for the disk where a file is cut and written again.
    let _ = fs::remove_file(&path);
    fs::write(&path, bytes).expect("written");
    path
}

fn texts<T: ToString>(texts: impl IntoIterator<Item = T>) -> Vec<Vec<u8>> {
    let bytes = |text: T| text.to_string().into_bytes();
    texts.into_iter().map(bytes).collect()
}
