//! A run's copy of its prepared examples, on which a later release resumes or forks it, however that
//! release would read the dataset.
//!
//! The file has gzipped JSON lines: a [`Header`], and then each prompt in the order of its index. A
//! prompt that the run doesn't use is `null`, so a small sample of a large dataset takes little space.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, ErrorKind, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use rayon::prelude::*;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use tina_base::atomic_file::{ReplaceOptions, replace_file_with};
use tina_config::RunConfig;

use super::{Dataset, check_reward_filters, preparation::Preparation};
use crate::{
    DataError, ProgressCallback, PromptRenderer, ReaderOptions, legacy,
    prompts::{
        packed::PackedPrompts,
        prepared::{PreparedPrompts, PromptIndex},
        stored_prompts::StoredPrompt,
    },
    sources::spec::Sources,
};

const VERSION: u32 = 1;
/// This many prompts are converted at a time, which bounds the additional memory.
const BATCH_PROMPTS: usize = 2048;
/// A batch is compressed in parallel, as gzip members of this many prompts.
const MEMBER_PROMPTS: usize = 256;

/// What a resumed run, or the parent of a fork, has recorded of its examples.
#[derive(Clone, Copy, Debug, Default)]
pub struct EarlierExamples<'a> {
    /// The run's copy. Earlier releases didn't write that file.
    pub file: Option<&'a Path>,
    /// The run's [`Dataset::digest`].
    pub digest: Option<&'a str>,
}

#[derive(Serialize, Deserialize)]
struct Header<Index> {
    version: u32,
    /// The name of the [`ReaderOptions`].
    reader: String,
    preparation: Preparation,
    index: Index,
}

/// A dataset as it was loaded, before `data.pass_rate` filters it.
#[derive(Debug)]
pub struct ExampleSnapshot {
    data: Dataset,
    preparation: Preparation,
    /// The file that the examples came from. It stays open, so that no other file gets its inode.
    origin: Option<(PathBuf, File)>,
}

impl Dataset {
    /// Loads the examples of a run. They are the `earlier` ones unless the user has changed what those
    /// were made from. The caller compares the digests to find out whether such a change matters.
    pub fn for_run(
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        note: &ProgressCallback<'_>,
        earlier: EarlierExamples<'_>,
    ) -> Result<Self, DataError> {
        let sources = Sources::from_config(config, &ReaderOptions::DEFAULT)?;
        // The files are hashed before they are read, so the next start notices an edit in between.
        let preparation = match Preparation::new(config, &sources, renderer) {
            // The reader has more to say about such a file.
            Err(error @ DataError::Unreadable { .. }) => {
                Self::read_again(config, renderer, note, earlier.digest)?;
                return Err(error);
            }
            preparation => preparation?,
        };

        if let Some(path) = earlier.file {
            match StoredExamples::read(path, &preparation, config) {
                Ok(Some(stored)) => {
                    if let Some(snapshot) = stored.split(config, &sources)? {
                        return Ok(snapshot.into_dataset());
                    }
                }
                Err(error) if error.kind() != ErrorKind::NotFound => note(format!(
                    "{} can't be read ({error}), so the examples are prepared again",
                    path.display()
                )),
                _ => {}
            }
        }

        let inherited = earlier
            .file
            .and_then(|path| inherited_options(path, &preparation, config));
        let options = inherited.unwrap_or_default();
        let mut data = Self::read_again_as(config, renderer, note, earlier.digest, options)?;

        // A run without a copy is older than column types, which its digest doesn't cover.
        if earlier.file.is_some_and(|path| !path.exists())
            && data.options.column_types
            && earlier.digest == Some(&data.digest())
        {
            let untyped = &legacy::RELEASE_ECF63490;
            data = Self::read_again_as(config, renderer, note, earlier.digest, untyped)?;
        }
        let snapshot = ExampleSnapshot {
            data,
            preparation,
            origin: None,
        };
        Ok(snapshot.into_dataset())
    }

    /// Returns what a run stores of a dataset from [`Self::for_run`].
    pub fn snapshot(&self) -> Option<Arc<ExampleSnapshot>> {
        self.snapshot.clone()
    }
}

/// Returns the rules by which an earlier release read the same files for this run or its parent. With
/// them, a fork that uses more rows or another template reads each row as its parent did.
fn inherited_options(
    path: &Path,
    wanted: &Preparation,
    config: &RunConfig,
) -> Option<&'static ReaderOptions> {
    let mut lines = BufReader::new(MultiGzDecoder::new(File::open(path).ok()?)).lines();
    let header: Header<IgnoredAny> = serde_json::from_str(&lines.next()?.ok()?).ok()?;
    let options = legacy::options_named(&header.reader);
    if wanted.repeats(&header.preparation, config) {
        return Some(options);
    }

    if !wanted.has_files_of(&header.preparation) || options.column_types {
        return None;
    }

    // Other settings may need what the oldest rules lack, so only their repairs and their texts are kept.
    if !options.verbatim && config.data.repairs.is_empty() {
        return Some(&legacy::RELEASE_F375C287);
    }
    Some(&legacy::RELEASE_ECF63490)
}

struct StoredExamples {
    path: PathBuf,
    file: File,
    header: Header<PromptIndex>,
    packed: PackedPrompts,
    is_stored: Vec<bool>,
}

impl StoredExamples {
    /// Returns `None` if the examples were made from other inputs.
    fn read(path: &Path, wanted: &Preparation, config: &RunConfig) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let mut lines = BufReader::new(MultiGzDecoder::new(file.try_clone()?)).lines();
        let first = lines.next().ok_or(ErrorKind::UnexpectedEof)??;
        let header: Header<PromptIndex> = serde_json::from_str(&first)?;
        if header.version != VERSION {
            return Err(io::Error::other("a later release has written it"));
        }
        if !wanted.repeats(&header.preparation, config) {
            return Ok(None);
        }

        let mut packed = PackedPrompts::default();
        let mut is_stored = Vec::new();
        loop {
            let batch: Vec<String> = lines
                .by_ref()
                .take(BATCH_PROMPTS)
                .collect::<Result<_, _>>()?;
            if batch.is_empty() {
                break;
            }
            let parsed = batch.par_iter().map(|line| serde_json::from_str(line));
            for prompt in parsed.collect::<Result<Vec<Option<StoredPrompt>>, _>>()? {
                is_stored.push(prompt.is_some());
                packed.push(&prompt.unwrap_or_default().into());
            }
        }

        let index = &header.index;
        let sources = index
            .sources
            .iter()
            .chain(&index.held_out)
            .chain(&index.sft);
        let mut indices = sources.flat_map(|source| &source.prompts);
        if index.near_keys.len() != is_stored.len()
            || indices.any(|at| *at as usize >= is_stored.len())
        {
            return Err(io::Error::other("examples are missing"));
        }
        Ok(Some(Self {
            path: path.to_owned(),
            file,
            header,
            packed,
            is_stored,
        }))
    }

    /// Returns `None` if the config selects examples that the earlier run didn't use.
    fn split(
        self,
        config: &RunConfig,
        sources: &Sources,
    ) -> Result<Option<ExampleSnapshot>, DataError> {
        let mut index = self.header.index;
        let stored = index
            .sources
            .iter_mut()
            .chain(&mut index.held_out)
            .chain(&mut index.sft);
        for (source, spec) in stored.zip(sources.all()) {
            // The files may have moved.
            source.report.source = spec.source.to_string();
        }

        let prepared = PreparedPrompts {
            packed: self.packed,
            index,
        };
        let mut data = Dataset::split(config, &sources.train, prepared)?;
        if !data.used().all(|at| self.is_stored[*at as usize]) {
            return Ok(None);
        }
        check_reward_filters(config, &data)?;
        data.options = legacy::options_named(&self.header.reader);
        Ok(Some(ExampleSnapshot {
            data,
            preparation: self.header.preparation,
            origin: Some((self.path, self.file)),
        }))
    }
}

impl ExampleSnapshot {
    fn into_dataset(self) -> Dataset {
        let mut data = self.data.clone();
        data.snapshot = Some(Arc::new(self));
        data
    }

    /// Makes `path` a file with these examples. A resumed run keeps its file, and a fork shares its
    /// parent's through a hard link. This function blocks.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        if let Some((origin, file)) = &self.origin {
            // The link can fail, and the parent may have replaced its file, so the result is checked.
            let _ = fs::hard_link(origin, path);
            let read = file.metadata()?;
            if fs::metadata(path)
                .is_ok_and(|own| own.dev() == read.dev() && own.ino() == read.ino())
            {
                return Ok(());
            }
        }
        replace_file_with(path, ReplaceOptions::default(), |file| self.write(file))
    }

    fn write(&self, file: &mut File) -> io::Result<()> {
        let data = &self.data;
        let header = Header {
            version: VERSION,
            reader: data.options.name.to_owned(),
            preparation: self.preparation.clone(),
            index: &*data.unsplit,
        };
        file.write_all(&compressed_lines([header])?)?;

        let mut lines = vec![None; data.unsplit.near_keys.len()];
        for at in data.used() {
            lines[*at as usize] = Some(*at);
        }
        let prompt = |at| StoredPrompt::with_traces(&data.prompts.get(at));
        for batch in lines.chunks(BATCH_PROMPTS) {
            let members = batch
                .par_chunks(MEMBER_PROMPTS)
                .map(|member| compressed_lines(member.iter().map(|line| line.map(prompt))));
            for member in members.collect::<io::Result<Vec<_>>>()? {
                file.write_all(&member)?;
            }
        }
        Ok(())
    }
}

fn compressed_lines(values: impl IntoIterator<Item = impl Serialize>) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for value in values {
        serde_json::to_writer(&mut text, &value)?;
        text.push(b'\n');
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(2));
    encoder.write_all(&text)?;
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_fork_with_other_settings_gives_rewards_the_types_that_its_parent_gave() {
        let preparation = |system_prompt: &str, content: &str| {
            let settings = json!({"data.system_prompt": system_prompt});
            json!({"settings": settings, "sources": [{"content": content}], "model": null})
        };
        let has_types = |reader: &str, wanted: Value| {
            let parent = preparation("a", "file");
            let header =
                json!({"version": VERSION, "reader": reader, "preparation": parent, "index": null});
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, compressed_lines([header]).unwrap()).unwrap();
            let config = RunConfig::from_toml("run.name = 'r'\nmodel.source = 'hf:a/b'").unwrap();
            let wanted = serde_json::from_value(wanted).unwrap();
            inherited_options(file.path(), &wanted, &config)
                .unwrap_or_default()
                .column_types
        };

        let stored = legacy::RELEASE_5ABD0F2F.name;
        assert!(!has_types(stored, preparation("b", "file")));
        assert!(has_types(stored, preparation("b", "another file")));
        assert!(has_types(
            ReaderOptions::DEFAULT.name,
            preparation("b", "file")
        ));
    }
}
