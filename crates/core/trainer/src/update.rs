//! Applies an optimizer step where the gradient is: on its GPU if that has room, and else on the host.
//! Both give the same bits.

use std::sync::Arc;

use tina_model::{Adapter, GpuGradient, GpuMoments, Gradients, ModelConfig, ModelError};

use crate::{
    AdamW, Optimizer, TrainError,
    adamw::{Moments, clip_scale, global_norm, zeros_like},
};

/// The optimizer's state, wherever the last step has left it. Clones share their memory.
#[derive(Clone, Debug)]
pub(crate) enum StoredMoments {
    Host(Moments),
    Gpu {
        updates: u64,
        moments: Arc<GpuMoments>,
    },
}

impl StoredMoments {
    pub(crate) fn updates(&self) -> u64 {
        match self {
            Self::Host(Moments { updates, .. }) | Self::Gpu { updates, .. } => *updates,
        }
    }

    pub(crate) fn to_host(&self) -> Result<Moments, ModelError> {
        match self {
            Self::Host(moments) => Ok(moments.clone()),
            Self::Gpu { updates, moments } => {
                let [first, second] = moments.to_tensors()?;
                Ok(Moments {
                    updates: *updates,
                    first,
                    second,
                })
            }
        }
    }
}

/// The result of an optimizer step.
pub(crate) struct Updated {
    pub(crate) adapter: Adapter,
    pub(crate) moments: StoredMoments,
    /// The gradient's norm before clipping.
    pub(crate) norm: f64,
}

/// An optimizer step, with the state before it.
pub(crate) struct Update<'a> {
    pub(crate) optimizer: Optimizer,
    pub(crate) offload: bool,
    pub(crate) adapter: &'a Adapter,
    pub(crate) moments: &'a StoredMoments,
}

impl Update<'_> {
    pub(crate) fn apply(
        &self,
        mut gradients: Gradients,
        model: &ModelConfig,
    ) -> Result<Updated, TrainError> {
        let Some(gradient) = gradients.on_gpu(self.adapter, model)? else {
            return self.on_host(gradients, None);
        };

        // The norm always comes from the GPU, so that free memory can't change its rounding.
        let norm = finite(gradient.norm()?)?;
        if let Optimizer::AdamW(adamw) = &self.optimizer
            && !self.offload
            && gradient.has_room_for_moments()
        {
            match self.on_gpu(adamw, &gradient, norm) {
                Err(error) if error.is_out_of_memory() => {}
                result => return Ok(result?),
            }
        }
        self.on_host(gradients, Some(norm))
    }

    fn on_gpu(
        &self,
        adamw: &AdamW,
        gradient: &GpuGradient<'_>,
        norm: f64,
    ) -> Result<Updated, ModelError> {
        let old = match self.moments {
            StoredMoments::Gpu { moments, .. } => Arc::clone(moments),
            StoredMoments::Host(host) => {
                Arc::new(gradient.upload_moments(&host.first, &host.second)?)
            }
        };
        let updates = self.moments.updates() + 1;
        let coefficients = adamw.coefficients(updates, clip_scale(norm, adamw.max_grad_norm));
        let (adapter, moments) = gradient.adamw(&coefficients, &old)?;
        let moments = Arc::new(moments);
        Ok(Updated {
            adapter,
            moments: StoredMoments::Gpu { updates, moments },
            norm,
        })
    }

    fn on_host(&self, gradients: Gradients, norm: Option<f64>) -> Result<Updated, TrainError> {
        let parameters = self.adapter.parameters();
        let (norm, gradients) = match (norm, gradients.into_tensors(self.adapter)?) {
            (Some(norm), Some(gradients)) => (norm, gradients),
            (None, Some(gradients)) => (finite(global_norm(&gradients)?)?, gradients),
            // All sequences had weight 0, so the gradient is zero.
            (_, None) => (0.0, zeros_like(&parameters)?),
        };

        let scale = clip_scale(norm, self.optimizer.max_grad_norm());
        let mut moments = self.moments.to_host()?;
        let updated = match &self.optimizer {
            Optimizer::AdamW(adamw) => moments.update(adamw, &parameters, &gradients, scale)?,
            Optimizer::Muon(muon) => muon.update(&mut moments, &parameters, &gradients, scale)?,
        };
        Ok(Updated {
            adapter: self.adapter.with_parameters(updated)?,
            moments: StoredMoments::Host(moments),
            norm,
        })
    }
}

fn finite(norm: f64) -> Result<f64, TrainError> {
    if norm.is_finite() {
        Ok(norm)
    } else {
        Err(TrainError::InfiniteGradient { norm })
    }
}

#[cfg(test)]
mod tests;
