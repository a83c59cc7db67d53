//! CUDA graphs for decode steps, so that one call launches all kernels of a step.
//!
//! A step with a new shape first runs eagerly. During that run cuBLASLt chooses its algorithms and
//! the driver loads the kernels. Neither is allowed during stream capture, so the graph is captured
//! afterwards.

use std::collections::HashMap;

use crate::cuda::{
    driver::{Gpu, Graph},
    passes::workspace::Step,
};
use tina_model_files::Result;

/// The cache is cleared when it reaches this many graphs.
const MAX_GRAPHS: usize = 256;

/// A graph is identified by the step's arguments, and whether an adapter is used.
pub(crate) type Key = (Step, bool);

/// The CUDA graphs that have been captured, by decode step.
#[derive(Debug, Default)]
pub(crate) struct CudaGraphCache {
    /// A step whose capture has failed has no graph, and runs eagerly. Other steps still get one,
    /// because the cause may be one matmul's shape, or a brief shortage of memory.
    captured: HashMap<Key, Option<Graph>>,
    has_warned: bool,
}

impl CudaGraphCache {
    /// Drops all graphs. This must be called when addresses in them become invalid.
    pub(crate) fn clear(&mut self) {
        self.captured.clear();
    }

    /// Runs a decode step on `gpu`, by replaying its graph if there is one. `launch` launches the
    /// step's kernels on the GPU that it receives, and `capture_gpu` is the same GPU with a stream
    /// for capturing.
    pub(crate) fn run<'a>(
        &mut self,
        [gpu, capture_gpu]: [&'a Gpu; 2],
        key: Key,
        mut launch: impl FnMut(&'a Gpu) -> Result<()>,
    ) -> Result<()> {
        if gpu.is_timing() {
            return launch(gpu);
        }
        match self.captured.get(&key) {
            Some(Some(graph)) => return gpu.replay(graph),
            Some(None) => return launch(gpu),
            None => launch(gpu)?,
        }
        if !gpu.uses_graphs() {
            return Ok(());
        }

        let graph = capture_gpu.capture(|| launch(capture_gpu));
        if let Err(error) = &graph
            && !self.has_warned
        {
            self.has_warned = true;
            tracing::warn!(
                "CUDA graph capture failed, so such decoding steps run without a CUDA graph, \
                 which is slower for small batches: {error}"
            );
        }
        if self.captured.len() >= MAX_GRAPHS {
            self.captured.clear();
        }
        self.captured.insert(key, graph.ok());
        Ok(())
    }
}
