//! Caches the tokenized prompts of large datasets, so that later commands with the same files,
//! config and model skip tokenization. The most recent entries are kept in `problems/` in Tina's
//! cache directory.

use std::{
    fs,
    io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    time::SystemTime,
};

use tina_base::{
    atomic_file::{ReplaceOptions, replace_file_with},
    digest::{Sha256, hex},
};
use tina_config::RunConfig;

use super::prepared::PreparedPrompts;
use crate::{
    DataError, PromptRenderer, conversion::row_reward::rewards_need_rows, sources::spec::Sources,
};

/// The cache format version, which is part of the cache key. Bump it when the conversion from rows
/// to prompts or the file format changes.
const VERSION: &str = "tina prompts 19\n";
/// Maximum number of cache files. The oldest are deleted first.
const MAX_CACHE_FILES: usize = 4;
/// The minimum size of a dataset's files, in bytes, for its tokenized prompts to be cached.
const MIN_CACHED_BYTES: u64 = 1 << 20;

const CHECKSUM_BYTES: usize = 32;
/// The position of the prompts in a cache file.
const CONTENT: SeekFrom = SeekFrom::Start(CHECKSUM_BYTES as u64);

/// A cache file, which holds a SHA-256 checksum followed by the prompts in MessagePack.
#[derive(Debug)]
pub(crate) struct CacheFile(PathBuf);

impl CacheFile {
    /// Returns the cache file for these sources, or `None` if they are small or there is no cache
    /// directory.
    ///
    /// The cache key includes the `Debug` output of [`RowFormat`](crate::RowFormat) and
    /// [`Source`](crate::Source), so renaming their fields invalidates the cache.
    pub(crate) fn for_sources(
        config: &RunConfig,
        sources: &Sources,
        renderer: &PromptRenderer<'_>,
    ) -> Result<Option<Self>, DataError> {
        let mut files = Vec::new();
        for spec in sources.all() {
            for file in spec.source.files()? {
                for path in file.paths()? {
                    let size = fs::metadata(&path).map_or(0, |about| about.len());
                    files.push((file.to_string(), path, size));
                }
            }
        }
        let size: u64 = files.iter().map(|(.., size)| size).sum();
        if size < MIN_CACHED_BYTES {
            return Ok(None);
        }
        let Ok(cache_dir) = tina_base::cache_folder() else {
            return Ok(None);
        };
        let data = &config.data;
        let specs: Vec<_> = sources
            .all()
            .map(|spec| (&spec.source, &spec.format, &spec.system, &spec.prefix))
            .collect();
        let settings = (
            specs,
            [sources.held_out.is_some(), sources.sft.is_some()],
            [
                data.min_prompt_tokens,
                data.max_prompt_tokens,
                data.max_target_tokens,
            ],
            data.task,
            data.bad_rows,
            [data.deduplicate, rewards_need_rows(config)],
            (config.sft.all_turns, &config.sft.solution_field),
            &data.chat_template_kwargs,
            &files,
        );
        let mut hash = Sha256::default();
        hash.update(format!("{VERSION}{settings:?}{}", renderer.identity()));
        for (name, path, _) in &files {
            let failed = |error| DataError::unreadable(name, error);
            let content = fs::File::open(path).map_err(failed)?;
            hash_all(&mut hash, content).map_err(failed)?;
        }
        let name = hex(&hash.finish()[..16]);
        Ok(Some(Self(cache_dir.join("problems").join(name))))
    }

    #[cfg(test)]
    pub(crate) fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// Returns the cached prompts, or `None` if the file is missing or corrupt.
    pub(crate) fn read(&self) -> Option<PreparedPrompts> {
        let mut file = fs::File::open(&self.0).ok()?;
        let mut stored = [0; CHECKSUM_BYTES];
        file.read_exact(&mut stored).ok()?;
        if checksum(&file).ok()? != stored {
            return None;
        }
        file.seek(CONTENT).ok()?;
        rmp_serde::from_read(BufReader::new(file)).ok()
    }

    /// Stores the prompts. A failure is only logged, because it merely slows down the next command.
    pub(crate) fn write(&self, prepared: &PreparedPrompts) {
        if let Err(error) = self.try_write(prepared) {
            tracing::info!(file = %self.0.display(), "the tokenized prompts could not be written to the cache: {error}");
        }
    }

    fn try_write(&self, prepared: &PreparedPrompts) -> io::Result<()> {
        let folder = self.0.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(folder)?;
        let options = ReplaceOptions {
            private: true,
            ..ReplaceOptions::default()
        };
        replace_file_with(&self.0, options, |file| write_with_checksum(file, prepared))?;

        let mut all: Vec<(SystemTime, PathBuf)> = fs::read_dir(folder)?
            .filter_map(|entry| {
                let entry = entry.ok()?;
                Some((entry.metadata().ok()?.modified().ok()?, entry.path()))
            })
            .collect();
        all.sort();
        let old = all.len().saturating_sub(MAX_CACHE_FILES);
        all.drain(..old)
            .try_for_each(|(_, path)| fs::remove_file(path))
    }
}

/// Streams the prompts to a file, because a serialized copy in memory would double the peak.
fn write_with_checksum(file: &mut fs::File, prepared: &PreparedPrompts) -> io::Result<()> {
    file.seek(CONTENT)?;
    let mut writer = BufWriter::new(file);
    rmp_serde::encode::write(&mut writer, prepared).map_err(io::Error::other)?;
    let file = writer.into_inner()?;
    // MessagePack stores string lengths in 32 bits and would silently truncate longer ones.
    u32::try_from(file.stream_position()?).map_err(io::Error::other)?;
    let checksum = checksum(file)?;
    file.rewind()?;
    file.write_all(&checksum)
}

fn checksum(mut file: &fs::File) -> io::Result<[u8; CHECKSUM_BYTES]> {
    file.seek(CONTENT)?;
    let mut hash = Sha256::default();
    hash_all(&mut hash, file)?;
    Ok(hash.finish())
}

pub(crate) fn hash_all(hash: &mut Sha256, mut input: impl Read) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    while let length @ 1.. = input.read(&mut buffer)? {
        hash.update(&buffer[..length]);
    }
    Ok(())
}
