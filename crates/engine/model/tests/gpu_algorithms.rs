//! Tests matmuls whose cuBLASLt algorithm passes the check, but fails when it runs.

use tina_gpu_emulator::with_gpu_where;
use tina_model::{
    Adapter, Decoder, Device, DeviceName, KvCache, LoadOptions, MapWeights, ModelConfig, ModelError,
};

use crate::gpu::{config, tokens};

const ALGORITHMS: &str = "TINA_GPU_EMULATOR_FAILING_ALGORITHMS";
const ROWS: &str = "TINA_GPU_EMULATOR_FAILING_ROWS";
const STATUS: &str = "TINA_GPU_EMULATOR_FAILING_STATUS";

struct Model {
    decoder: Decoder,
    adapter: Adapter,
}

impl Model {
    fn load(device: DeviceName) -> Self {
        let config = ModelConfig {
            hidden_size: 64,
            intermediate_size: 128,
            layers: 1,
            ..config("llama", 64, 3)
        };
        let weights = MapWeights::random(&config, 1).unwrap();
        let options = LoadOptions {
            dtype: tina_model::Dtype::Bf16,
            ..LoadOptions::for_training(Device::open(device).unwrap())
        };
        Self {
            decoder: Decoder::load(&config, &weights, &options).unwrap(),
            adapter: Adapter::random(4, &config, 3).unwrap(),
        }
    }

    fn on_gpu() -> Self {
        Self::load(DeviceName::Cuda(0))
    }

    /// Returns the log-probs of the first `rows` tokens of a text, from one training pass.
    fn log_probs(&self, rows: usize) -> Result<Vec<f32>, ModelError> {
        let text = tokens(rows + 1, 1);
        let mut packed = tina_model::PackedRows::new();
        let targets = packed.push_group(&text[..1], &[&text[1..]]).concat();
        assert_eq!(packed.len(), rows);

        let decoder = &self.decoder;
        let mut saved = decoder.forward(&packed, Some(&self.adapter), &Default::default())?;
        let found = decoder.log_probs(&mut saved, &targets, &tina_model::Distribution::FULL)?;
        Ok(found.iter().map(|token| token.logprob).collect())
    }

    /// Checks the longest pass against the CPU, and returns whether the others have the same bits.
    fn is_batch_invariant(&self, longest: usize, others: &[usize]) -> bool {
        let found = self.log_probs(longest).unwrap();
        let expected = Self::load(DeviceName::Cpu).log_probs(longest).unwrap();
        for (found, expected) in found.iter().zip(expected) {
            assert!((found - expected).abs() < 0.05, "{found} for {expected}");
        }
        let is_same = |&rows: &usize| self.log_probs(rows).unwrap() == found[..rows];
        others.iter().all(is_same)
    }

    fn assert_invariant_without_warning(&self, longest: usize, others: &[usize]) {
        assert!(self.is_batch_invariant(longest, others));
        assert_eq!(self.decoder.device_warning(), "");
    }

    /// Returns the logits of three equal decoding steps. A CUDA graph would replay the later ones.
    fn decode(&self) -> [Vec<f32>; 3] {
        self.decode_in(&mut self.decoder.new_cache(1, 64).unwrap())
    }

    fn decode_in(&self, cache: &mut KvCache) -> [Vec<f32>; 3] {
        let (decoder, adapter) = (&self.decoder, Some(&self.adapter));
        cache.release(0);
        cache.change_adapter();
        let prompts = decoder.prefill(cache, &[&tokens(5, 1)], adapter);
        let (prompt, _) = &prompts.unwrap()[0];
        [(); 3].map(|()| {
            let mut logits = Vec::new();
            cache.release(0);
            cache.attach(0, prompt).unwrap();
            decoder
                .advance(cache, &mut [], &[(0, &[7])], adapter, &mut logits)
                .unwrap();
            logits
        })
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_next_algorithm_serves_every_batch_size() -> Result<(), String> {
    with_gpu_where(&[(ALGORITHMS, "2")], || {
        Model::on_gpu().assert_invariant_without_warning(260, &[1, 20]);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_failed_execution_is_not_taken_for_a_lack_of_memory_if_plenty_is_free() -> Result<(), String> {
    with_gpu_where(&[(ALGORITHMS, "1"), (STATUS, "13")], || {
        Model::on_gpu().assert_invariant_without_warning(20, &[1]);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn an_algorithm_that_fails_for_many_rows_gets_them_in_chunks() -> Result<(), String> {
    with_gpu_where(&[(ALGORITHMS, "1"), (ROWS, "257-100000")], || {
        // The second long pass uses the cached plan.
        Model::on_gpu().assert_invariant_without_warning(300, &[300, 20]);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn few_rows_get_an_algorithm_for_their_exact_shape_and_a_warning() -> Result<(), String> {
    with_gpu_where(&[(ALGORITHMS, "4"), (ROWS, "1-16")], || {
        let model = Model::on_gpu();
        model.assert_invariant_without_warning(40, &[20]);
        assert!(!model.is_batch_invariant(40, &[16]));
        let warning = model.decoder.device_warning();
        assert_eq!(warning.matches("batch-invariant").count(), 1, "{warning}");

        // A heartbeat gets the warning, and a later ready message doesn't repeat it.
        assert_eq!(tina_base::late_warnings::take(), [warning]);
        assert_eq!(model.decoder.take_warning(), "");
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn one_row_has_the_bits_of_a_batch_on_a_b200() -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU_EMULATOR_CAPABILITY", "100")], || {
        let model = Model::on_gpu();
        let logits = |prompts: &[&[u32]]| {
            let mut cache = model.decoder.new_cache(2, 64).unwrap();
            let found = model.decoder.prefill(&mut cache, prompts, None);
            found.unwrap().swap_remove(0).1
        };
        assert_eq!(logits(&[&[3, 4]]), logits(&[&[3, 4], &[5, 6]]));
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn an_algorithm_that_fails_in_a_capture_is_kept_without_the_graph() -> Result<(), String> {
    let capture = ("TINA_GPU_EMULATOR_FAILING_IN_CAPTURE", "1");
    with_gpu_where(&[(ALGORITHMS, "1"), capture], || {
        let model = Model::on_gpu();
        let [first, second, third] = model.decode();
        assert!(first == second && second == third);
        assert_eq!(model.decoder.device_warning(), "");
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_graph_replays_the_algorithm_that_has_run() -> Result<(), String> {
    with_gpu_where(&[(ALGORITHMS, "1"), (ROWS, "1-1")], || {
        let [first, second, third] = Model::on_gpu().decode();
        assert!(first == second && second == third);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn one_failed_capture_does_not_end_the_use_of_graphs() -> Result<(), String> {
    // A kernel that is wrong only in a graph shows which steps are replayed.
    let settings = [
        ("TINA_GPU_EMULATOR_FAILING_GRAPHS", "1"),
        ("TINA_GPU_EMULATOR_SPOIL", "rms_norm:sign:graph"),
    ];
    with_gpu_where(&settings, || {
        let mut model = Model::on_gpu();
        let [eager, again, _] = model.decode();
        assert!(eager == again);

        // Another rank needs other graphs.
        model.adapter = Adapter::random(24, model.decoder.config(), 4).unwrap();
        let [eager, replayed, _] = model.decode();
        assert!(eager != replayed);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_graph_is_replayed_with_the_next_adapter() -> Result<(), String> {
    // A kernel that is wrong only in a graph shows which steps are replayed.
    with_gpu_where(
        &[("TINA_GPU_EMULATOR_SPOIL", "rms_norm:sign:graph")],
        || {
            let mut model = Model::on_gpu();
            let mut cache = model.decoder.new_cache(1, 64).unwrap();
            let [_, with_old_adapter, _] = model.decode_in(&mut cache);
            model.adapter = Adapter::random(4, model.decoder.config(), 4).unwrap();
            let [first, ..] = model.decode_in(&mut cache);

            let mut fresh = Model::on_gpu();
            fresh.adapter = model.adapter.clone();
            let [eager, replayed, _] = fresh.decode();
            assert!(first == replayed);
            assert!(first != eager && first != with_old_adapter);
        },
    )
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn the_best_algorithm_gets_its_workspace() -> Result<(), String> {
    with_gpu_where(&[("TINA_GPU_EMULATOR_BEST_WORKSPACE", "4194304")], || {
        let model = Model::on_gpu();
        let before = model.decoder.available_bytes().unwrap();
        model.assert_invariant_without_warning(20, &[1]);
        assert!(before - model.decoder.available_bytes().unwrap() > 4 << 20);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_matmul_that_no_algorithm_runs_is_named_with_a_remedy() -> Result<(), String> {
    with_gpu_where(&[(ALGORITHMS, "8")], || {
        let error = Model::on_gpu().log_probs(20).unwrap_err().to_string();
        assert!(
            error.contains("8 algorithms runs a matmul of 20 rows"),
            "{error}"
        );
        assert!(error.contains("model.backend=torch"), "{error}");
    })
}
