//! Decoding steps as CUDA graphs, which one call launches.
//!
//! A new shape of step first runs without a graph. At that first run cuBLASLt chooses its algorithms and the driver
//! loads the kernels; neither is allowed while a stream is being captured, so the step is recorded only afterwards.

use std::collections::HashMap;

use super::{
    gpu::{Gpu, Graph},
    workspace::Step,
};
use tina_model_files::Result;

/// The most graphs that are stored.
const MAX_GRAPHS: usize = 64;

/// The step's arguments, the address of the first page, and whether the step uses an adapter.
pub(super) type Key = (Step, u64, bool);

/// The graphs of the steps that were recorded.
#[derive(Debug, Default)]
pub(super) struct CudaGraphCache {
    captured: HashMap<Key, Graph>,
    /// Whether a recording has failed. From then on every step runs without a graph.
    failed: bool,
}

impl CudaGraphCache {
    /// Forgets all graphs, because addresses in them are no longer valid.
    pub(super) fn clear(&mut self) {
        self.captured.clear();
    }

    /// Runs a step on `gpu`. `launch` makes its launches on the GPU that it is given; `recorder` is the same GPU with
    /// a stream for recording.
    pub(super) fn run<'a>(
        &mut self,
        [gpu, capture_gpu]: [&'a Gpu; 2],
        key: Key,
        mut launch: impl FnMut(&'a Gpu) -> Result<()>,
    ) -> Result<()> {
        if let Some(graph) = self.captured.get(&key) {
            return gpu.replay(graph);
        }
        launch(gpu)?;
        if self.failed {
            return Ok(());
        }
        match capture_gpu.capture(|| launch(capture_gpu)) {
            Ok(graph) => {
                if self.captured.len() >= MAX_GRAPHS {
                    self.captured.clear();
                }
                self.captured.insert(key, graph);
            }
            Err(error) => {
                self.failed = true;
                tracing::warn!(
                    "decoding goes on without CUDA graphs, which is slower for small batches: {error}"
                );
            }
        }
        Ok(())
    }
}
