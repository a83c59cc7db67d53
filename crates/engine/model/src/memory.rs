//! Estimates the memory of a training pass from the shapes of the model and the micro-batch, with
//! or without activation checkpointing. See also `docs/configuration.md`.

use crate::{control_groups, decoder::Decoder, packed_rows::PackedRows};
use tina_model_files::{Result, lora::LoraConfig};

#[cfg(target_os = "macos")]
mod macos;

/// Returns the heap's free pages to the system. A process with a GPU keeps freed buffers for reuse,
/// which would include the host's copies of the weights after loading.
#[allow(unsafe_code, reason = "malloc_trim is a C function")]
pub(crate) fn release_free_heap() {
    // SAFETY: `malloc_trim` is thread-safe, and touches only memory that is free.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::malloc_trim(0);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassShape {
    /// The number of tokens that go through the model.
    pub rows: usize,
    /// The number of tokens whose log-probs are computed.
    pub targets: usize,
    /// The number of keys that each token attends to, summed over all tokens.
    pub seen: usize,
    /// The number of a teacher's top tokens at each target, or 0.
    pub top_k: usize,
}

impl PassShape {
    /// Returns the worst-case shape of a pass with `rows` tokens, from sequences of up to `longest`
    /// tokens.
    pub fn at_most(rows: usize, longest: usize) -> Self {
        Self {
            rows,
            targets: rows,
            seen: rows * longest,
            top_k: 0,
        }
    }

    pub fn for_rows(rows: &PackedRows, targets: usize) -> Self {
        let seen = |s: &crate::kernels::attention::Segment| s.len * (s.first() + s.len);
        Self {
            rows: rows.len(),
            targets,
            seen: rows.segments.iter().map(seen).sum(),
            top_k: 0,
        }
    }
}

/// The memory in bytes that a forward and a backward pass take on their device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassMemory {
    /// The frozen weights, in this device's layout.
    pub weights: usize,
    pub layers: usize,
    /// The activations of one layer, including its input.
    pub layer: usize,
    /// The size of one layer's input. With activation checkpointing, a layer saves nothing else.
    pub input: usize,
    /// The buffers that all layers share.
    pub working: usize,
    /// The logits of one chunk of targets, and the probabilities of all targets if they are saved.
    pub vocabulary: usize,
}

impl PassMemory {
    /// How many layers can save all their activations within a total budget of `bytes`.
    pub fn layers_saved(&self, bytes: usize) -> usize {
        let all = self.layers * self.layer;
        if bytes >= all {
            return self.layers;
        }
        // Checkpointed layers save only their inputs, and recomputing them needs the activation
        // memory of one layer.
        let least = self.activations(0);
        bytes.saturating_sub(least) / (self.layer - self.input).max(1)
    }

    /// The activation memory in bytes if `kept` layers save all activations and the rest are
    /// checkpointed.
    pub fn activations(&self, kept: usize) -> usize {
        let kept = kept.min(self.layers);
        let again = if kept < self.layers { self.layer } else { 0 };
        kept * self.layer + (self.layers - kept) * self.input + again
    }

    /// The memory of this pass if the process has already run the pass `largest`, whose scratch
    /// buffers stay allocated.
    pub fn after(&self, largest: &Self) -> Self {
        Self {
            working: self.working.max(largest.working),
            vocabulary: self.vocabulary.max(largest.vocabulary),
            ..*self
        }
    }

    /// The memory in bytes of a pass that saves nothing, excluding the weights.
    pub fn forward_only(&self) -> usize {
        self.working + self.vocabulary + self.layer
    }

    /// The memory in bytes, excluding the saved activations.
    pub fn without_activations(&self) -> usize {
        self.weights + self.working + self.vocabulary
    }
}

impl Decoder {
    /// Computes the memory for a training pass of the given `shape`, with the LoRA settings `lora`.
    pub fn pass_memory(&self, shape: &PassShape, lora: Option<&LoraConfig>) -> PassMemory {
        self.backend.pass_memory(self.config(), lora, shape)
    }

    /// Allocates `bytes` for the activations and working buffers of the next training passes, so that
    /// a larger pass doesn't have to replace the memory of a smaller one. Only Tina's CUDA backend
    /// needs this.
    ///
    /// # Errors
    /// Fails if the GPU is out of memory.
    pub fn reserve_training_memory(&self, bytes: usize) -> Result<()> {
        self.backend.reserve_training_memory(bytes)
    }

    /// Releases the GPU buffers of training passes, so that sampling can use the memory.
    pub fn free_training_memory(&self) {
        self.backend.free_training_memory();
    }

    /// Frees the KV cache of the workers that share this model, which recompute it when they continue.
    /// Returns false for Tina's own backends, whose cache only its engine can free.
    pub fn preempt_sequences(&self) -> bool {
        self.backend.preempt_sequences()
    }

    /// The number of bytes that could be allocated on the device now, or `None` if that is unknown.
    pub fn available_bytes(&self) -> Option<usize> {
        self.backend.available_bytes()
    }

    /// The total memory of the GPU, or `None` if the model is in host memory.
    pub fn gpu_bytes(&self) -> Option<usize> {
        self.backend.gpu_bytes()
    }
}

/// The available host memory in bytes: what the system can provide without swapping, capped by the
/// process's cgroup limits.
pub fn cpu_available() -> Option<usize> {
    let meminfo = std::fs::read_to_string("/proc/meminfo").ok();
    let system = meminfo.and_then(|text| meminfo_bytes(&text, "MemAvailable:"));
    #[cfg(target_os = "macos")]
    let system = system.or_else(macos::available_bytes);
    system.into_iter().chain(control_groups::available()).min()
}

/// The host memory in bytes that this process could have if no other program used any.
pub(crate) fn cpu_total() -> Option<usize> {
    let meminfo = std::fs::read_to_string("/proc/meminfo").ok();
    let system = meminfo.and_then(|text| meminfo_bytes(&text, "MemTotal:"));
    #[cfg(target_os = "macos")]
    let system = system.or_else(macos::total_bytes);
    system.into_iter().chain(control_groups::limit()).min()
}

fn meminfo_bytes(meminfo: &str, label: &str) -> Option<usize> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: usize = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_layers_are_kept_as_fit() {
        let memory = PassMemory {
            layers: 4,
            layer: 100,
            input: 10,
            ..PassMemory::default()
        };
        // The minimum is 4 inputs plus one layer for recomputation. Each saved layer adds 90 bytes.
        for (bytes, kept) in [
            (0, 0),
            (140, 0),
            (229, 0),
            (230, 1),
            (320, 2),
            (399, 2),
            (400, 4),
        ] {
            assert_eq!(memory.layers_saved(bytes), kept, "{bytes}");
            let takes = memory.activations(kept);
            assert!(takes <= bytes || kept == 0, "{takes} > {bytes}");
        }
        assert_eq!(memory.layers_saved(usize::MAX), 4);
        assert_eq!(memory.activations(9), 400);
    }

    #[test]
    fn the_host_reports_its_available_memory() {
        assert!(cpu_available().is_some_and(|bytes| bytes > 0));
        assert!(cpu_available() < cpu_total());
    }

    #[test]
    fn available_memory_is_read_in_bytes() {
        let text = "MemTotal:  24 kB\nMemFree: 1 kB\nMemAvailable:     2048 kB\n";
        assert_eq!(meminfo_bytes(text, "MemAvailable:"), Some(2 << 20));
        assert_eq!(meminfo_bytes("MemTotal: 24 kB\n", "MemAvailable:"), None);
    }
}
