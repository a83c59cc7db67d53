//! Writes training metrics as TensorBoard event files, and reads back which steps they have.
//!
//! An event file is a sequence of records, each with a length, the length's checksum, a message and
//! the message's checksum. The message is `Event` from TensorFlow's `core/util/event.proto`. Only
//! the fields needed for scalars are declared here.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use prost::Message;
use tina_base::threads::run_blocking;
use tina_run::{folder::TENSORBOARD, journal::Journal};

use super::{
    TrackerError,
    records::{Logged, Record, RecordId, RecordKind},
};

/// A file's name continues with its time of creation. TensorBoard reads the files in that order.
const FILE_PREFIX: &str = "events.out.tfevents.";

/// The value of `SessionLog::START`. An event with this status tells TensorBoard to discard what
/// was logged earlier for the event's step and all later steps.
const START: i32 = 1;

#[derive(Clone, PartialEq, Message)]
struct Event {
    /// Seconds since the Unix epoch.
    #[prost(double, tag = "1")]
    wall_time: f64,
    #[prost(int64, tag = "2")]
    step: i64,
    #[prost(string, optional, tag = "3")]
    file_version: Option<String>,
    #[prost(message, optional, tag = "5")]
    summary: Option<Summary>,
    #[prost(message, optional, tag = "7")]
    session_log: Option<SessionLog>,
}

#[derive(Clone, PartialEq, Message)]
struct Summary {
    #[prost(message, repeated, tag = "1")]
    value: Vec<Value>,
}

#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(string, tag = "1")]
    tag: String,
    #[prost(float, optional, tag = "2")]
    simple_value: Option<f32>,
}

#[derive(Clone, PartialEq, Message)]
struct SessionLog {
    #[prost(int32, tag = "1")]
    status: i32,
}

#[derive(Debug)]
pub(super) struct EventFile {
    path: PathBuf,
    file: Arc<File>,
}

impl EventFile {
    /// Creates an event file, and returns what the run's earlier files have.
    pub(super) async fn open(
        run_dir: &Path,
        journal: &Journal,
    ) -> Result<(Self, Logged), TrackerError> {
        let path = run_dir.join(TENSORBOARD);
        let folder = path.clone();
        let created = run_blocking(move || Self::create(&folder)).await?;
        let (file, found) = created.map_err(|source| TrackerError::File { path, source })?;

        // TensorBoard can't insert into a curve, so everything after the first gap is written again.
        let mut logged = Logged::default();
        let records = logged.read_missing(journal).await?;
        let gap = records.iter().find(|record| !found.contains(&record.id()));
        let end = records.last().map_or(0, |record| record.id().step + 1);
        let first_missing = gap.map_or(end, |record| record.id().step);
        logged.add(&records);
        logged.forget_from(first_missing);
        file.discard_from(first_missing).await?;
        Ok((file, logged))
    }

    fn create(folder: &Path) -> io::Result<(Self, BTreeSet<RecordId>)> {
        fs::create_dir_all(folder)?;
        let earlier = files_by_time(folder)?;
        let mut found = BTreeSet::new();
        for (_, path) in &earlier {
            add_record_ids(&fs::read(path)?, &mut found);
        }

        // The new file must be the last one, even within a second, or if this machine's clock is slow.
        let after_earlier = earlier.last().map_or(0, |(time, _)| time + 1);
        let time = after_earlier.max(now() as u64);
        let path = folder.join(format!("{FILE_PREFIX}{time}.tina.{}", std::process::id()));
        let mut file = File::create(&path)?;
        file.write_all(&record(&Event {
            wall_time: now(),
            file_version: Some("brain.Event:2".to_owned()),
            ..Event::default()
        }))?;
        let file = Arc::new(file);
        Ok((Self { path, file }, found))
    }

    /// Tells TensorBoard to discard what was logged for `step` and all later steps.
    pub(super) async fn discard_from(&self, step: u64) -> Result<(), TrackerError> {
        let event = Event {
            wall_time: now(),
            step: step as i64,
            session_log: Some(SessionLog { status: START }),
            ..Event::default()
        };
        self.append(move || record(&event)).await
    }

    pub(super) async fn log(&self, records: &[Record]) -> Result<(), TrackerError> {
        let records = records.to_vec();
        let encode = move || {
            let events = records.iter().map(scalar_event);
            events.flat_map(|event| record(&event)).collect()
        };
        self.append(encode).await
    }

    async fn append(
        &self,
        encode: impl FnOnce() -> Vec<u8> + Send + 'static,
    ) -> Result<(), TrackerError> {
        let file = self.file.clone();
        let written = run_blocking(move || (&*file).write_all(&encode())).await?;
        written.map_err(|source| TrackerError::File {
            path: self.path.clone(),
            source,
        })
    }
}

fn scalar_event(record: &Record) -> Event {
    let scalars = record.scalars().into_iter();
    let values = scalars.map(|(tag, value)| Value {
        tag,
        simple_value: Some(value as f32),
    });
    Event {
        wall_time: now(),
        step: record.id().step as i64,
        summary: Some(Summary {
            value: values.collect(),
        }),
        ..Event::default()
    }
}

/// Lists the event files that Tina has written.
fn files_by_time(folder: &Path) -> io::Result<BTreeSet<(u64, PathBuf)>> {
    let mut files = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if let Some(rest) = name.to_string_lossy().strip_prefix(FILE_PREFIX)
            && let Some((time, _)) = rest.split_once(".tina.")
            && let Ok(time) = time.parse::<u32>()
        {
            files.insert((u64::from(time), entry.path()));
        }
    }
    Ok(files)
}

/// Applies a file's events to the set of steps and evaluations that TensorBoard shows.
fn add_record_ids(mut bytes: &[u8], found: &mut BTreeSet<RecordId>) {
    while let Some(event) = read_event(&mut bytes) {
        let step = event.step as u64;
        if event.session_log.is_some() {
            found.retain(|id| id.step < step);
        }
        for value in event.summary.iter().flat_map(|summary| &summary.value) {
            let kind = match &*value.tag {
                "train/reward" => RecordKind::Step,
                "eval/accuracy" => RecordKind::Eval,
                _ => continue,
            };
            found.insert(RecordId { step, kind });
        }
    }
}

/// Returns `None` at the end of the file, and at a record that a crash has cut short.
fn read_event(bytes: &mut &[u8]) -> Option<Event> {
    let (length, rest) = bytes.split_first_chunk::<8>()?;
    let (_, rest) = rest.split_first_chunk::<4>()?;
    let (data, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    let (checksum, rest) = rest.split_first_chunk::<4>()?;
    if u32::from_le_bytes(*checksum) != masked_crc32c(data) {
        return None;
    }
    *bytes = rest;
    Event::decode(data).ok()
}

fn record(event: &Event) -> Vec<u8> {
    let data = event.encode_to_vec();
    let length = (data.len() as u64).to_le_bytes();
    let checksum = |bytes: &[u8]| masked_crc32c(bytes).to_le_bytes();
    [&length[..], &checksum(&length), &data, &checksum(&data)].concat()
}

/// Computes CRC-32C (RFC 3720, B.4), masked as in TensorFlow's `core/lib/hash/crc32c.h`.
fn masked_crc32c(bytes: &[u8]) -> u32 {
    let crc = !bytes.iter().fold(!0u32, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            crc >> 1 ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 }
        })
    });
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[allow(clippy::disallowed_methods, reason = "a label")]
fn now() -> f64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::{
        super::records::tests::{new_journal, write_eval, write_step},
        *,
    };

    #[test]
    fn checksums_are_crc32c() {
        // The test vector for 32 zero bytes is from RFC 3720, B.4.
        let crc = masked_crc32c(&[0; 32]).wrapping_sub(0xa282_ead8);
        assert_eq!(crc.rotate_left(15), 0x8a91_36aa);
    }

    /// Opens a new file and logs what is missing. Returns the file's path and its events.
    async fn catch_up(run_dir: &Path, journal: &Journal) -> (PathBuf, Vec<Event>) {
        let (file, logged) = EventFile::open(run_dir, journal).await.unwrap();
        let missing = logged.read_missing(journal).await.unwrap();
        file.log(&missing).await.unwrap();
        let bytes = fs::read(&file.path).unwrap();
        let mut bytes = &bytes[..];
        let events = std::iter::from_fn(|| read_event(&mut bytes)).collect();
        (file.path, events)
    }

    /// Returns the step from which earlier files are discarded, followed by the logged steps.
    fn steps(events: &[Event]) -> Vec<i64> {
        assert_eq!(events[0].file_version.as_deref(), Some("brain.Event:2"));
        assert!(events[1].session_log.is_some());
        events[1..].iter().map(|event| event.step).collect()
    }

    #[tokio::test]
    async fn a_new_file_has_what_the_earlier_ones_lack() {
        let folder = tempfile::tempdir().unwrap();
        let journal = new_journal(folder.path());
        write_eval(&journal, 0);
        (1..=3).for_each(|step| write_step(&journal, step));

        let (first, events) = catch_up(folder.path(), &journal).await;
        assert_eq!(steps(&events), [0, 0, 1, 2, 3]);
        let values = &events[3].summary.as_ref().unwrap().value;
        let reward = values.iter().find(|value| value.tag == "train/reward");
        assert_eq!(reward.unwrap().simple_value, Some(0.5));

        // A crash cuts step 3 short, and step 4 reaches only the journal.
        let bytes = fs::read(&first).unwrap();
        fs::write(&first, &bytes[..bytes.len() - 9]).unwrap();
        write_step(&journal, 4);
        assert_eq!(steps(&catch_up(folder.path(), &journal).await.1), [3, 3, 4]);
        assert_eq!(steps(&catch_up(folder.path(), &journal).await.1), [5]);

        fs::remove_file(first).unwrap();
        let (_, events) = catch_up(folder.path(), &journal).await;
        assert_eq!(steps(&events), [0, 0, 1, 2, 3, 4]);
    }
}
