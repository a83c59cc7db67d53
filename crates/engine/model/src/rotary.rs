//! The rotary position embedding (RoPE). Both backends use cosines and sines that are computed
//! here, on the CPU.

use tina_model_files::config::{ModelConfig, QueryScaling, RopeVariant};

use crate::kernels::thread_pool;

/// The sines and cosines of this many positions take a few microseconds.
const ROWS_PER_TASK: usize = 4;

/// The RoPE frequencies of a model. Sliding-window layers may have their own configuration.
#[derive(Debug)]
pub(crate) struct RotaryEmbedding {
    rotations: Vec<RopeVariant>,
    query_scaling: Option<QueryScaling>,
}

impl RotaryEmbedding {
    pub(crate) fn new(config: &ModelConfig) -> Self {
        Self {
            rotations: config.rope_variants(),
            query_scaling: config.query_scaling,
        }
    }

    /// Computes the RoPE angles at `positions`, for each of [`ModelConfig::rope_variants`].
    pub(crate) fn angles(&self, positions: &[u32]) -> Vec<RopeAngles> {
        let rope = self.rotations.iter().map(|rotation| {
            let keys = CosSin::new(rotation, positions, |_| 1.0);
            let scaling = self.query_scaling.as_ref();
            let queries = scaling.map(|s| CosSin::new(rotation, positions, |p| s.at(p)));
            RopeAngles { keys, queries }
        });
        rope.collect()
    }
}

/// The RoPE cosines and sines of a pass's tokens, `[rows, rotary_dim / 2]`.
#[derive(Debug)]
pub(crate) struct CosSin {
    pub(crate) rows: usize,
    pub(crate) cos: Vec<f32>,
    pub(crate) sin: Vec<f32>,
}

impl CosSin {
    /// Computes the cosines and sines at `positions`. `scale` gives an extra factor for each
    /// position.
    fn new(rotation: &RopeVariant, positions: &[u32], scale: impl Fn(u32) -> f32 + Sync) -> Self {
        let half = rotation.frequencies.len();
        let mut cos = vec![0.0; positions.len() * half];
        let mut sin = cos.clone();
        let mut rows: Vec<_> = cos
            .chunks_mut(half.max(1))
            .zip(sin.chunks_mut(half.max(1)))
            .collect();
        thread_pool::for_each_chunk(&mut rows, ROWS_PER_TASK, |task, rows| {
            for ((cos, sin), position) in rows.iter_mut().zip(&positions[task * ROWS_PER_TASK..]) {
                let factor = rotation.factor * scale(*position);
                for (index, frequency) in rotation.frequencies.iter().enumerate() {
                    // The angle is rounded to f32 as in `transformers`, but its cosine and sine are
                    // computed in f64.
                    let angle = f64::from(*position as f32 * frequency);
                    cos[index] = angle.cos() as f32 * factor;
                    sin[index] = angle.sin() as f32 * factor;
                }
            }
        });
        Self {
            rows: positions.len(),
            cos,
            sin,
        }
    }
}

/// The RoPE angles of a pass's queries and keys, for all layers with the same RoPE configuration.
#[derive(Debug)]
pub(crate) struct RopeAngles {
    pub(crate) keys: CosSin,
    /// The angles of queries, if they differ from those of keys.
    pub(crate) queries: Option<CosSin>,
}

impl RopeAngles {
    pub(crate) fn queries(&self) -> &CosSin {
        self.queries.as_ref().unwrap_or(&self.keys)
    }
}
