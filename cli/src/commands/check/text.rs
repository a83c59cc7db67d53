//! Formats the estimates of a run or an evaluation on GPUs.

use tina_eval::EvaluationForecast;
use tina_forecast::{
    AssumedLengths, Cost, DeviceFit, EvaluationCost, GpuEstimate, GpuKind, GpuRun,
    LayoutComparison, LayoutRow, RunTime, gpus,
};
use tina_results::{advice::notes::percent, forecast::OFF_POLICY_CAVEAT, words};

/// A label, and the text beside it.
type Line = [String; 2];

fn line(label: &str, text: impl Into<String>) -> Line {
    [label.to_owned(), text.into()]
}

/// `run` has the devices of the user's config.
pub(super) fn estimate(estimate: &GpuEstimate, run: &GpuRun) -> String {
    let mut lines = assumptions(estimate, run);
    for fit in &estimate.devices {
        lines.push(Line::default());
        lines.extend(memory(fit, estimate));
    }
    if let Some(time) = &estimate.time {
        lines.push(Line::default());
        lines.extend(step_time(time, run));
        lines.push(Line::default());
        lines.extend(bill(time));
    }

    let mut paragraphs = vec![heading(&estimate.gpu), words::columns(&lines).join("\n")];
    paragraphs.extend(estimate.comparison.as_ref().map(layouts));
    paragraphs.join("\n\n")
}

pub(in crate::commands) fn evaluation(forecast: &EvaluationForecast) -> String {
    let cards = words::count(forecast.cards as u64, "GPU");
    let lengths = format!(
        "completions log-normal with a median of {:.0} tokens (--completion-tokens)",
        forecast.median_completion_tokens
    );
    let lines = [
        line(
            "workers",
            format!("on {cards}, with weights in {}", forecast.dtype),
        ),
        line("lengths", lengths),
        rate(forecast.usd_per_hour),
        line("total", evaluations(&forecast.evaluations, "adapter")),
    ];
    let table = words::columns(&lines).join("\n");
    format!("{}\n\n{table}", heading(&forecast.gpu))
}

fn heading(kind: &GpuKind) -> String {
    format!("Estimate for {}, not verified on a GPU:", gpu(kind))
}

fn gpu(kind: &GpuKind) -> String {
    let memory = kind.memory / 1e9;
    match (kind.name, kind.speed) {
        (Some(name), Some(speed)) => format!(
            "{name} ({memory:.0} GB, {:.0} GB/s, {:.0} TFLOP/s)",
            speed.bandwidth / 1e9,
            speed.flops / 1e12
        ),
        _ => format!("a GPU with {memory} GB"),
    }
}

fn assumptions(estimate: &GpuEstimate, run: &GpuRun) -> Vec<Line> {
    let config = &run.config;
    let mut batch = format!(
        "{} per step",
        words::count(estimate.completions_per_step, "completion")
    );
    if let staleness @ 1.. = config.algorithm.max_staleness {
        batch += &format!(", and up to {} steps are sampled at once", staleness + 1);
    }

    let AssumedLengths { prompt, completion } = run.lengths;
    let longest = estimate.longest_sequence_tokens;
    let lengths = if config.has_environment() {
        format!("episodes of {longest} tokens (environment.max_tokens)")
    } else if longest > prompt + completion {
        let evaluation = longest - prompt;
        format!(
            "prompts of {prompt} and completions of {completion} tokens, or {evaluation} in evaluations"
        )
    } else {
        format!("prompts of {prompt} and completions of {completion} tokens")
    };

    let mut lines = vec![
        line("batch", batch),
        line("memory", format!("planned for the longest: {lengths}")),
    ];
    if gpus(config).is_empty() {
        lines.push(line(
            "device",
            "the config uses the CPU, so start the run with --device cuda:0",
        ));
    }
    lines
}

fn memory(fit: &DeviceFit, estimate: &GpuEstimate) -> Vec<Line> {
    let (Some(peak), Some(fixed)) = (fit.peak_bytes, fit.fixed_bytes) else {
        let shortfall = shortfall(fit, estimate.dtype, estimate.gpu.memory);
        return vec![line(&fit.device, shortfall)];
    };
    let weights = format!("{} in {}, with buffers", gigabytes(fixed), estimate.dtype);
    let mut lines = vec![
        line(
            &fit.device,
            format!("fits, with a peak of {}", gigabytes(peak)),
        ),
        line("  weights", weights),
    ];
    if let (Some(bytes), Some(share)) = (fit.training_bytes, fit.checkpointed_share) {
        let text = format!("up to {}, with {}", gigabytes(bytes), checkpointing(share));
        lines.push(line("  training", text));
    }
    if let (Some(bytes), Some(count)) = (fit.kv_cache_bytes, fit.kv_cache_completions) {
        let text = format!(
            "up to {}, with room for {}",
            gigabytes(bytes),
            cached(count)
        );
        lines.push(line("  KV cache", text));
    }
    lines
}

/// Describes a GPU on which the run fits, in one line.
pub(super) fn summary(fit: &DeviceFit, dtype: &str) -> String {
    let mut parts = vec![format!("weights in {dtype}")];
    let kv_cache = fit.kv_cache_completions.map(cached);
    parts.extend(kv_cache.map(|room| format!("KV cache for {room}")));
    parts.extend(fit.checkpointed_share.map(checkpointing));
    parts.join(", ")
}

pub(super) fn shortfall(fit: &DeviceFit, dtype: &str, memory: f64) -> String {
    format!(
        "doesn't fit: it needs at least {} with weights in {dtype}, and has {}",
        gigabytes(fit.min_bytes),
        gigabytes(memory as usize)
    )
}

pub(super) fn remedy(arguments: Option<&str>) -> String {
    match arguments {
        Some(arguments) => format!("it fits with {arguments}"),
        None => "use a smaller model".to_owned(),
    }
}

fn cached(completions: usize) -> String {
    let count = words::count(completions as u64, "full-length completion");
    format!("{count} at a time")
}

fn checkpointing(share: f64) -> String {
    if share == 0.0 {
        return "no activation checkpointing".to_owned();
    }
    format!("activation checkpointing in {} of layers", percent(share))
}

fn step_time(time: &RunTime, run: &GpuRun) -> Vec<Line> {
    let lengths = format!(
        "prompts of {} tokens; completions log-normal with a median of {:.0} tokens (--completion-tokens), \
         {} truncated",
        time.mean_prompt_tokens,
        time.median_completion_tokens,
        percent(time.truncated_share),
    );
    let mut step = format!(
        "{}: sampling {}, training {}, host {}",
        seconds(time.step_seconds),
        seconds(time.sampling_seconds),
        seconds(time.training_seconds),
        seconds(time.host_seconds)
    );
    if run.config.algorithm.max_staleness > 0 {
        step += " (during sampling)";
    }
    let mut lines = vec![line("lengths", lengths), line("per step", step)];
    if time.is_limited_by_kv_cache {
        lines.push(line(
            "",
            "samples wait for room in the KV cache, so more memory would shorten a step",
        ));
    }
    lines
}

fn bill(time: &RunTime) -> Vec<Line> {
    let mut lines = vec![rate(time.usd_per_hour)];
    if let Some(part) = &time.pass_rates {
        let text = format!("{}, unless they are cached", evaluations(part, "round"));
        lines.push(line("pass rates", text));
    }
    let steps = format!("{} for {}", cost(time.all_steps), words::steps(time.steps));
    lines.push(line("training", steps));
    if let Some(part) = &time.evaluations {
        lines.push(line("evaluation", evaluations(part, "evaluation")));
    }
    let total = Cost {
        seconds: time.total_seconds,
        usd: time.usd,
    };
    lines.push(line("total", cost(total)));

    if let Some(limit) = &time.limit {
        let when = match limit.step {
            0 => "before its first step".to_owned(),
            step => format!("near step {step} of {}", time.steps),
        };
        let text = format!(
            "{} ends the run {when}, after {}",
            limit.key,
            cost(limit.cost)
        );
        lines.push(line("limit", text));
    }
    lines
}

fn rate(usd_per_hour: Option<f64>) -> Line {
    let Some(usd) = usd_per_hour else {
        return line("rate", "no price (set cost.usd_per_hour)");
    };
    let text = format!(
        "{} per hour for all machines; this is cost.usd_per_hour, which --gpu doesn't change",
        words::dollars(usd)
    );
    line("rate", text)
}

/// `unit` names what each evaluation is of.
fn evaluations(part: &EvaluationCost, unit: &str) -> String {
    format!(
        "{} for {} with {} each, of {:.0} tokens on average and {} at most",
        cost(part.cost),
        words::count(part.count, unit),
        words::count(part.completions, "completion"),
        part.mean_completion_tokens,
        part.max_tokens
    )
}

fn cost(cost: Cost) -> String {
    duration(cost.seconds) + &words::cost(" and ", cost.usd.unwrap_or(0.0))
}

fn layouts(comparison: &LayoutComparison) -> String {
    let head = [
        "LAYOUT",
        "WEIGHTS",
        "SAMPLING",
        "TRAINING",
        "STEP",
        "GPU HOURS",
        "",
    ];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(comparison.rows().into_iter().map(layout_cells));
    align_numbers(&mut rows);

    let cards = words::count(comparison.cards.into(), "GPU");
    let mut lines = vec![format!("Layouts for {cards}:")];
    lines.extend(words::columns(&rows));
    lines.extend(advice(comparison));
    lines.join("\n")
}

fn layout_cells(row: LayoutRow) -> [String; 7] {
    let Some(time) = row.time else {
        return [&row.name, "-", "-", "-", "-", "-", "doesn't fit in memory"].map(str::to_owned);
    };
    let remark = if time.is_limited_by_kv_cache {
        "limited by the KV cache"
    } else {
        ""
    };
    [
        row.name,
        time.dtype.to_owned(),
        seconds(time.sampling_seconds),
        seconds(time.training_seconds),
        seconds(time.step_seconds),
        format!("{:.1}", time.gpu_hours),
        remark.to_owned(),
    ]
}

/// Aligns the columns from `SAMPLING` to `GPU HOURS` to the right.
fn align_numbers(rows: &mut [[String; 7]]) {
    for column in 2..6 {
        let width = rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
        for row in rows.iter_mut() {
            row[column] = format!("{:>width$}", row[column]);
        }
    }
}

fn advice(comparison: &LayoutComparison) -> Vec<String> {
    let (Some(fast), Some(cheap)) = (comparison.fastest(), comparison.cheapest()) else {
        return Vec::new();
    };
    let mut lines = vec![format!("fastest:   {}", describe(&fast))];
    if cheap.name == fast.name {
        lines.push("cheapest:  the same".to_owned());
    } else if let (Some(fastest), Some(cheapest)) = (&fast.time, &cheap.time) {
        lines.push(format!("cheapest:  {}", describe(&cheap)));
        lines.push(format!(
            "           it takes {:.2} times as long as the fastest, for {} of the GPU hours",
            cheapest.step_seconds / fastest.step_seconds,
            percent(cheapest.gpu_hours / fastest.gpu_hours)
        ));
    }

    if fast.staleness > 0 || cheap.staleness > 0 {
        if let Some(best) = comparison.fastest_on_policy() {
            lines.push(format!("on-policy: {}", describe(&best)));
        }
        lines.push(OFF_POLICY_CAVEAT.to_owned());
    }
    lines
}

fn describe(row: &LayoutRow) -> String {
    match row.time.as_ref().map_or("", |time| &time.arguments) {
        "" => format!("{}, as in the config", row.name),
        arguments => format!("{}, with {arguments}", row.name),
    }
}

pub(super) fn gigabytes(bytes: usize) -> String {
    format!("{:.1} GB", bytes as f64 / 1e9)
}

fn seconds(seconds: f64) -> String {
    let decimals = match seconds {
        ..10.0 => 2,
        ..100.0 => 1,
        _ => 0,
    };
    format!("{seconds:.decimals$} s")
}

fn duration(total: f64) -> String {
    match total {
        ..120.0 => seconds(total),
        ..7200.0 => format!("{:.0} minutes", total / 60.0),
        _ => format!("{:.1} hours", total / 3600.0),
    }
}
