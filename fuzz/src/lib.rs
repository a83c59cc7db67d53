//! Fuzz targets for everything that Tina reads from a file or the network. Any input must yield a
//! value or an error, without a panic, in bounded time, and with memory proportional to its size.
//!
//! A [`Target`] is a function that accepts arbitrary bytes, together with valid seed inputs.
//! - [`files`]: models, tokenizers and adapters.
//! - [`mod@texts`]: configs, datasets, chat templates and completions.
//! - [`wire`]: the messages of every gRPC stream, including their effect on the scheduler.
//! - [`ranks`]: messages between the learner's data-parallel ranks.
//! - [`tinker`]: requests to the Tinker API.
//! - `generate`: builds valid protobuf messages.
//! - [`mutate`]: corrupts valid inputs.
//!
//! `tests/mutations.rs` runs the mutations on any toolchain. To use cargo-fuzz,
//! first write the seeds with `TINA_FUZZ_CORPUS=fuzz/corpus cargo test -p tina-fuzz corpus`. Then
//! run one target in this folder:
//! `TINA_FUZZ_TARGET=gguf cargo +nightly fuzz run target fuzz/corpus/gguf`.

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

/// A fuzz target: one entry point for untrusted files or messages.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The value of `TINA_FUZZ_TARGET` that selects this target.
    pub name: &'static str,
    /// Processes arbitrary bytes, and returns `Some` if they were accepted. A panic is a bug.
    pub run: fn(&[u8]) -> Option<()>,
    /// Returns the seed inputs. Most are valid, and some are only partly valid.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The number of mutations that the nightly run tries for this target.
    pub mutations: u64,
}

macro_rules! targets {
    ($($module:ident::$name:ident, $seeds:path, $mutations:literal;)*) => {
        /// All fuzz targets.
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
    texts::conll, texts::conll_seeds, 10_000;
    texts::xml, texts::xml_seeds, 10_000;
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

/// Returns a path inside this thread's temporary folder.
fn place(name: &str) -> PathBuf {
    thread_local! {
        static FOLDER: TempDir = TempDir::new().expect("a folder");
    }
    FOLDER.with(|folder| folder.path().join(name))
}

/// Writes a file into this thread's temporary folder.
fn file(name: &str, bytes: &[u8]) -> PathBuf {
    let path = place(name);
    if let Some(folder) = path.parent().filter(|folder| !folder.exists()) {
        fs::create_dir_all(folder).expect("a folder");
    }
    // Remove the file first, because some file systems flush to disk when a file is truncated and
    // rewritten.
    let _ = fs::remove_file(&path);
    fs::write(&path, bytes).expect("written");
    path
}

fn texts<T: ToString>(texts: impl IntoIterator<Item = T>) -> Vec<Vec<u8>> {
    let bytes = |text: T| text.to_string().into_bytes();
    texts.into_iter().map(bytes).collect()
}
