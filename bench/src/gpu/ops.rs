//! Checks and times each operation of a model with two layers of the real width, for each variant of
//! the kernels.

use serde_json::{Map, Value, json};
use tina_model::{
    Adapter, Decoder, Device, Distribution, Dropout, ForwardOptions, GpuSpeed, OperationTime,
    PackedRows, SavePolicy, Workbench,
};

use super::{
    Args, Bench, Decoding, GpuReport,
    check::{self, Reference},
    decoding::tokens,
};
use crate::Result;

/// The number of timed passes. Each launches most operations twice, once in each layer.
const REPETITIONS: usize = 3;
/// The relative error that a standalone operation may have, which allows for rounding to bf16.
const TOLERANCE: f32 = 0.01;
/// A training pass has one prompt and several completions of `--context` tokens.
const PROMPT: usize = 64;
const COMPLETIONS: usize = 4;

/// The operations of each workload.
type Times = Vec<(String, Vec<OperationTime>)>;

pub(super) fn run(bench: &Bench<'_>, report: &mut GpuReport) -> Result<()> {
    let (args, gpu) = (bench.args, bench.gpu()?);
    let mut workbenches = vec![("default", Workbench::new(gpu, None)?)];
    for variant in &args.variants {
        workbenches.push((variant, Workbench::new(gpu, Some(variant))?));
    }

    let mut model = bench.model()?;
    model.layers = 2;
    let reference = Reference::new(args, &model, args.dtype)?;
    let adapter = Adapter::random(args.rank.max(1), &model, 1)?;
    let mut all = Vec::new();
    for (variant, workbench) in &workbenches {
        let decoder = reference.load_on(&workbench.device())?;
        let name = format!("{}, two layers, {variant} kernels", args.model);
        if let Err(error) = check::compare(&reference, &decoder, report, &name) {
            return Err(
                with_suspects(&decoder, workbench.device(), args, &error.to_string()).into(),
            );
        }
        all.push(time_workloads(workbench, &decoder, &adapter, args)?);
    }

    let limits = bench.limits()?;
    for (index, (workload, operations)) in all[0].iter().enumerate() {
        for operation in operations {
            let mut row = describe(workload, operation, limits);
            for (variant, times) in args.variants.iter().zip(&all[1..]) {
                let twin = times[index]
                    .1
                    .iter()
                    .find(|other| is_same(other, operation));
                row.insert(
                    format!("µs, {variant}"),
                    json!(twin.map(|twin| 1e6 * twin.seconds)),
                );
            }
            report.add("Operations", Value::Object(row))?;
        }
    }
    Ok(())
}

fn is_same(a: &OperationTime, b: &OperationTime) -> bool {
    (&a.name, a.bytes, a.flops) == (&b.name, b.bytes, b.flops)
}

/// Adds the result of the self-test to an error, because that test names the wrong kernel.
fn with_suspects(decoder: &Decoder, device: Device, args: &Args, error: &str) -> String {
    let options = tina_model::LoadOptions {
        dtype: args.dtype,
        ..tina_model::LoadOptions::for_training(device)
    };
    match tina_model::self_test(decoder.config(), &options) {
        Ok(_) => error.to_owned(),
        Err(cause) => format!("{error}. {cause}"),
    }
}

fn describe(workload: &str, operation: &OperationTime, limits: GpuSpeed) -> Map<String, Value> {
    let percent = |amount: usize, limit: f64| 100.0 * amount as f64 / operation.seconds / limit;
    let columns = [
        ("workload", json!(workload)),
        ("operation", json!(operation.name)),
        ("µs", json!(1e6 * operation.seconds)),
        (
            "% of bandwidth",
            json!(percent(operation.bytes, limits.bandwidth)),
        ),
        (
            "% of matmul rate",
            json!(percent(operation.flops, limits.flops)),
        ),
    ];
    columns
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

fn time_workloads(
    workbench: &Workbench,
    decoder: &Decoder,
    adapter: &Adapter,
    args: &Args,
) -> Result<Times> {
    let mut times = Times::new();
    let most = args.batch.iter().copied().max().unwrap_or(1);
    let mut decoding = Decoding::new(decoder, Some(adapter), most, args.context)?;
    decoding.fill(most)?;
    for &batch in &args.batch {
        let operations = time(workbench, || {
            decoding.restart(batch)?;
            decoding.step(batch).map(drop)
        })?;
        times.push((format!("decoding {batch}"), operations));
    }
    drop(decoding);

    let training = time(workbench, || train(decoder, adapter, args.context))?;
    times.push(("training".to_owned(), training));

    let standalone = time(workbench, || {
        for (name, error) in workbench.run_standalone_cases(decoder.config())? {
            if error.is_nan() || error > TOLERANCE {
                return Err(format!("`{name}` has a relative error of {error}").into());
            }
        }
        Ok(())
    })?;
    times.push(("alone".to_owned(), standalone));
    Ok(times)
}

fn time(workbench: &Workbench, mut work: impl FnMut() -> Result<()>) -> Result<Vec<OperationTime>> {
    // The first call also loads kernels and chooses algorithms.
    work()?;
    let (done, times) = workbench.time(|| (0..REPETITIONS).try_for_each(|_| work()))?;
    done.map(|()| times)
}

fn train(decoder: &Decoder, adapter: &Adapter, length: usize) -> Result<()> {
    let completions: Vec<Vec<u32>> = (1..=COMPLETIONS)
        .map(|seed| tokens(decoder, length, seed))
        .collect();
    let completions: Vec<&[u32]> = completions.iter().map(Vec::as_slice).collect();
    let mut rows = PackedRows::new();
    let targets = rows
        .push_group(&tokens(decoder, PROMPT, 0), &completions)
        .concat();
    let options = ForwardOptions {
        save: SavePolicy::ALL,
        dropout: Some(Dropout { p: 0.05, seed: 1 }),
    };

    let mut saved = decoder.forward(&rows, Some(adapter), &options)?;
    decoder.log_probs(&mut saved, &targets, &Distribution::FULL)?;
    let logprob_grads = vec![1.0; targets.len()];
    Ok(decoder.backward(saved, &logprob_grads, adapter, &mut decoder.gradients())?)
}
