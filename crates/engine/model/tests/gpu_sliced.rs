//! Tests the kernels that `TINA_GPU=hopper,sliced` turns on. The emulator runs their portable twins.

use tina_gpu_emulator::{launched, with_gpu_where};
use tina_model::{Device, DeviceName, Dropout, LoadOptions, self_test};

use crate::{
    gpu::{self, check_batch_invariance, config, gemma, gemma4, lfm2, qwen3_5},
    gpu_learning,
};

const SWITCHES: [(&str, &str); 1] = [("TINA_GPU", "hopper,sliced")];

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn sampling_is_correct_and_batch_invariant_on_any_gpu() -> Result<(), String> {
    with_gpu_where(&SWITCHES, || {
        gpu::compare(&config("qwen2", 64, 6));
        check_batch_invariance(&config("llama", 64, 3));
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn training_is_correct_on_any_gpu() -> Result<(), String> {
    with_gpu_where(&SWITCHES, || {
        gpu_learning::compare(&config("qwen3", 128, 3), Some(Dropout { p: 0.1, seed: 5 }));
    })
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_other_kinds_of_layers_are_correct_on_any_gpu() -> Result<(), String> {
    with_gpu_where(&SWITCHES, || {
        let mut windowed = gemma();
        (windowed.head_dim, windowed.rotary_dim) = (64, 64);
        for config in [gemma(), windowed, gemma4(64, 128), lfm2(), qwen3_5()] {
            gpu::compare(&config);
            gpu_learning::compare(&config, None);
        }
    })
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn slow_the_self_test_of_a_wide_model_adds_slices() -> Result<(), String> {
    with_gpu_where(&SWITCHES, || {
        let mut wide = config("llama", 64, 3);
        wide.hidden_size = 1536;
        let options = LoadOptions::for_sampling(Device::open(DeviceName::Cuda(0)).unwrap());
        let report = self_test(&wide, &options).unwrap();
        assert!(
            report
                .checks
                .iter()
                .all(|check| check.error < 0.5 * check.tolerance)
        );

        // Only `linear_output` follows the QKV projection, and it reads each slice.
        let all = launched().unwrap();
        let mut outputs = all.iter().filter(|(name, _)| name == "linear_output");
        assert!(
            outputs.any(|(_, counts)| counts.written > 1 << 16 && counts.read > 4 * counts.written)
        );
    })
}

/// Runs the self-test, and returns the optional kernels that it has chosen and passed with.
fn kernels_after_self_test() -> Vec<&'static str> {
    let device = Device::open(DeviceName::Cuda(0)).unwrap();
    let options = LoadOptions::for_sampling(device.clone());
    self_test(&config("llama", 64, 3), &options).unwrap();
    let Device::Cuda(gpu) = device else {
        panic!("not a GPU");
    };
    assert_eq!(gpu.warnings(), [""; 0]);
    gpu.optional_kernels()
}

fn has_launched(prefix: &str) -> bool {
    let all = launched().unwrap();
    all.iter().any(|(name, _)| name.starts_with(prefix))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn training_can_use_packed_attention_while_sampling_keeps_cublaslt() -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU", "packed")], || {
        assert_eq!(kernels_after_self_test(), ["packed"]);
        assert!(!has_launched("packed_attention"));

        gpu_learning::compare(&config("llama", 64, 3), None);
        assert!(has_launched("packed_attention") && !has_launched("sliced_matmul"));
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_cublaslt_that_is_not_batch_invariant_is_replaced() -> Result<(), String> {
    let settings = [
        ("TINA_GPU_EMULATOR_FAILING_ALGORITHMS", "4"),
        ("TINA_GPU_EMULATOR_FAILING_ROWS", "1-16"),
    ];
    with_gpu_where(&settings, || {
        assert_eq!(kernels_after_self_test(), ["sliced", "packed"]);
        assert!(has_launched("sliced_matmul"));
    })
}

/// On Hopper, each batch size gets the heuristic's own algorithm, and no warning notices another one.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn other_bits_in_any_matmul_of_sampling_are_noticed() -> Result<(), String> {
    // The LM head has 200 outputs, and the QKV projection has 288 inputs with its LoRA columns.
    for matmuls in ["rows=48", "rows=640", "outputs=200", "inputs=288", "bf16"] {
        let settings = [
            ("TINA_GPU_EMULATOR_CAPABILITY", "90"),
            ("TINA_GPU_EMULATOR_OTHER_ORDER", matmuls),
        ];
        with_gpu_where(&settings, || {
            assert_eq!(kernels_after_self_test(), ["sliced", "packed"]);
        })?;
    }
    Ok(())
}

/// The emulator refuses Hopper's PTX, as a driver might.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_hopper_without_its_kernels_keeps_the_portable_ones_and_cublaslt() -> Result<(), String> {
    let settings = [
        ("TINA_GPU_EMULATOR_CAPABILITY", "90"),
        ("TINA_GPU", "hopper"),
    ];
    with_gpu_where(&settings, || {
        assert_eq!(kernels_after_self_test(), [""; 0]);
        assert!(!has_launched("sliced_matmul"));
    })
}
