//! Sums a dry run's measurements. Times and traffic are means per measured step.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tina_forecast::{AssumedLengths, GpuRun, assumed_distribution};
use tina_gpu_emulator::dry::{Interval, KernelTotals, Phase, Record};
use tina_metrics::{Metric, StepRecord};
use tina_run::{folder::JOURNAL_FILE, journal::JournalReader};

use super::{
    session::{Measurements, Recovery},
    setup::Setup,
    waits::{Waits, clip, gaps},
};
use crate::Result;

/// The prompt length that `tina check` assumes without a dataset.
const FORECAST_PROMPT_TOKENS: usize = 200;

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) gpu: &'static str,
    /// The folder of the model without weights, which `tina check` can read too.
    pub(super) model_source: String,
    pub(super) first_step: u64,
    pub(super) last_step: u64,
    pub(super) completion_tokens_mean: f64,
    pub(super) step_seconds: f64,
    /// The seconds from the end of each step to the end of the next, including unmeasured steps.
    pub(super) step_intervals: Vec<f64>,
    /// The length, time and cost of the config's whole run, without evaluations.
    pub(super) run_steps: u64,
    pub(super) run_hours: f64,
    pub(super) run_usd: f64,
    pub(super) forecast: Option<ForecastReport>,
    /// The modelled work of all GPUs together.
    pub(super) kernels: BTreeMap<Phase, KernelTotals>,
    pub(super) gpus: Vec<GpuReport>,
    pub(super) processes: Vec<ProcessReport>,
    /// The wall time of the host's phases, as the journal has them.
    pub(super) phase_seconds: BTreeMap<&'static str, f64>,
    /// All that the dry run has written, from its start to the end of the last measured step.
    pub(super) total_written_bytes: f64,
    pub(super) recovery: Option<Recovery>,
    /// The duration of the check at real size, which precedes the first run on a card.
    pub(super) check_seconds: Option<f64>,
}

/// What `tina check --gpu` says about the same run.
#[derive(Serialize)]
pub(super) struct ForecastReport {
    pub(super) step_seconds: f64,
    pub(super) sampling_seconds: f64,
    pub(super) training_seconds: f64,
    pub(super) host_seconds: f64,
    /// The peak of the learner's GPU if every completion reaches the limit.
    pub(super) peak_bytes: Option<usize>,
}

#[derive(Serialize)]
pub(super) struct GpuReport {
    pub(super) index: i32,
    pub(super) peak_bytes: usize,
    pub(super) busy_seconds: BTreeMap<Phase, f64>,
    pub(super) wait_seconds: Waits,
    /// The GPU's pauses, in seconds since the measurement began.
    pub(super) pauses: Vec<Interval>,
}

/// CPU times exclude that of the emulator.
#[derive(Serialize)]
pub(super) struct ProcessReport {
    pub(super) name: String,
    pub(super) sampling_cpu_seconds: f64,
    /// Everything but the sampling passes: gradients, the optimiser, adapters, checkpoints and scoring.
    pub(super) update_cpu_seconds: f64,
    pub(super) written_bytes: f64,
    pub(super) peak_bytes: f64,
}

impl Report {
    pub(super) fn new(setup: &Setup<'_>, measured: &Measurements) -> Result<Self> {
        let skipped = setup.steps - setup.measured_steps;
        let window = Window {
            measured,
            interval: Interval {
                start: measured.step_ends[skipped as usize - 1],
                end: measured.step_ends[setup.steps as usize - 1],
            },
            steps: setup.measured_steps as f64,
        };

        let journal = JournalReader::open(&setup.config.run_dir().join(JOURNAL_FILE))?;
        let mut steps = journal.ok_or("the run has no journal")?.steps(skipped)?;
        steps.truncate(setup.measured_steps as usize);
        let tokens: f64 = steps
            .iter()
            .map(|step| step.amount(Metric::CompletionTokensMean))
            .sum();

        let step_seconds = window.interval.seconds() / window.steps;
        let run_hours = setup.config.run.steps as f64 * step_seconds / 3600.0;
        let gpus: BTreeSet<i32> = measured.trace.iter().map(|record| record.gpu).collect();
        Ok(Self {
            gpu: setup.args.gpu.name.unwrap_or_default(),
            model_source: setup.config.model.source.clone(),
            first_step: skipped + 1,
            last_step: setup.steps,
            completion_tokens_mean: tokens / window.steps,
            step_seconds,
            step_intervals: measured
                .step_ends
                .windows(2)
                .map(|ends| ends[1] - ends[0])
                .collect(),
            run_steps: setup.config.run.steps,
            run_hours,
            run_usd: run_hours * setup.config.cost.usd_per_hour,
            forecast: forecast(setup)?,
            kernels: window.kernels(measured.trace.iter()),
            gpus: gpus.into_iter().map(|gpu| window.gpu(gpu)).collect(),
            processes: window.processes(),
            phase_seconds: phase_seconds(&steps),
            total_written_bytes: window.bytes_written_since_start(),
            recovery: measured.recovery,
            check_seconds: measured.check_seconds,
        })
    }
}

fn forecast(setup: &Setup<'_>) -> Result<Option<ForecastReport>> {
    let lengths = AssumedLengths {
        prompt: FORECAST_PROMPT_TOKENS,
        completion: setup.config.max_tokens() as usize,
    };
    let distribution = assumed_distribution(&setup.config, setup.median_length());
    let memory = setup.args.gpu.memory as usize;
    let run =
        GpuRun::open(setup.config.clone(), lengths, distribution)?.with_resolved_dtype(memory);
    let Some(estimate) = run.forecast(memory, setup.peak_speed)? else {
        return Ok(None);
    };
    let peak = run.peak_memory(setup.config.learner.device, memory)?;
    Ok(Some(ForecastReport {
        step_seconds: estimate.forecast.step,
        sampling_seconds: estimate.forecast.sampling,
        training_seconds: estimate.forecast.training,
        host_seconds: estimate.host,
        peak_bytes: peak.map(|peak| peak.total),
    }))
}

fn phase_seconds(steps: &[StepRecord]) -> BTreeMap<&'static str, f64> {
    let mut means = BTreeMap::new();
    for step in steps {
        let phases = [
            ("scoring", Metric::SecondsScore),
            ("update", Metric::LearnerSeconds),
            ("optimiser", Metric::SecondsOptimizer),
            ("publishing", Metric::SecondsPublish),
            ("checkpoint", Metric::SecondsCheckpoint),
            ("adapter_sync", Metric::SecondsSync),
        ];
        for (name, metric) in phases {
            *means.entry(name).or_default() += step.amount(metric) / steps.len() as f64;
        }
    }
    means
}

/// The part of a run that the report averages.
struct Window<'a> {
    measured: &'a Measurements,
    interval: Interval,
    steps: f64,
}

impl Window<'_> {
    /// Returns the factor with which a record counts towards the mean of a step.
    fn weight(&self, record: &Record) -> f64 {
        let mut all = 0.0;
        let mut within = 0.0;
        for &interval in &record.active {
            all += interval.seconds();
            within += clip(interval, self.interval).seconds();
        }
        if within > 0.0 {
            within / all / self.steps
        } else {
            0.0
        }
    }

    fn kernels<'r>(
        &self,
        records: impl Iterator<Item = &'r Record>,
    ) -> BTreeMap<Phase, KernelTotals> {
        let mut phases = BTreeMap::<Phase, KernelTotals>::new();
        for record in records {
            let weight = self.weight(record);
            if weight == 0.0 {
                continue;
            }
            for (&phase, kernels) in &record.kernels {
                let sums = phases.entry(phase).or_default();
                for (name, total) in kernels {
                    *sums.entry(name.clone()).or_default() += total.scaled(weight);
                }
            }
        }
        phases
    }

    fn pauses<'r>(&self, records: impl Iterator<Item = &'r Record>) -> Vec<Interval> {
        gaps(
            records.flat_map(|record| &record.active).copied().collect(),
            self.interval,
        )
    }

    fn gpu(&self, index: i32) -> GpuReport {
        let records = self
            .measured
            .trace
            .iter()
            .filter(|record| record.gpu == index);
        let mut busy_seconds = BTreeMap::new();
        for (phase, kernels) in self.kernels(records.clone()) {
            busy_seconds.insert(phase, kernels.values().map(|total| total.seconds).sum());
        }

        let pids: BTreeSet<u32> = records.clone().map(|record| record.pid).collect();
        let processes = pids
            .iter()
            .filter_map(|pid| self.measured.processes.0.get(pid));
        let cpu_seconds = |interval| {
            processes
                .clone()
                .map(|process| process.cpu_seconds(interval))
                .sum()
        };
        let all_idle = self.pauses(self.measured.trace.iter());

        let mut pauses = self.pauses(records.clone());
        let mut waits = Waits::default();
        let mut active_seconds = self.interval.seconds();
        for pause in &mut pauses {
            waits.add_pause(*pause, 1.0 / self.steps, &all_idle, cpu_seconds);
            active_seconds -= pause.seconds();
            pause.start -= self.interval.start;
            pause.end -= self.interval.start;
        }
        waits.between_passes = active_seconds / self.steps - busy_seconds.values().sum::<f64>();

        GpuReport {
            index,
            peak_bytes: records.map(|record| record.peak_bytes).max().unwrap_or(0),
            busy_seconds,
            wait_seconds: waits,
            pauses,
        }
    }

    fn bytes_written_since_start(&self) -> f64 {
        let interval = Interval {
            start: 0.0,
            ..self.interval
        };
        let processes = self.measured.processes.0.values();
        processes
            .map(|process| process.written_bytes(interval))
            .sum()
    }

    fn processes(&self) -> Vec<ProcessReport> {
        let mut reports = Vec::new();
        for (&pid, process) in &self.measured.processes.0 {
            let cpu_seconds = process.cpu_seconds(self.interval) / self.steps;
            if cpu_seconds == 0.0 {
                continue;
            }
            let mut sampling = 0.0;
            let mut emulator = 0.0;
            for record in self
                .measured
                .trace
                .iter()
                .filter(|record| record.pid == pid)
            {
                sampling += self.weight(record) * record.sampling_cpu_seconds;
                emulator += self.weight(record) * record.emulator_cpu_seconds;
            }
            reports.push(ProcessReport {
                name: process.name.clone(),
                sampling_cpu_seconds: sampling,
                update_cpu_seconds: (cpu_seconds - sampling - emulator).max(0.0),
                written_bytes: process.written_bytes(self.interval) / self.steps,
                peak_bytes: process.peak_bytes,
            });
        }
        reports
    }
}
