//! Adds up a trace by kernel, and finds the time in which the GPU ran neither a kernel nor a copy.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range};

use serde_json::{Value, json};

use super::Steps;
use crate::Result;

/// The rest of a table is added up in one further row.
const MAX_ROWS: usize = 40;
/// The names of cuBLASLt's kernels can have thousands of characters.
const MAX_NAME_CHARS: usize = 100;
/// Shorter gaps are the latency of a launch. In longer ones, the GPU waits for the host.
const SHORT_GAP_NANOSECONDS: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Kernel<'a> {
    name: &'a str,
    /// Decoding is replayed from CUDA graphs, whereas prefill and training are launched directly.
    launch: &'a str,
    grid: &'a str,
}

struct Record<'a> {
    kernel: Kernel<'a>,
    time: Range<u64>,
}

#[derive(Clone, Copy, Default)]
struct Total {
    launches: u64,
    nanoseconds: u64,
}

/// Returns the report's rows, each with the title of its table. All figures are for one step.
pub(super) fn summarize(trace: &str, steps: &Steps) -> Result<Vec<(&'static str, Value)>> {
    let window = steps.window.start.as_nanos() as u64..steps.window.end.as_nanos() as u64;
    let mut records = Vec::new();
    for line in trace.lines() {
        let mut record =
            parse(line).ok_or_else(|| format!("the trace has the invalid line {line:?}"))?;
        record.time = record.time.start.max(window.start)..record.time.end.min(window.end);
        if !record.time.is_empty() {
            records.push(record);
        }
    }
    if records.is_empty() {
        return Err(
            "the profiler saw no kernel in these steps; check that the run uses the GPU".into(),
        );
    }
    records.sort_unstable_by_key(|record| record.time.start);

    let mut by_kernel: BTreeMap<Kernel<'_>, Total> = BTreeMap::new();
    let mut by_grid: BTreeMap<Kernel<'_>, Total> = BTreeMap::new();
    let mut busy_until = window.start;
    for record in &records {
        // A kernel that starts early mostly waits, so it counts only from the end of those before it.
        let start = record.time.start.max(busy_until);
        busy_until = busy_until.max(record.time.end);
        let total = Total {
            launches: 1,
            nanoseconds: busy_until - start,
        };
        by_grid.entry(record.kernel).or_default().add(total);
    }
    for (kernel, total) in &by_grid {
        by_kernel
            .entry(Kernel {
                grid: "",
                ..*kernel
            })
            .or_default()
            .add(*total);
    }

    let mut rows = vec![("Profiled step", step_row(&records, window, steps))];
    for (title, totals) in [
        ("Time by kernel", by_kernel),
        ("Time by kernel and grid", by_grid),
    ] {
        rows.extend(
            largest(totals)
                .iter()
                .map(|(kernel, total)| (title, kernel_row(kernel, total, steps))),
        );
    }
    Ok(rows)
}

fn parse(line: &str) -> Option<Record<'_>> {
    let mut fields = line.splitn(5, '\t');
    let time = fields.next()?.parse().ok()?..fields.next()?.parse().ok()?;
    let kernel = Kernel {
        launch: fields.next()?,
        grid: fields.next()?,
        name: fields.next()?,
    };
    Some(Record { kernel, time })
}

impl Total {
    fn add(&mut self, other: Self) {
        self.launches += other.launches;
        self.nanoseconds += other.nanoseconds;
    }
}

impl Steps {
    fn milliseconds_each(&self, nanoseconds: u64) -> f64 {
        nanoseconds as f64 / 1e6 / self.count as f64
    }

    fn percent(&self, nanoseconds: u64) -> f64 {
        100.0 * nanoseconds as f64 / (self.window.end - self.window.start).as_nanos() as f64
    }
}

/// The records must be sorted by their start. Those of different streams may overlap.
fn step_row(records: &[Record<'_>], window: Range<u64>, steps: &Steps) -> Value {
    let mut gaps = Vec::new();
    let mut busy_until = window.start;
    for record in records {
        gaps.push(record.time.start.saturating_sub(busy_until));
        busy_until = busy_until.max(record.time.end);
    }
    gaps.push(window.end - busy_until);

    let idle: u64 = gaps.iter().sum();
    let short: u64 = gaps
        .iter()
        .filter(|gap| **gap < SHORT_GAP_NANOSECONDS)
        .sum();
    json!({
        "steps": steps.count,
        "ms a step": steps.milliseconds_each(window.end - window.start),
        "ms idle": steps.milliseconds_each(idle),
        "% idle": steps.percent(idle),
        "ms idle in gaps under 10 µs": steps.milliseconds_each(short),
        "ms of the longest gap": gaps.iter().max().map(|gap| *gap as f64 / 1e6),
    })
}

fn largest(totals: BTreeMap<Kernel<'_>, Total>) -> Vec<(Kernel<'_>, Total)> {
    let mut sorted = Vec::from_iter(totals);
    sorted.sort_by_key(|(_, total)| Reverse(total.nanoseconds));
    if sorted.len() > MAX_ROWS {
        let mut rest = Total::default();
        for (_, total) in sorted.drain(MAX_ROWS..) {
            rest.add(total);
        }
        let others = Kernel {
            name: "all others",
            launch: "",
            grid: "",
        };
        sorted.push((others, rest));
    }
    sorted
}

fn kernel_row(kernel: &Kernel<'_>, total: &Total, steps: &Steps) -> Value {
    let name: String = kernel.name.chars().take(MAX_NAME_CHARS).collect();
    json!({
        "kernel": format!("{name} {}", kernel.grid).trim_end(),
        "launch": kernel.launch,
        "launches a step": total.launches.div_ceil(steps.count),
        "µs each": total.nanoseconds as f64 / 1e3 / total.launches as f64,
        "ms a step": steps.milliseconds_each(total.nanoseconds),
        "% of the step": steps.percent(total.nanoseconds),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// These two steps take 5 ms each.
    const STEPS: Steps = Steps {
        count: 2,
        window: Duration::from_millis(10)..Duration::from_millis(20),
    };

    fn table(trace: &str, title: &str) -> Vec<Value> {
        let rows = summarize(trace, &STEPS).unwrap().into_iter();
        rows.filter(|row| row.0 == title).map(|row| row.1).collect()
    }

    #[test]
    fn only_the_window_counts_and_overlapping_work_is_busy_once() {
        // The GPU is busy from 10 to 11 ms, from 12 to 16 ms, and from 16.004 to 17.004 ms.
        let trace = "16004000\t17004000\tgraph\t4x1x1\tnorm\n\
                     1000000\t2000000\tdirect\t4x1x1\tnorm\n\
                     9000000\t11000000\tgraph\t8x1x1\tnorm\n\
                     12000000\t16000000\tdirect\t4x1x1\tnorm\n\
                     13000000\t13500000\t\t\tcopy to the host\n";
        let step = json!({
            "steps": 2, "ms a step": 5.0, "ms idle": 2.0, "% idle": 40.0,
            "ms idle in gaps under 10 µs": 0.002, "ms of the longest gap": 2.996,
        });
        assert_eq!(table(trace, "Profiled step"), [step]);

        let by_kernel = table(trace, "Time by kernel");
        let decoding = json!({
            "kernel": "norm", "launch": "graph", "launches a step": 1, "µs each": 1000.0,
            "ms a step": 1.0, "% of the step": 20.0,
        });
        assert_eq!(by_kernel[1], decoding);
        let shares = by_kernel.iter().map(|row| row["% of the step"].clone());
        assert_eq!(Vec::from_iter(shares), [40.0, 20.0, 0.0]);

        let by_grid = table(trace, "Time by kernel and grid");
        let names = Vec::from_iter(by_grid.iter().map(|row| row["kernel"].clone()));
        assert_eq!(
            names,
            ["norm 4x1x1", "norm 4x1x1", "norm 8x1x1", "copy to the host"]
        );
    }

    #[test]
    fn the_smallest_kernels_share_a_row() {
        let line = |number: usize| {
            let start = 10_000_000 + 100_000 * number;
            let end = start + 100_000;
            format!("{start}\t{end}\tdirect\t1x1x1\tkernel{number}\n")
        };
        let trace: String = (0..MAX_ROWS + 4).map(line).collect();
        let rows = table(&trace, "Time by kernel");
        assert_eq!(rows.len(), MAX_ROWS + 1);
        assert_eq!(rows[MAX_ROWS]["kernel"], "all others");
        assert_eq!(rows[MAX_ROWS]["ms a step"], 0.2);
    }

    #[test]
    fn a_trace_without_work_in_the_window_is_an_error() {
        assert!(summarize("1\t2\tdirect\t1x1x1\tnorm\n", &STEPS).is_err());
    }
}
