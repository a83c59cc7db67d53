//! Generates synthetic examples with a remote model, verifies them, and appends the valid ones to a
//! file.
//!
//! The generator repeats two steps. It requests batches of examples for every function or label
//! that still needs more, and then checks self-consistency by having the model answer each new
//! example. The process is deterministic given the cached replies. After a restart, the generator
//! therefore replays its earlier work without sending requests, and continues from there.
//! Replayed failures don't count towards giving up, because the server may have been fixed since.

use std::{
    collections::{BTreeMap, HashSet},
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tina_http_client::openai::OpenAiServer;

use crate::synthetic::{
    FileError, GenerationError, GenerationTask, RemoteError, RemoteFinish, RemoteModel,
    RemoteReply,
    batch::{EXAMPLES, GenerationBatch, RejectionReason},
    lines::LineFile,
    task::{ExampleKind, GeneratedExample},
};

/// The number of consecutive batches without a valid example after which the generator gives up on
/// a function or label.
const MAX_FAILED_BATCHES: usize = 4;
/// The number of batches after which generation is aborted if none has produced a valid example
/// yet.
const MAX_INITIAL_FAILED_BATCHES: usize = 8;
/// The number of characters of an unusable reply that the error message shows.
const SHOWN_OF_REPLY: usize = 200;
/// Rough sizes for the cost estimate: bytes per token, tokens per example and tokens per answer.
const TOKEN_BYTES: usize = 4;
const EXAMPLE_TOKENS: usize = 60;
const ANSWER_TOKENS: usize = 40;

/// The target number of examples for one category (such as a function or a class label), and the
/// progress towards it.
#[derive(Debug)]
struct Quota {
    kind: ExampleKind,
    wanted: usize,
    kept: usize,
    batches: usize,
    /// The number of batches that this process has requested since an example was last kept.
    failed_batches: usize,
}

impl Quota {
    fn remaining(&self) -> usize {
        self.wanted - self.kept
    }

    fn is_open(&self) -> bool {
        self.remaining() > 0 && self.failed_batches < MAX_FAILED_BATCHES
    }
}

/// Generation statistics, including the work before any restarts.
#[derive(Debug, Default)]
pub struct GenerationReport {
    pub kept: usize,
    pub input_tokens: u64,
    pub output_tokens: u64,
    /// The reason, if generation failed or produced fewer than half of the requested examples.
    pub failure: Option<GenerationError>,
    /// A description of each category of examples (such as a function or label) that got fewer
    /// examples than planned, with the number that it got.
    pub short: Vec<String>,
    left_out: BTreeMap<RejectionReason, usize>,
    /// The start of the most recent reply that was unreadable or contradicted its example.
    last_unusable: Option<String>,
}

impl GenerationReport {
    /// Returns a count and a description for each reason that examples were rejected.
    pub fn left_out(&self) -> Vec<String> {
        let line = |(flaw, count): (&RejectionReason, _)| format!("{count} {}", flaw.as_str());
        self.left_out.iter().map(line).collect()
    }

    fn leave_out(&mut self, flaw: RejectionReason) {
        *self.left_out.entry(flaw).or_default() += 1;
    }

    fn note_unusable(&mut self, reply: &RemoteReply) {
        self.last_unusable = Some(reply.text.chars().take(SHOWN_OF_REPLY).collect());
    }

    /// Says that too few examples were kept, with a reply that may show why.
    fn too_few(&self) -> GenerationError {
        GenerationError::TooFew {
            last_unusable: self.last_unusable.clone(),
        }
    }

    fn count(&mut self, replies: &[RemoteReply]) {
        for reply in replies {
            self.input_tokens += reply.input_tokens;
            self.output_tokens += reply.output_tokens;
        }
    }
}

#[derive(Debug)]
pub struct SyntheticDataGenerator {
    task: GenerationTask,
    model: RemoteModel,
    slots: usize,
    max_tokens: u32,
    quotas: Vec<Quota>,
    /// The deduplication keys of all examples so far, including rejected ones.
    seen: HashSet<String>,
    output_file: LineFile,
    /// Records the key of every example that was ever written, so that a restart doesn't restore
    /// rows that the user has edited or deleted.
    added_file: LineFile,
    added: HashSet<String>,
    report: GenerationReport,
}

impl SyntheticDataGenerator {
    /// Returns the directory next to the output file that holds the state for resuming.
    pub fn state_dir(file: &Path) -> PathBuf {
        file.with_extension("writer")
    }

    /// Creates or resumes a generator that writes `rows` examples to `file`. It sends up to `slots`
    /// concurrent requests, and limits each reply to `max_tokens`.
    pub fn open(
        task: GenerationTask,
        server: OpenAiServer,
        file: &Path,
        rows: usize,
        slots: usize,
        max_tokens: u32,
    ) -> Result<Self, GenerationError> {
        let state = Self::state_dir(file);
        if file.exists() && !state.exists() {
            let file = file.to_owned();
            return Err(GenerationError::ForeignFile { file, state });
        }
        fs::create_dir_all(&state).map_err(FileError::io(&state))?;
        let model = RemoteModel::open(server, slots, &state.join("replies.jsonl"))?;
        if !file.exists() {
            let _ = fs::remove_file(state.join("added.jsonl"));
        }
        let (added_file, added) = LineFile::open(&state.join("added.jsonl"))?;
        let share = |(kind, wanted)| Quota {
            kind,
            wanted,
            kept: 0,
            batches: 0,
            failed_batches: 0,
        };
        Ok(Self {
            quotas: task.quotas(rows).into_iter().map(share).collect(),
            seen: task
                .seed_examples
                .iter()
                .map(GeneratedExample::key)
                .collect(),
            output_file: LineFile::open::<Value>(file)?.0,
            added: added.into_iter().collect(),
            report: GenerationReport::default(),
            task,
            model,
            slots,
            max_tokens,
            added_file,
        })
    }

    /// Estimates the total input and output tokens, assuming that 20% of the examples are rejected.
    pub fn estimate(&self) -> (u64, u64) {
        let tokens = |value: &Value| value.to_string().len() / TOKEN_BYTES;
        let check =
            tokens(&self.task.question(&GeneratedExample::default()).request(0)) + EXAMPLE_TOKENS;
        let (mut input, mut output) = (0, 0);
        for Quota { kind, wanted, .. } in &self.quotas {
            let examples = wanted * 5 / 4;
            let batch = GenerationBatch {
                task: &self.task,
                kind,
                number: 0,
            };
            input += examples.div_ceil(EXAMPLES) * tokens(&batch.request(0)["messages"])
                + examples * check;
            output += examples * (EXAMPLE_TOKENS + ANSWER_TOKENS);
        }
        (input as u64, output as u64)
    }

    /// Generates examples until each category (such as a function or label) has enough or has
    /// failed too often. After each iteration of generating and verifying, `progress` receives the
    /// number of examples kept so far.
    pub fn run(mut self, progress: impl Fn(usize)) -> GenerationReport {
        let ended = self.rounds(progress);
        let wanted: usize = self.quotas.iter().map(|share| share.wanted).sum();
        let is_poor = 2 * self.report.kept < wanted;
        let poor = is_poor.then(|| self.report.too_few());
        let short = self.quotas.iter().filter(|share| share.kept < share.wanted);
        let short =
            short.map(|share| format!("{} {} of {}", share.kind.name(), share.kept, share.wanted));
        GenerationReport {
            failure: ended.err().or(poor),
            short: short.collect(),
            ..self.report
        }
    }

    fn rounds(&mut self, progress: impl Fn(usize)) -> Result<(), GenerationError> {
        for example in self.task.seed_examples.clone() {
            self.add(&example)?;
        }
        loop {
            let batches = self.next_batches();
            let failed: usize = self.quotas.iter().map(|share| share.failed_batches).sum();
            if batches.is_empty() || self.report.kept == 0 && failed >= MAX_INITIAL_FAILED_BATCHES {
                return Ok(());
            }
            let examples = self.write(&batches)?;
            self.check(examples)?;
            progress(self.report.kept);
        }
    }

    /// Chooses the batches to request next, enough to reach the limit on concurrent requests. Each
    /// batch is returned as the index of its example category in `quotas` and its batch number.
    fn next_batches(&self) -> Vec<(usize, usize)> {
        let open_shares = self.quotas.iter().filter(|share| share.is_open()).count();
        let each = self.slots.div_ceil(open_shares.max(1));
        let mut batches = Vec::new();
        for (at, share) in self.quotas.iter().enumerate() {
            if share.is_open() {
                let count = share.remaining().div_ceil(EXAMPLES).min(each);
                batches.extend((share.batches..share.batches + count).map(|number| (at, number)));
            }
        }
        batches
    }

    /// Requests the batches from the generator model. Returns the new examples that match their
    /// schemas, each with the index of its category in `quotas`.
    fn write(
        &mut self,
        numbers: &[(usize, usize)],
    ) -> Result<Vec<(usize, GeneratedExample)>, RemoteError> {
        let batch = |&(at, number): &(usize, usize)| GenerationBatch {
            task: &self.task,
            kind: &self.quotas[at].kind,
            number,
        };
        let requests = numbers
            .iter()
            .map(|one| batch(one).request(self.max_tokens));
        let (replies, error) = self.model.complete_all(requests);
        self.report.count(&replies);
        error.map_or(Ok(()), Err)?;
        let read = |(one, reply): (&(usize, usize), RemoteReply)| {
            (one.0, batch(one).read(&reply.text), reply)
        };
        let read: Vec<_> = numbers.iter().zip(replies).map(read).collect();
        let mut new = Vec::new();
        for (at, examples, reply) in read {
            self.quotas[at].batches += 1;
            self.quotas[at].failed_batches += usize::from(!reply.is_cached);
            for example in examples {
                match example {
                    Ok(example) if self.seen.insert(example.key()) => new.push((at, example)),
                    Ok(_) => self.report.leave_out(RejectionReason::Duplicate),
                    Err(flaw @ RejectionReason::Unreadable) => {
                        self.report.leave_out(cause(reply.finish, flaw));
                        self.report.note_unusable(&reply);
                    }
                    Err(flaw) => self.report.leave_out(flaw),
                }
            }
        }
        Ok(new)
    }

    /// Has the generator model answer each new example, and keeps the examples for which it
    /// reproduces the reference answer. To save requests, this verifies only as many examples as
    /// each category still needs.
    fn check(
        &mut self,
        mut waiting: Vec<(usize, GeneratedExample)>,
    ) -> Result<(), GenerationError> {
        while !waiting.is_empty() {
            waiting.retain(|(at, _)| self.quotas[*at].remaining() > 0);
            let mut lacking: Vec<usize> = self.quotas.iter().map(Quota::remaining).collect();
            let asked = waiting.extract_if(.., |(at, _)| {
                let is_needed = lacking[*at] > 0;
                lacking[*at] -= usize::from(is_needed);
                is_needed
            });
            let asked: Vec<(usize, GeneratedExample)> = asked.collect();
            let request = |(_, example): &(usize, GeneratedExample)| {
                self.task.question(example).request(self.max_tokens)
            };
            let (replies, error) = self.model.complete_all(asked.iter().map(request));
            self.report.count(&replies);
            for ((at, example), reply) in asked.iter().zip(&replies) {
                if !self.task.agrees(example, &reply.text) {
                    self.report
                        .leave_out(cause(reply.finish, RejectionReason::Inconsistent));
                    self.report.note_unusable(reply);
                    continue;
                }
                self.add(example)?;
                let share = &mut self.quotas[*at];
                (share.kept, share.failed_batches) = (share.kept + 1, 0);
                self.report.kept += 1;
            }
            error.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Appends an example to the output file, unless it was written before a restart.
    fn add(&mut self, example: &GeneratedExample) -> Result<(), FileError> {
        if self.added.insert(example.key()) {
            self.output_file.append(&self.task.row(example))?;
            self.added_file.append(&example.key().into())?;
        }
        Ok(())
    }
}

/// Returns why a reply is unusable. A reply that didn't end normally says nothing about its content.
fn cause(finish: RemoteFinish, otherwise: RejectionReason) -> RejectionReason {
    match finish {
        RemoteFinish::Length => RejectionReason::Truncated,
        RemoteFinish::Flagged => RejectionReason::Flagged,
        RemoteFinish::Stop | RemoteFinish::Unknown => otherwise,
    }
}
