//! Keeps the prompts of large files, so that the next command with the same files, config and model needn't make
//! them again. They are in `problems/` of Tina's cache folder, the newest few.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    time::SystemTime,
};

use tina_proto::version::{Sha256, hex, sha256};

use super::{DataError, PromptRenderer, prompt_filter::Prepared, spec::Sources};
use tina_config::RunConfig;

/// Changes with whatever decides what prompts are made of rows, and with the form of the files.
const VERSION: &str = "tina prompts 9\n";
/// Files that are kept.
const KEPT: usize = 4;
/// Bytes of source files from which on looking for a cached one pays.
const LARGE: u64 = 1 << 20;

/// Where the prompts of some sources are kept: in MessagePack, behind their SHA-256.
#[derive(Debug)]
pub(super) struct File(PathBuf);

impl File {
    /// The file for these sources; none where they are small or there is no cache folder.
    pub(super) fn of(
        config: &RunConfig,
        sources: &Sources,
        renderer: &PromptRenderer<'_>,
    ) -> Result<Option<Self>, DataError> {
        let mut files = Vec::new();
        for spec in sources.all() {
            for file in spec.source.files()? {
                let path = file.path()?;
                let size = fs::metadata(&path).map_or(0, |about| about.len());
                files.push((file.to_string(), path, size));
            }
        }
        let size: u64 = files.iter().map(|(.., size)| size).sum();
        let folder = tina_model_files::cache_folder().ok();
        let Some(folder) = folder.filter(|_| size >= LARGE) else {
            return Ok(None);
        };
        let data = &config.data;
        let specs: Vec<_> = sources
            .all()
            .map(|spec| (&spec.source, &spec.format, &spec.system, &spec.prefix))
            .collect();
        let settings = (
            specs,
            sources.held_out.is_some(),
            [data.min_prompt_tokens, data.max_prompt_tokens],
            data.bad_rows,
            &data.chat_template_kwargs,
            &files,
        );
        let mut hash = Sha256::default();
        hash.update(format!("{VERSION}{settings:?}{}", renderer.identity()));
        for (name, path, _) in &files {
            let failed = |error| DataError::unreadable(name, error);
            let mut content = fs::File::open(path).map_err(failed)?;
            let mut buffer = vec![0; 1 << 20];
            while let length @ 1.. = content.read(&mut buffer).map_err(failed)? {
                hash.update(&buffer[..length]);
            }
        }
        let name = hex(&hash.finish()[..16]);
        Ok(Some(Self(folder.join("problems").join(name))))
    }

    #[cfg(test)]
    pub(super) fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// What was kept; none where nothing was, or it is damaged.
    pub(super) fn read(&self) -> Option<Prepared> {
        let content = fs::read(&self.0).ok()?;
        let (digest, prepared) = content.split_first_chunk()?;
        let is_whole = sha256(prepared) == *digest;
        is_whole.then(|| rmp_serde::from_slice(prepared).ok())?
    }

    /// Keeps prompts. That it fails only costs time later.
    pub(super) fn write(&self, prepared: &Prepared) {
        if let Err(error) = self.try_write(prepared) {
            tracing::info!(file = %self.0.display(), "the prompts are not cached: {error}");
        }
    }

    fn try_write(&self, prepared: &Prepared) -> io::Result<()> {
        let prepared = rmp_serde::to_vec(prepared).map_err(io::Error::other)?;
        // MessagePack has 32 bits for a text's length, and cuts off what is above them.
        u32::try_from(prepared.len()).map_err(io::Error::other)?;
        let folder = self.0.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(folder)?;
        // Under a name of this process's own until it is whole.
        let fresh = self.0.with_extension(std::process::id().to_string());
        let written = fs::File::create(&fresh).and_then(|mut file| {
            file.write_all(&sha256(&prepared))?;
            file.write_all(&prepared)
        });
        if let Err(error) = written.and_then(|()| fs::rename(&fresh, &self.0)) {
            let _ = fs::remove_file(&fresh);
            return Err(error);
        }
        let mut all: Vec<(SystemTime, PathBuf)> = fs::read_dir(folder)?
            .filter_map(|entry| {
                let entry = entry.ok()?;
                Some((entry.metadata().ok()?.modified().ok()?, entry.path()))
            })
            .collect();
        all.sort();
        let old = all.len().saturating_sub(KEPT);
        all.drain(..old)
            .try_for_each(|(_, path)| fs::remove_file(path))
    }
}
