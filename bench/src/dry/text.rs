//! Prints a dry run's report as tables.

use std::fmt::{self, Display, Formatter};

use tina_gpu_emulator::dry::{KernelTotals, Phase, Total};
use tina_results::forecast::{DECODING_BANDWIDTH_SHARE, DECODING_OVERHEAD_SECONDS, EFFICIENCY};

use super::report::{GpuReport, ProcessReport, Report};

const NAME_WIDTH: usize = 40;
const CELL_WIDTH: usize = 15;

fn heading(
    out: &mut Formatter<'_>,
    title: &str,
    columns: impl IntoIterator<Item = impl Display>,
) -> fmt::Result {
    write!(out, "\n{title:<NAME_WIDTH$}  ")?;
    for column in columns {
        write!(out, "{column:>CELL_WIDTH$}")?;
    }
    writeln!(out)
}

fn row(out: &mut Formatter<'_>, name: &str, values: impl IntoIterator<Item = f64>) -> fmt::Result {
    write!(out, "  {name:<NAME_WIDTH$}")?;
    for value in values {
        write!(out, "{value:>CELL_WIDTH$.2}")?;
    }
    writeln!(out)
}

fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Sampling => "sampling",
        Phase::Training => "training",
        Phase::Transfer => "transfers",
    }
}

fn kernel_table(out: &mut Formatter<'_>, phase: Phase, kernels: &KernelTotals) -> fmt::Result {
    let title = format!("Modelled {}, all GPUs", phase_name(phase));
    heading(out, &title, ["seconds", "GB", "TFLOP", "launches"])?;
    let cells = |total: Total| {
        [
            total.seconds,
            total.bytes / 1e9,
            total.flops / 1e12,
            total.launches,
        ]
    };

    let mut kernels: Vec<_> = kernels.iter().collect();
    kernels.sort_by(|a, b| b.1.seconds.total_cmp(&a.1.seconds));
    let mut sum = Total::default();
    for (name, &total) in kernels {
        row(out, name, cells(total))?;
        sum += total;
    }
    row(out, "total", cells(sum))
}

fn gpu_table(out: &mut Formatter<'_>, gpus: &[GpuReport]) -> fmt::Result {
    heading(
        out,
        "GPUs",
        gpus.iter().map(|gpu| format!("cuda:{}", gpu.index)),
    )?;
    row(
        out,
        "peak memory, GB",
        gpus.iter().map(|gpu| gpu.peak_bytes as f64 / 1e9),
    )?;
    for phase in [Phase::Sampling, Phase::Training, Phase::Transfer] {
        let seconds = gpus
            .iter()
            .map(|gpu| gpu.busy_seconds.get(&phase).copied().unwrap_or(0.0));
        row(out, &format!("{}, modelled s", phase_name(phase)), seconds)?;
    }

    let waits = || gpus.iter().map(|gpu| &gpu.wait_seconds);
    row(
        out,
        "idle in all, s",
        waits().map(|waits| waits.other_gpu + waits.for_host()),
    )?;
    row(
        out,
        "waiting for another GPU, s",
        waits().map(|waits| waits.other_gpu),
    )?;
    row(
        out,
        "waiting for the host, s",
        waits().map(|waits| waits.for_host()),
    )?;
    row(
        out,
        "  between passes",
        waits().map(|waits| waits.between_passes),
    )?;
    row(
        out,
        "  while all GPUs are idle",
        waits().map(|waits| waits.all_gpus_idle),
    )?;
    row(
        out,
        "  while its process computes",
        waits().map(|waits| waits.own_process_busy),
    )
}

fn host_table(out: &mut Formatter<'_>, processes: &[ProcessReport]) -> fmt::Result {
    heading(
        out,
        "Measured on the host",
        ["sampling CPU s", "update CPU s", "MB written", "peak GB"],
    )?;
    let mut sums = [0.0; 4];
    for process in processes {
        let cells = [
            process.sampling_cpu_seconds,
            process.update_cpu_seconds,
            process.written_bytes / 1e6,
            process.peak_bytes / 1e9,
        ];
        row(out, &process.name, cells)?;
        for (sum, cell) in sums.iter_mut().zip(cells) {
            *sum += cell;
        }
    }
    row(out, "total", sums)
}

impl Display for Report {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "Dry run on emulated {}: the mean of steps {} to {}, whose completions average {:.0} tokens",
            self.gpu, self.first_step, self.last_step, self.completion_tokens_mean
        )?;
        writeln!(
            out,
            "Decoding reaches {:.0} % of the GPU's bandwidth, plus {:.1} ms a pass, and all else {:.0} % of its peaks. \
             A length penalty replaces the rewards.",
            100.0 * DECODING_BANDWIDTH_SHARE,
            1e3 * DECODING_OVERHEAD_SECONDS,
            100.0 * EFFICIENCY
        )?;
        for (&phase, kernels) in &self.kernels {
            kernel_table(out, phase, kernels)?;
        }
        gpu_table(out, &self.gpus)?;
        host_table(out, &self.processes)?;
        heading(out, "Wall time of phases, which overlap", ["seconds"])?;
        for (name, &seconds) in &self.phase_seconds {
            row(out, name, [seconds])?;
        }

        writeln!(out, "\nper step  {:.2} s, modelled", self.step_seconds)?;
        if let Some(forecast) = &self.forecast {
            let error = 100.0 * (forecast.step_seconds / self.step_seconds - 1.0);
            writeln!(
                out,
                "forecast  {:.2} s ({error:+.0} %)",
                forecast.step_seconds
            )?;
        }
        write!(
            out,
            "total     {} steps in {:.2} hours, ",
            self.run_steps, self.run_hours
        )?;
        if self.run_usd > 0.0 {
            writeln!(out, "${:.2}; excluding evaluations", self.run_usd)?;
        } else {
            writeln!(out, "no price (set cost.usd_per_hour)")?;
        }
        writeln!(
            out,
            "written   {:.0} MB from the start to the end of step {}",
            self.total_written_bytes / 1e6,
            self.last_step
        )?;
        if let Some(seconds) = self.check_seconds {
            writeln!(
                out,
                "startup   The check at real size takes {seconds:.0} s, unless the card has passed it before"
            )?;
        }
        if let Some(recovery) = &self.recovery {
            writeln!(
                out,
                "recovery  rank {} was killed in step {}, and was back in step {}, which ended {:.0} s later",
                recovery.rank, recovery.killed_in_step, recovery.back_in_step, recovery.seconds
            )?;
        }
        Ok(())
    }
}
