//! Tests the GPU's self-test and `tina doctor` on emulated GPUs whose kernels are spoiled on purpose.

use std::{
    collections::BTreeSet,
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Output},
};

use serde_json::{Value, json};
use tempfile::TempDir;
use tina_gpu_emulator::MACHINE_CODE_PREFIX;

use super::{
    fixtures::bench_of_family,
    ptx::{self, Module},
};
use crate::fixtures::{Bench, FOR_GPUS, tina, with_gpus};

const TOP_K: &str = include_str!("../../crates/engine/model/src/cuda/ptx/sm_80/top_k.ptx");
const SPOIL: &str = "TINA_GPU_EMULATOR_SPOIL";
const DEFECTS: [&str; 3] = ["index", "term", "sign"];
const ON_GPU: [&str; 4] = ["--device", "cuda:0", "--set", "run.steps=1"];

fn bench() -> Bench {
    let bench = Bench::new();
    bench.write_model(FOR_GPUS);
    bench
}

fn checks(output: &Output) -> Vec<Value> {
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["ok"], output.status.success(), "{report}");
    report["checks"].as_array().unwrap().clone()
}

/// Returns the status and the text of the self-test of cuda:0.
fn self_test(
    mut program: Command,
    bench: &Bench,
    dtype: &str,
    environment: &[(&str, &str)],
) -> (String, String) {
    program.args([
        "doctor", "--json", "--device", "cuda:0", "--dtype", dtype, "--model",
    ]);
    let output = program
        .arg(bench.path("model"))
        .envs(environment.iter().copied())
        .output()
        .unwrap();
    let result = checks(&output).pop().unwrap();
    assert_eq!(result["name"], "cuda:0 self-test", "{result}");
    let text = |key: &str| result[key].as_str().unwrap().to_owned();
    (text("status"), text("detail"))
}

fn all_kernels() -> impl Iterator<Item = &'static str> {
    ptx::PORTABLE.iter().flat_map(Module::kernels)
}

/// Returns the kernels in a log of the emulator.
fn logged_kernels(log: &Path) -> BTreeSet<String> {
    let log = fs::read_to_string(log).unwrap();
    let names = log.lines().filter_map(|line| line.split('\t').next());
    let name = |name: &str| {
        if name.starts_with("cublasLt") {
            "cuBLASLt".to_owned()
        } else {
            name.to_owned()
        }
    };
    // Processes share the log, so a line can be torn.
    let is_kernel =
        |name: &String| name == "cuBLASLt" || all_kernels().any(|kernel| kernel == name);
    names.map(name).filter(is_kernel).collect()
}

/// Returns what went wrong if the self-test misses a defect, or blames other kernels.
fn miss(bench: &Bench, dtype: &str, kernel: &str, defect: &str) -> Option<String> {
    miss_with("", bench, dtype, kernel, defect)
}

fn miss_with(
    switches: &str,
    bench: &Bench,
    dtype: &str,
    kernel: &str,
    defect: &str,
) -> Option<String> {
    let spoil = format!("{kernel}:{defect}");
    let (status, detail) = self_test(
        tina(),
        bench,
        dtype,
        &[(SPOIL, &spoil), ("TINA_GPU", switches)],
    );
    println!("{spoil}: {detail}");
    let is_named = status == "failed" && detail.contains(&format!("`{kernel}`"));
    (!is_named).then(|| format!("{spoil}: {detail}"))
}

#[test]
#[ignore = "slow; .ci/nightly runs it"]
fn slow_a_defect_in_any_kernel_of_a_run_is_noticed_and_named() {
    let bench = bench();
    let log = bench.path("kernels.log");
    let environment = [
        ("TINA_GPU", "no-self-test"),
        ("TINA_GPU_EMULATOR_LOG", log.to_str().unwrap()),
    ];
    let everything = [
        "--set",
        "lora.dropout=0.1",
        "--set",
        "learner.micro_batch_tokens=32",
        "--set",
        "algorithm.kl_beta=0.01",
    ];
    bench
        .up_with("all", &[&ON_GPU[..], &everything].concat(), &environment)
        .finish()
        .summary();
    let kernels = logged_kernels(&log);
    assert!(kernels.len() >= 20, "{kernels:?}");
    let cases = kernels.iter().zip(DEFECTS.iter().cycle());
    let misses: Vec<_> = cases
        .filter_map(|(kernel, defect)| miss(&bench, "auto", kernel, defect))
        .collect();
    assert!(misses.is_empty(), "{misses:#?}");
}

/// Only GGUF files have 4-bit embeddings, and `tina doctor` doesn't read a model's weights.
#[test]
#[ignore = "slow; .ci/nightly runs it"]
fn slow_a_defect_in_the_4_bit_embedding_is_noticed_and_named() {
    let bench = bench();
    for defect in DEFECTS {
        assert_eq!(miss(&bench, "q8_0", "embedding_q4", defect), None);
    }
}

/// Changes to `config.json`, each with a weight type. Together they need every kernel.
fn families() -> Vec<(Value, &'static str)> {
    let grouped = json!({ "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 64 });
    let gemma = json!({
        "model_type": "gemma3_text", "head_dim": 256, "hidden_act": "gelu_pytorch_tanh",
        "layer_types": ["sliding_attention", "full_attention"], "sliding_window": 24,
    });
    let gemma4 = json!({
        "model_type": "gemma4_text", "head_dim": 64, "hidden_act": "gelu_pytorch_tanh", "num_hidden_layers": 4,
        "layer_types": ["sliding_attention", "full_attention", "sliding_attention", "full_attention"],
        "sliding_window": 24, "num_kv_shared_layers": 2, "hidden_size_per_layer_input": 64,
        "vocab_size": 320, "vocab_size_per_layer_input": 320, "final_logit_softcapping": 30.0,
    });
    let delta_net = json!({
        "model_type": "qwen3_5_text", "head_dim": 64, "layer_types": ["linear_attention", "full_attention"],
        "partial_rotary_factor": 0.25, "linear_num_key_heads": 1, "linear_num_value_heads": 4,
    });
    let convolution = json!({
        "model_type": "lfm2", "layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": false,
    });
    vec![
        (grouped, "bf16"),
        (json!({}), "q8_0"),
        (json!({}), "q4_0"),
        (json!({ "model_type": "qwen3", "head_dim": 128 }), "bf16"),
        (gemma, "bf16"),
        (gemma4, "bf16"),
        (delta_net, "bf16"),
        (convolution, "bf16"),
    ]
}

#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn every_defect_in_every_kernel_is_noticed_and_named() {
    let mut tested = BTreeSet::new();
    let mut misses = Vec::new();
    let with_switches = |switches| families().into_iter().map(move |family| (family, switches));
    for ((changes, dtype), switches) in with_switches("").chain(with_switches("sliced")) {
        let bench = bench_of_family(&changes);
        let log = bench.path("kernels.log");
        let environment = [
            ("TINA_GPU_EMULATOR_LOG", log.to_str().unwrap()),
            ("TINA_GPU", switches),
        ];
        self_test(tina(), &bench, dtype, &environment);
        for kernel in logged_kernels(&log) {
            if tested.insert(kernel.clone()) {
                misses.extend(
                    DEFECTS
                        .iter()
                        .filter_map(|defect| miss_with(switches, &bench, dtype, &kernel, defect)),
                );
            }
        }
    }
    assert!(misses.is_empty(), "{misses:#?}");
    let untested: Vec<_> = all_kernels()
        .filter(|kernel| !tested.contains(*kernel))
        .collect();
    assert!(untested.is_empty(), "{untested:?}");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_any_gpu_passes_with_room_to_spare_however_it_rounds() {
    for (seed, (changes, dtype)) in families().into_iter().enumerate() {
        let bench = bench_of_family(&changes);
        let rounding = [("TINA_GPU_EMULATOR_ROUNDING", &*seed.to_string())];
        let (status, detail) = self_test(tina(), &bench, dtype, &rounding);
        println!("{dtype} {detail}");
        assert_eq!(status, "ok", "{detail}");
        let (_, rest) = detail.split_once("errors of up to ").unwrap();
        let percent: u32 = rest.split(' ').next().unwrap().parse().unwrap();
        assert!(percent <= 50, "{detail}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn no_step_is_trained_on_a_gpu_whose_gradient_is_wrong() {
    let bench = bench();
    let ended = bench
        .up_with("wrong", &ON_GPU, &[(SPOIL, "silu_and_mul_backward:sign")])
        .finish();
    assert_eq!(ended.status, Some(1), "{}", ended.stderr);
    for words in [
        "fails its self-test: the gradient",
        "`silu_and_mul_backward`",
        "tina doctor",
    ] {
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
    }
    assert!(bench.steps("wrong").is_empty());
}

/// The self-test is off, so that the fault happens in the run, where cuBLASLt is the first to see it.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_kernel_fault_is_not_reported_as_full_memory() {
    let bench = bench();
    let output = tina()
        .args([
            "sample",
            "--device",
            "cuda:0",
            "--max-tokens",
            "4",
            "--model",
        ])
        .args([bench.path("model"), "say 3".into()])
        .envs([("TINA_GPU", "no-self-test"), (SPOIL, "rms_norm:crash")])
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(
        error.contains("A kernel has crashed") && !error.contains("out of memory"),
        "{error}"
    );
    let (_, detail) = self_test(tina(), &bench, "auto", &[(SPOIL, "rms_norm:crash")]);
    assert!(detail.contains("the kernel `rms_norm` crashed"), "{detail}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_worker_whose_graphs_are_wrong_goes_on_without_them_and_says_so() {
    let bench = bench();
    let worker = [
        "--set",
        "rollout.workers=[{device=\"cuda:1\"}]",
        "--set",
        "run.steps=1",
    ];
    let ended = bench
        .up_with(
            "graphs",
            &worker,
            &[(SPOIL, "merge_attention_splits:sign:graph")],
        )
        .finish();
    ended.summary();
    let said = fs::read_to_string(bench.path("runs/graphs/logs/coordinator.log")).unwrap();
    assert!(
        said.contains("replayed decoding differs") && said.contains("plain launches"),
        "{said}"
    );
    assert!(
        bench.steps("graphs")[0]
            .learner
            .unwrap()
            .logprob_diff_mean()
            < 0.05
    );

    let forced = [
        (SPOIL, "merge_attention_splits:sign:graph"),
        ("TINA_GPU", "no-graphs"),
    ];
    let (status, detail) = self_test(tina(), &bench, "auto", &forced);
    assert!(
        status == "ok" && detail.contains("without CUDA graphs"),
        "{detail}"
    );
}

/// Installs `tina` like a release, with precompiled kernels, of which `top_k.cu` has the PTX `top_k`. The
/// program looks for those beside its own path. Returns the folder that has `bin/tina`.
fn install_with_machine_code(top_k: &str) -> TempDir {
    let prefix = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let shared = prefix.path().join("share/tina");
    fs::create_dir_all(prefix.path().join("bin")).unwrap();
    fs::create_dir_all(&shared).unwrap();
    fs::hard_link(env!("CARGO_BIN_EXE_tina"), prefix.path().join("bin/tina")).unwrap();

    for module in ptx::PORTABLE {
        let text = if module.name == "top_k" {
            top_k
        } else {
            module.text
        };
        let cubin = shared.join(module.cubin_name("sm_86"));
        fs::write(cubin, format!("{MACHINE_CODE_PREFIX}{text}\0")).unwrap();
    }
    prefix
}

/// Returns the PTX with another constant in those additions of a kernel that have this type and constant.
fn with_stride(kernel: &str, addition: &str, stride: usize, wrong_stride: usize) -> String {
    let (entry, constant) = (format!(".entry {kernel}("), format!(", {stride};"));
    let mut is_inside = false;
    let mut ptx = String::new();
    for line in TOP_K.split_inclusive('\n') {
        if line.contains(".entry ") {
            is_inside = line.contains(&entry);
        }
        if is_inside && line.contains(addition) {
            ptx += &line.replace(&constant, &format!(", {wrong_stride};"));
        } else {
            ptx += line;
        }
    }
    assert!(ptx != TOP_K, "{kernel} has no {addition} of {stride}");
    ptx
}

#[test]
#[ignore = "slow; .ci/nightly runs it"]
fn slow_a_defect_after_the_first_round_of_a_top_k_kernel_is_noticed() {
    let one_round = bench_of_family(&json!({ "vocab_size": 2304 }));
    let many_rounds = bench_of_family(&json!({ "vocab_size": 151_936 }));
    let run = |ptx: &str, bench: &Bench| {
        let prefix = install_with_machine_code(ptx);
        let program = with_gpus(Command::new(prefix.path().join("bin/tina")));
        let (status, detail) = self_test(program, bench, "auto", &[]);
        println!("{status}: {detail}");
        (status, detail)
    };
    assert_eq!(run(TOP_K, &many_rounds).0, "ok");

    // The first kernel skips every second round, and the others read their first logits again.
    let cases = [
        (
            with_stride("select_top_k", "add.s32", 8192, 16_384),
            "the selection of the top k tokens",
        ),
        (
            with_stride("top_k_logprobs", "add.s64", 1024, 0),
            "the top-k distribution",
        ),
        (
            with_stride("top_k_logprobs_backward", "add.s64", 32_768, 0),
            "the gradient of distillation",
        ),
    ];
    for (ptx, check) in cases {
        assert_eq!(run(&ptx, &one_round).0, "ok", "{check}");
        let (status, detail) = run(&ptx, &many_rounds);
        assert!(status == "warning" && detail.contains(check), "{detail}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn wrong_machine_code_is_replaced_by_ptx() {
    let prefix = install_with_machine_code(TOP_K);
    let program = prefix.path().join("bin/tina");
    let bench = bench();
    let run = |environment: &[(&str, &str)]| {
        self_test(
            with_gpus(Command::new(&program)),
            &bench,
            "auto",
            environment,
        )
    };

    let (status, detail) = run(&[]);
    assert!(
        status == "ok" && detail.contains("precompiled kernels, with CUDA graphs"),
        "{detail}"
    );
    let spoil = (SPOIL, "silu_and_mul:index:machine-code");
    let (status, detail) = run(&[spoil]);
    assert!(
        status == "warning" && detail.contains("PTX, with CUDA graphs"),
        "{detail}"
    );
    let (status, detail) = run(&[spoil, ("TINA_GPU", "ptx")]);
    assert!(
        status == "ok" && detail.contains("PTX, with CUDA graphs"),
        "{detail}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_defect_that_only_large_matrices_have_is_found_in_the_loaded_model() {
    let bench = Bench::new();
    bench.write_model([384, 64, 6, 1]);
    let sample = || {
        let output = tina()
            .args([
                "sample",
                "--device",
                "cuda:0",
                "--max-tokens",
                "1",
                "--model",
            ])
            .args([bench.path("model"), "say 3".into()])
            .env(SPOIL, "cuBLASLt:sign:wide")
            .output()
            .unwrap();
        (
            output.status.success(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };

    // A random model's logits are so flat that the defect moves them no more than rounding might.
    let (has_sampled, said) = sample();
    assert!(has_sampled && said.contains("which is unusual"), "{said}");

    // A trained model's logits are several times as far apart.
    let file = bench.path("model/model.safetensors");
    let mut weights = candle_core::safetensors::load(&file, &candle_core::Device::Cpu).unwrap();
    let head = (&weights["lm_head.weight"] * 3.0).unwrap();
    weights.insert("lm_head.weight".to_owned(), head);
    candle_core::safetensors::save(&weights, file).unwrap();
    let (has_sampled, said) = sample();
    assert!(
        !has_sampled && said.contains("although a small model gave correct results"),
        "{said}"
    );
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_doctor_checks_everything_and_tells_no_secrets() {
    let bench = bench();
    // The port belongs to this test, and is closed again, so the Hub can't be reached.
    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let doctor = |more: &[&str]| {
        tina()
            .args(["doctor", "--model", bench.path("model").to_str().unwrap()])
            .args(more)
            .env("HF_ENDPOINT", format!("http://me:hunter2@127.0.0.1:{port}"))
            .env("HF_TOKEN", "hf_hunter2")
            .env_remove("HF_HUB_OFFLINE")
            .output()
            .unwrap()
    };
    let checks = checks(&doctor(&["--json"]));
    let status_of = |name: &str| {
        checks
            .iter()
            .find(|check| check["name"] == name)
            .map(|check| check["status"].clone())
    };
    for name in [
        "cuda:0",
        "cuda:0 self-test",
        "cuda:1",
        "cuda:1 self-test",
        "transfer",
    ] {
        assert_eq!(status_of(name), Some("ok".into()), "{name}: {checks:?}");
    }
    assert_eq!(status_of("Hub"), Some("warning".into()));
    assert!(
        ["CPU", "memory", "disk"]
            .iter()
            .all(|name| status_of(name).is_some())
    );

    let report = String::from_utf8(doctor(&[]).stdout).unwrap();
    assert!(
        report.contains("cuBLASLt 13.0.0") && report.contains("with a token"),
        "{report}"
    );
    for secret in ["hunter2", "127.0.0.1", bench.path("").to_str().unwrap()] {
        assert!(!report.contains(secret), "{report}");
    }
}
