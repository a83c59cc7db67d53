//! Times parallel loops as if the machine had as many cores as the process has threads.
//!
//! If [`VARIABLE`] names a folder, a loop's tasks run one after another on the calling thread. Each
//! is timed, and assigned to the first free one of the simulated cores. The process writes one line
//! per loop to a file in that folder, from which `tina-bench cores` models a run on many cores.
//! Without the variable, a loop only checks that it is unset.

use std::{
    cell::Cell,
    cmp::Reverse,
    collections::BinaryHeap,
    fmt,
    fs::File,
    io::{BufWriter, Write as _},
    panic::Location,
    path::PathBuf,
    str::FromStr,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use crate::thread_pool::is_in_task;

/// This environment variable names the folder for the traces, and turns tracing on.
pub const VARIABLE: &str = "TINA_LOOP_TRACE";

/// Reading the CPU time is a system call, so it is done only after tasks that took this long.
const MIN_INTERRUPTED_TIME: Duration = Duration::from_micros(20);

/// A system call after every loop would cool the caches. The file is flushed after a pause of this
/// length, such as that between two steps, because the process may be killed at any time.
const PAUSE: Duration = Duration::from_micros(500);

thread_local! {
    static NEXT_STREAMED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The measurements of one parallel loop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TracedLoop {
    /// The file and line that started the loop.
    pub site: String,
    /// The [`monotonic_time`] at which the loop ended.
    pub end: Duration,
    /// The time between the previous loop and this one, in which only one core works.
    pub serial_before: Duration,
    pub tasks: u64,
    /// The sum of the tasks' times.
    pub work: Duration,
    /// The time at which the last of the simulated cores finishes.
    pub makespan: Duration,
    /// The bytes that the loop reads from main memory, however many cores there are.
    pub streamed_bytes: u64,
}

impl fmt::Display for TracedLoop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for time in [self.end, self.serial_before, self.work, self.makespan] {
            write!(f, "{} ", time.as_nanos())?;
        }
        write!(f, "{} {} {}", self.tasks, self.streamed_bytes, self.site)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("not a line of a loop trace: {0:?}")]
pub struct InvalidLine(String);

impl FromStr for TracedLoop {
    type Err = InvalidLine;

    fn from_str(line: &str) -> Result<Self, InvalidLine> {
        let invalid = || InvalidLine(line.to_owned());
        let mut fields = line.splitn(7, ' ');
        let mut number = || {
            let field = fields.next().ok_or_else(invalid)?;
            field.parse::<u64>().map_err(|_| invalid())
        };
        Ok(Self {
            end: Duration::from_nanos(number()?),
            serial_before: Duration::from_nanos(number()?),
            work: Duration::from_nanos(number()?),
            makespan: Duration::from_nanos(number()?),
            tasks: number()?,
            streamed_bytes: number()?,
            site: fields.next().ok_or_else(invalid)?.to_owned(),
        })
    }
}

/// The trace file of this process.
pub(crate) struct Trace(Mutex<Writer>);

struct Writer {
    file: BufWriter<File>,
    /// The time at which the last line was written. Writing doesn't count as the run's time.
    last_write: Instant,
}

/// Returns this process's trace, if tracing is on.
#[inline]
pub(crate) fn active() -> Option<&'static Trace> {
    static TRACE: OnceLock<Option<Trace>> = OnceLock::new();
    TRACE.get_or_init(Trace::create).as_ref()
}

/// Declares that this thread's next loop reads `bytes` that don't stay in any cache from one pass to
/// the next, such as weights or the KV cache.
#[inline]
pub(crate) fn next_loop_streams(bytes: impl FnOnce() -> usize) {
    if let Some(trace) = active()
        && !is_in_task()
    {
        // Counting the bytes isn't the run's own work, so its time is left out.
        let start = Instant::now();
        NEXT_STREAMED_BYTES.set(bytes());
        trace.writer().last_write += start.elapsed();
    }
}

impl Trace {
    fn create() -> Option<Self> {
        let folder = PathBuf::from(std::env::var_os(VARIABLE)?);
        let path = folder.join(std::process::id().to_string());
        match File::create(&path) {
            Ok(file) => Some(Self(Mutex::new(Writer {
                file: BufWriter::new(file),
                last_write: Instant::now(),
            }))),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "could not create the file of {VARIABLE}; loops aren't traced");
                None
            }
        }
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a loop's tasks on this thread, and records how long they would take on `cores` cores.
    pub(crate) fn run(&self, site: &Location<'_>, cores: usize, tasks: usize, f: &dyn Fn(usize)) {
        let start = Instant::now();
        let times = time_tasks(tasks, f);
        let mut writer = self.writer();
        let traced = TracedLoop {
            site: format!("{}:{}", site.file(), site.line()),
            end: monotonic_time().unwrap_or_default(),
            serial_before: start.saturating_duration_since(writer.last_write),
            tasks: tasks as u64,
            work: times.iter().sum(),
            makespan: makespan(&times, cores),
            streamed_bytes: NEXT_STREAMED_BYTES.take() as u64,
        };
        let mut written = writeln!(writer.file, "{traced}");
        if traced.serial_before > PAUSE {
            written = written.and_then(|()| writer.file.flush());
        }
        if let Err(error) = written {
            tracing::warn!(%error, "could not write to the file of {VARIABLE}");
        }
        drop((traced, times));
        writer.last_write = Instant::now();
    }
}

/// Runs and times the tasks. Time in which the system ran something else on this core doesn't count.
fn time_tasks(tasks: usize, f: &dyn Fn(usize)) -> Vec<Duration> {
    let mut times = Vec::with_capacity(tasks);
    let mut cpu_start = thread_cpu_time();
    let mut start = Instant::now();
    let mut since_cpu_start = Duration::ZERO;
    for task in 0..tasks {
        f(task);
        let end = Instant::now();
        let mut time = end - start;
        start = end;
        since_cpu_start += time;

        if time > MIN_INTERRUPTED_TIME {
            let cpu_end = thread_cpu_time();
            if let Some((before, after)) = cpu_start.zip(cpu_end) {
                time = time.saturating_sub(since_cpu_start.saturating_sub(after - before));
            }
            (cpu_start, since_cpu_start) = (cpu_end, Duration::ZERO);
            start = Instant::now();
        }
        times.push(time);
    }
    times
}

/// Reads a clock that all processes share, unlike an [`Instant`]. Only Unix has it.
pub fn monotonic_time() -> Option<Duration> {
    cfg_select! {
        unix => read_clock(libc::CLOCK_MONOTONIC),
        _ => None,
    }
}

fn thread_cpu_time() -> Option<Duration> {
    cfg_select! {
        unix => read_clock(libc::CLOCK_THREAD_CPUTIME_ID),
        _ => None,
    }
}

#[cfg(unix)]
fn read_clock(clock: libc::clockid_t) -> Option<Duration> {
    // SAFETY: the struct consists of integers, and the call only writes to it.
    let (status, time) = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        (libc::clock_gettime(clock, &raw mut time), time)
    };
    (status == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Returns the time that tasks take if each, in order, goes to the first free one of `cores` cores.
fn makespan(times: &[Duration], cores: usize) -> Duration {
    let mut free_at = BinaryHeap::from(vec![Reverse(Duration::ZERO); cores]);
    for time in times {
        if let Some(mut first_free) = free_at.peek_mut() {
            first_free.0 += *time;
        }
    }
    let ends = free_at.into_iter().map(|Reverse(end)| end);
    ends.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn makespan_of(seconds: &[u64], cores: usize) -> u64 {
        let times: Vec<_> = seconds.iter().copied().map(Duration::from_secs).collect();
        makespan(&times, cores).as_secs()
    }

    #[test]
    fn each_task_goes_to_the_first_free_core() {
        assert_eq!(makespan_of(&[], 4), 0);
        assert_eq!(makespan_of(&[1, 2, 3], 1), 6);
        assert_eq!(makespan_of(&[1, 2, 3], 64), 3);
        assert_eq!(makespan_of(&[1; 17], 16), 2);
        assert_eq!(makespan_of(&[4, 1, 1, 1, 1], 2), 4);
        assert_eq!(makespan_of(&[1, 1, 1, 1, 4], 2), 6);
    }

    #[test]
    fn a_line_is_read_as_it_was_written() {
        let traced = TracedLoop {
            site: "my folder/rows.rs:24".to_owned(),
            end: Duration::new(1_800_000_000, 1),
            serial_before: Duration::from_nanos(2),
            tasks: 3,
            work: Duration::from_nanos(4),
            makespan: Duration::from_nanos(5),
            streamed_bytes: 6,
        };
        assert_eq!(traced.to_string().parse::<TracedLoop>().unwrap(), traced);
        assert!("1 2 3".parse::<TracedLoop>().is_err());
    }
}
