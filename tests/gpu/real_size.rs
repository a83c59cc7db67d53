//! Runs `deploy/two-gpus.toml` on emulated GPUs with defects that the self-test is too small to meet.

use std::{fs, path::Path};

use serde_json::{Value, json};

use super::fixtures::{bench_of_family, change_json, prepare_for_recipes};
use crate::fixtures::{Bench, Ended, tina};

const SPOIL: &str = "TINA_GPU_EMULATOR_SPOIL";
const CHECK: &str = "TINA_REAL_SIZE_CHECK";

/// These settings make a run's batches somewhat larger than the self-test's.
const LARGE: [&str; 4] = [
    "sampling.max_tokens=480",
    "learner.micro_batch_tokens=640",
    "algorithm.prompts_per_step=3",
    "rollout.slots=60",
];
const SMALL: [&str; 2] = ["sampling.max_tokens=8", "learner.micro_batch_tokens=32"];

/// Returns a folder with a tiny model, whose `config.json` has these changes.
fn bench(changes: &Value) -> Bench {
    let bench = bench_of_family(changes);
    prepare_for_recipes(&bench);
    change_json(
        &bench,
        "model/config.json",
        &json!({ "max_position_embeddings": 1024 }),
    );
    change_json(
        &bench,
        "model/tokenizer_config.json",
        &json!({ "model_max_length": 1024 }),
    );
    bench.write_weights(7);
    bench
}

fn train(bench: &Bench, name: &str, sets: &[&str], environment: &[(&str, &str)]) -> Ended {
    let config = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/two-gpus.toml");
    let mut command = tina();
    command
        .current_dir(bench.path(""))
        .arg("up")
        .arg(config)
        .arg("--json");

    let own = [
        format!("run.name={name}"),
        format!("model.source={}", bench.path("model").display()),
        format!("data.source={}", bench.path("problems.jsonl").display()),
    ];
    let common = [
        "run.steps=3",
        "eval.examples=0",
        "data.held_out=4",
        "data.system_prompt=",
        "data.require_reasoning=false",
        "algorithm.prompts_per_step=2",
        "lora.rank=8",
        "lora.alpha=32",
        "cluster.listen=127.0.0.1:0",
        "reward=[{kind='regex', pattern='[a-m]'}]",
    ];
    for set in own
        .iter()
        .map(String::as_str)
        .chain(common)
        .chain(sets.iter().copied())
    {
        if !set.starts_with("--") {
            command.arg("--set");
        }
        command.arg(set);
    }
    command
        .env_remove(CHECK)
        .env("TINA_CACHE", bench.path("cache"))
        .envs(environment.iter().copied());
    // The emulator can need longer than the fixtures' usual deadline.
    Ended::wait_for(&mut command)
}

fn warnings(bench: &Bench, run: &str) -> String {
    fs::read_to_string(bench.path(&format!("runs/{run}/warnings.txt"))).unwrap_or_default()
}

/// Returns the most thread blocks that `kernel` has in the self-test, or the most rows of a matmul.
pub(super) fn largest_in_self_test(bench: &Bench, dtype: &str, kernel: &str) -> usize {
    let log = bench.path("kernels.log");
    let doctor = tina()
        .args(["doctor", "--device", "cuda:0", "--dtype", dtype, "--model"])
        .arg(bench.path("model"))
        .env("TINA_GPU_EMULATOR_LOG", &log)
        .output()
        .unwrap();
    assert!(doctor.status.success(), "{doctor:?}");

    let log = fs::read_to_string(log).unwrap();
    let name = if kernel == "cuBLASLt" {
        "cublasLt".to_owned()
    } else {
        format!("{kernel}\t")
    };
    // The test of batch invariance comes before the first model, and checks only cuBLASLt.
    let is_unchecked = |line: &&str| kernel != "cuBLASLt" && !line.starts_with("embedding");
    let checked = log.lines().skip_while(is_unchecked);
    let launches = checked.filter(|line| line.starts_with(&name));
    let sizes = launches.map(|line| line.split('\t').nth(4).unwrap().parse().unwrap());
    sizes.max().unwrap()
}

/// Spoils the thread blocks of a kernel that the self-test doesn't have. Returns what went wrong,
/// unless the run ends before its first step with a message that names `part`.
fn miss(family: &Value, dtype: &str, defect: &str, part: &str) -> Option<String> {
    miss_with(family, dtype, defect, part, &[])
}

/// Like [`miss`], with further settings for a kernel that [`LARGE`] gives no more thread blocks than
/// the self-test does. Its defect would never strike.
fn miss_with(
    family: &Value,
    dtype: &str,
    defect: &str,
    part: &str,
    sets: &[&str],
) -> Option<String> {
    let bench = bench(family);
    let (kernel, _) = defect.split_once(':').unwrap();
    let spoil = format!(
        "{defect}:from={}",
        largest_in_self_test(&bench, dtype, kernel)
    );
    let dtype = format!("model.dtype={dtype}");
    let ended = train(
        &bench,
        "spoilt",
        &[&LARGE[..], &[&dtype], sets].concat(),
        &[(SPOIL, &spoil)],
    );

    let finding = format!("fails the check at real size: {part}");
    let said = ended.stderr.lines().last().unwrap_or_default();
    println!("{spoil}: {said}");
    let is_found = ended.status == Some(1) && ended.stderr.contains(&finding);
    (!is_found || !bench.steps("spoilt").is_empty()).then(|| format!("{spoil}: {said}"))
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_wrong_decoding_of_large_batches_ends_a_run_before_it_samples() {
    assert_eq!(
        miss(&json!({}), "bf16", "decode_attention_64:sign", "decoding"),
        None
    );
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_top_k_kernel_that_is_wrong_in_large_batches_ends_a_run_with_a_teacher() {
    let bench = bench(&json!({}));
    bench.copy("model", "teacher");
    bench.write_weights(8);
    let teacher = format!("teacher.source={}", bench.path("teacher").display());
    let sets = [&SMALL[..], &[&teacher, "teacher.top_k=8"]].concat();
    // The three kernels have one thread block for each target.
    let targets = largest_in_self_test(&bench, "bf16", "select_top_k");

    for (kernel, part) in [
        ("select_top_k", "the selection of the top k tokens"),
        ("top_k_logprobs", "the top-k distribution"),
        (
            "top_k_logprobs_backward",
            "the backward pass of distillation",
        ),
    ] {
        let spoil = format!("{kernel}:sign:from={targets}");
        let ended = train(&bench, kernel, &sets, &[(SPOIL, &spoil)]);
        let finding = format!("fails the check at real size: {part}");
        assert!(
            ended.stderr.contains(&finding),
            "{kernel}: {}",
            ended.stderr
        );
        assert!(bench.steps(kernel).is_empty());
    }
    assert_eq!(train(&bench, "healthy", &sets, &[]).summary()["steps"], 3);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_one_wrong_gpu_ends_the_run_instead_of_leaving_it_to_the_other() {
    let bench = bench(&json!({}));
    let sets = [&SMALL[..], &["run.steps=1000000"]].concat();
    let environment = [(CHECK, "off"), (SPOIL, "silu_and_mul_backward:sign:gpu=1")];
    let ended = train(&bench, "half", &sets, &environment);

    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
    for words in [
        "learner-rank-1 computes wrong results",
        "cuda:1 fails its self-test",
    ] {
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
    }
}

#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn a_defect_in_any_family_of_kernels_ends_a_run_and_its_part_is_named() {
    let llama = json!({});
    let delta_net = json!({
        "model_type": "qwen3_5_text", "head_dim": 64, "layer_types": ["linear_attention", "full_attention"],
        "partial_rotary_factor": 0.25, "linear_num_key_heads": 1, "linear_num_value_heads": 4,
    });
    let convolution = json!({
        "model_type": "lfm2", "layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": false,
    });
    let cases = [
        (&llama, "bf16", "cuBLASLt:index", "prefill"),
        (&llama, "bf16", "embedding:index", "prefill"),
        (&llama, "bf16", "rms_norm:sign", "prefill"),
        (&llama, "bf16", "rope_and_cache_64:index", "prefill"),
        (&llama, "bf16", "flash_attention_64:term", "prefill"),
        (&llama, "bf16", "merge_attention_splits:index", "decoding"),
        (&llama, "bf16", "sample_tokens:index", "token sampling"),
        (&llama, "bf16", "token_logprobs:sign", "the forward pass"),
        (
            &llama,
            "bf16",
            "attention_backward_dkv_64:sign",
            "the backward pass",
        ),
        (
            &llama,
            "bf16",
            "silu_and_mul_backward:index",
            "the backward pass",
        ),
        (
            &llama,
            "bf16",
            "lora_dropout_backward:sign",
            "the backward pass",
        ),
        (&llama, "q8_0", "quantized_matmul_m64_q8:term", "prefill"),
        (&delta_net, "bf16", "gated_delta_rule:sign", "decoding"),
        (&convolution, "bf16", "short_conv_output:index", "prefill"),
    ];
    let misses: Vec<String> = cases
        .into_iter()
        .filter_map(|(family, dtype, defect, part)| miss(family, dtype, defect, part))
        .collect();
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn a_defect_in_copying_an_adapter_or_its_activations_is_not_taken_for_noise() {
    // The emulator spoils other columns of the adapter in every second launch.
    let cases = [
        ("lora.rank=32", "repeating a forward pass"),
        ("learner.micro_batch_tokens=1280", "the backward pass"),
    ];
    for (set, part) in cases {
        assert_eq!(
            miss_with(&json!({}), "bf16", "copy_columns:sign", part, &[set]),
            None
        );
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_wrong_rank_that_no_check_has_found_ends_the_run_and_is_not_blamed_on_the_sampler() {
    let bench = bench(&json!({}));
    let one_worker = [
        "rollout.workers=[{device='cuda:0'}]",
        "learner.ranks=2",
        "sampling.max_tokens=32",
    ];
    let spoilt = [("TINA_GPU", "no-self-test"), (SPOIL, "rms_norm:sign:gpu=1")];
    for (name, dropout) in [("plain", "lora.dropout=0"), ("dropout", "lora.dropout=0.1")] {
        let sets = [&SMALL[..], &one_worker, &[dropout]].concat();
        let ended = train(&bench, name, &sets, &spoilt);
        let cause = "step 1: a rank of the learner computes wrong log-probs";
        assert_eq!(ended.status, Some(1), "{}", ended.stderr);
        assert!(ended.stderr.contains(cause), "{}", ended.stderr);
        assert!(bench.steps(name).is_empty());
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_healthy_gpus_pass_and_are_checked_again_only_for_another_driver() {
    let bench = bench(&json!({}));
    let is_checked = |name: &str, environment: &[(&str, &str)]| {
        let ended = train(&bench, name, &SMALL, environment);
        assert_eq!(ended.summary()["steps"], 3);
        let warnings = warnings(&bench, name);
        for alarm in ["real size", "wrong log-probs"] {
            assert!(!warnings.contains(alarm), "{warnings}");
        }
        let log = fs::read_to_string(bench.path(&format!("runs/{name}/logs/learner.log"))).unwrap();
        log.contains("the check at real size has finished")
    };

    assert!(is_checked("first", &[]));
    assert!(!is_checked("second", &[]));
    assert!(is_checked(
        "upgraded",
        &[("TINA_GPU_EMULATOR_DRIVER", "13010")]
    ));
    bench.assert_no_gpu_faults();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_a_wrong_sampler_that_no_check_has_found_ends_the_run_in_every_mode() {
    let bench = bench(&json!({}));
    let spoilt = [
        ("TINA_GPU", "no-self-test"),
        (SPOIL, "decode_attention_64:sign"),
    ];
    let modes: [(&str, &[&str]); 3] = [
        ("pipelined", &[]),
        ("synchronous", &["algorithm.max_staleness=0"]),
        (
            "no-signal",
            &[
                "algorithm.kl_beta=0",
                "reward=[{kind='regex', pattern='never'}]",
            ],
        ),
    ];
    for (name, mode) in modes {
        let ended = train(&bench, name, &[&SMALL[..], mode].concat(), &spoilt);
        assert_eq!(ended.status, Some(1), "{}", ended.stderr);
        assert!(
            ended.stderr.contains("step 1: the sampler is wrong"),
            "{}",
            ended.stderr
        );
        assert!(bench.steps(name).is_empty());

        // The check would end the run again if it got the same completions.
        let options = [&SMALL[..], mode, &["--resume"]].concat();
        assert_eq!(train(&bench, name, &options, &[]).summary()["steps"], 3);
    }
}
