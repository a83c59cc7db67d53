//! A run's copy of its prepared examples, on which it is resumed or forked, however the dataset would be
//! read by then.
//!
//! The file has gzipped JSON lines: a [`Header`], and then each prompt in the order of its index. A
//! prompt that the run doesn't use is `null`, so a small sample of a large dataset takes little space.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, ErrorKind, Lines, Write as _},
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
    DataError, PromptRenderer, ReaderOptions, Separation,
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
    /// Makes this the dataset of a run, which stores it along with what it was made from.
    #[must_use]
    pub fn with_snapshot(self, preparation: Preparation) -> Self {
        let snapshot = ExampleSnapshot {
            data: self,
            preparation,
            origin: None,
        };
        snapshot.into_dataset()
    }

    /// Returns what a run stores of its dataset.
    pub fn snapshot(&self) -> Option<Arc<ExampleSnapshot>> {
        self.snapshot.clone()
    }
}

/// A run's copy, of which only the header has been read.
pub struct ExamplesFile {
    /// The name of the [`ReaderOptions`].
    pub reader: String,
    pub preparation: Preparation,
    path: PathBuf,
    file: File,
    header: String,
    lines: Lines<BufReader<MultiGzDecoder<File>>>,
}

pub struct StoredExamples {
    file: ExamplesFile,
    prepared: PreparedPrompts,
    is_stored: Vec<bool>,
}

impl ExamplesFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut lines = BufReader::new(MultiGzDecoder::new(file.try_clone()?)).lines();
        let first = lines.next().ok_or(ErrorKind::UnexpectedEof)??;
        let header: Header<IgnoredAny> = serde_json::from_str(&first)?;
        if header.version != VERSION {
            return Err(io::Error::other("a newer Tina has written it"));
        }
        Ok(Self {
            reader: header.reader,
            preparation: header.preparation,
            path: path.to_owned(),
            file,
            header: first,
            lines,
        })
    }

    pub fn read(mut self) -> io::Result<StoredExamples> {
        let Header::<PromptIndex> { index, .. } = serde_json::from_str(&self.header)?;
        let mut packed = PackedPrompts::default();
        let mut is_stored = Vec::new();
        loop {
            let batch: Vec<String> = self
                .lines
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

        let sources = index
            .sources
            .iter()
            .chain(&index.held_out)
            .chain(&index.sft);
        let mut indices = sources.flat_map(|source| &source.prompts);
        if index.near_keys.len() != is_stored.len()
            || ![0, is_stored.len()].contains(&index.group_keys.len())
            || indices.any(|at| *at as usize >= is_stored.len())
        {
            return Err(io::Error::other("examples are missing"));
        }
        Ok(StoredExamples {
            file: self,
            prepared: PreparedPrompts { packed, index },
            is_stored,
        })
    }
}

impl StoredExamples {
    /// Returns `None` if the config selects examples that the earlier run didn't use. `options` are those
    /// that the file names.
    pub fn split(
        mut self,
        config: &RunConfig,
        renderer: &PromptRenderer<'_>,
        options: &'static ReaderOptions,
        separation: &Separation,
    ) -> Result<Option<Dataset>, DataError> {
        let sources = Sources::from_config(config, &ReaderOptions::DEFAULT)?;
        let index = &mut self.prepared.index;
        let stored = index
            .sources
            .iter_mut()
            .chain(&mut index.held_out)
            .chain(&mut index.sft);
        for (source, spec) in stored.zip(sources.all()) {
            // The files may have moved.
            source.report.source = spec.source.to_string();
        }

        let frame = renderer.frame(config);
        let mut data = Dataset::split(config, &sources.train, self.prepared, separation, frame)?;
        if !data.used().all(|at| self.is_stored[*at as usize]) {
            return Ok(None);
        }
        check_reward_filters(config, &data)?;
        data.options = options;
        let snapshot = ExampleSnapshot {
            data,
            preparation: self.file.preparation,
            origin: Some((self.file.path, self.file.file)),
        };
        Ok(Some(snapshot.into_dataset()))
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
        for at in data.used().chain(&data.overlap) {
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
