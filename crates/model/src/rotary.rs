//! The angles of the rotary embedding. Both kinds of device get them from the CPU.

use tina_model_files::config::{ModelConfig, QueryScaling, Rotation};

/// The rotary embedding of a model.
#[derive(Debug)]
pub(crate) struct RotaryEmbedding {
    rotations: Vec<Rotation>,
    query_scaling: Option<QueryScaling>,
}

impl RotaryEmbedding {
    pub(crate) fn new(config: &ModelConfig) -> Self {
        Self {
            rotations: config.rotations(),
            query_scaling: config.query_scaling,
        }
    }

    /// The angles by which rows at `positions` are rotated, for each of [`ModelConfig::rotations`].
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

/// The cosines and sines of a pass's rows, `[rows, rotary_dim / 2]`.
#[derive(Debug)]
pub(crate) struct CosSin {
    pub(crate) rows: usize,
    pub(crate) cos: Vec<f32>,
    pub(crate) sin: Vec<f32>,
}

impl CosSin {
    /// The angles of rows at `positions`. `scale` is an additional factor for each position.
    fn new(rotation: &Rotation, positions: &[u32], scale: impl Fn(u32) -> f32) -> Self {
        let (mut cos, mut sin) = (Vec::new(), Vec::new());
        for position in positions {
            let factor = rotation.factor * scale(*position);
            for frequency in &rotation.frequencies {
                // The angle is rounded to f32 as in `transformers`. Its cosine and sine are exact.
                let angle = f64::from(*position as f32 * frequency);
                cos.push(angle.cos() as f32 * factor);
                sin.push(angle.sin() as f32 * factor);
            }
        }
        Self {
            rows: positions.len(),
            cos,
            sin,
        }
    }
}

/// The angles by which a pass rotates queries and keys, in layers with the same rotation.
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
