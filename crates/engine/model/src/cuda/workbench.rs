//! Times single operations for `tina-bench gpu`.

use std::sync::Arc;

use tina_model_files::{ModelConfig, Result};

use super::{Gpu, driver::timer::TimedLaunch, ops::STANDALONE_CASES};
use crate::Device;

/// All launches of one kernel with one size.
#[derive(Clone, Debug, PartialEq)]
pub struct OperationTime {
    pub name: String,
    pub launches: usize,
    /// The median duration of a launch.
    pub seconds: f64,
    /// The least bytes and FLOPs that a launch needs.
    pub bytes: usize,
    pub flops: usize,
}

/// A GPU with one variant of the kernels.
#[derive(Debug)]
pub struct Workbench {
    gpu: Arc<Gpu>,
}

impl Workbench {
    /// With a `variant`, each kernel `NAME__VARIANT` replaces `NAME`. The variant `portable` leaves out
    /// the kernels for Hopper.
    ///
    /// # Errors
    /// Fails if no kernel has this variant.
    pub fn new(gpu: &Arc<Gpu>, variant: Option<&str>) -> Result<Self> {
        let gpu = match variant {
            Some(variant) => gpu.with_variant(variant)?,
            None => Arc::clone(gpu),
        };
        Ok(Self { gpu })
    }

    /// Models that are loaded on this device use the variant.
    pub fn device(&self) -> Device {
        Device::Cuda(Arc::clone(&self.gpu))
    }

    /// Runs `work`, and times what it launches with CUDA events and a cold cache.
    ///
    /// # Errors
    /// Fails if a CUDA call fails.
    pub fn time<T>(&self, work: impl FnOnce() -> T) -> Result<(T, Vec<OperationTime>)> {
        let (result, launches) = self.gpu.time_launches(work)?;
        Ok((result, summarize(launches)))
    }

    /// Runs the operations that no pass launches, and returns the relative error of each.
    ///
    /// # Errors
    /// Fails if a CUDA call fails.
    pub fn run_standalone_cases(&self, config: &ModelConfig) -> Result<Vec<(&'static str, f32)>> {
        let cases = STANDALONE_CASES.iter();
        cases
            .map(|(name, case)| Ok((*name, case(&self.gpu, config)?)))
            .collect()
    }
}

/// Groups launches by kernel and size, in the order in which each first ran.
fn summarize(launches: Vec<TimedLaunch>) -> Vec<OperationTime> {
    let mut groups: Vec<(TimedLaunch, Vec<f64>)> = Vec::new();
    for launch in launches {
        let is_alike = |first: &TimedLaunch| first.name == launch.name && first.work == launch.work;
        match groups.iter_mut().find(|(first, _)| is_alike(first)) {
            Some((_, seconds)) => seconds.push(launch.seconds),
            None => groups.push((launch.clone(), vec![launch.seconds])),
        }
    }

    let mut times = Vec::new();
    for (first, mut seconds) in groups {
        seconds.sort_by(f64::total_cmp);
        times.push(OperationTime {
            name: first.name,
            launches: seconds.len(),
            seconds: seconds[seconds.len() / 2],
            bytes: first.work.bytes,
            flops: first.work.flops,
        });
    }
    times
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cuda::driver::Work;

    #[test]
    fn each_size_of_a_kernel_gets_its_own_median() {
        let launch = |(bytes, seconds)| TimedLaunch {
            name: "copy".into(),
            work: Work::bytes(bytes),
            seconds,
        };
        let times = summarize([(8, 9.0), (16, 5.0), (8, 1.0), (8, 2.0)].map(launch).into());
        let found: Vec<_> = times
            .iter()
            .map(|time| (time.bytes, time.launches, time.seconds))
            .collect();
        assert_eq!(found, [(8, 3, 2.0), (16, 1, 5.0)]);
    }
}
