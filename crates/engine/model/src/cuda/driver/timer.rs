//! Times single launches with CUDA events, for the workbench.

use std::fmt::Display;

use cudarc::driver::{CudaEvent, sys};
use tina_model_files::Result;

use super::{Buffer, Gpu, Work};
use crate::lock;

/// The launches since [`Gpu::time_launches`] began.
#[derive(Debug)]
pub(super) struct Timer {
    /// Overwriting this memory empties the L2 cache. It also keeps the GPU busy while the host queues
    /// the launch, so the events don't include the host's latency.
    cache_filler: Buffer<u8>,
    launches: Vec<PendingLaunch>,
}

#[derive(Debug)]
struct PendingLaunch {
    name: String,
    work: Work,
    start: CudaEvent,
    end: CudaEvent,
}

#[derive(Clone, Debug)]
pub(crate) struct TimedLaunch {
    pub(crate) name: String,
    pub(crate) work: Work,
    pub(crate) seconds: f64,
}

impl Gpu {
    /// Runs `work`, and times each of its launches with a cold cache. CUDA graphs aren't used meanwhile.
    pub(crate) fn time_launches<T>(
        &self,
        work: impl FnOnce() -> T,
    ) -> Result<(T, Vec<TimedLaunch>)> {
        let attribute = sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_L2_CACHE_SIZE;
        let cache_bytes = self.stream.context().attribute(attribute)? as usize;
        *lock(&self.dispatch.timer) = Some(Timer {
            cache_filler: Buffer::new(self, 4 * cache_bytes)?,
            launches: Vec::new(),
        });
        let result = work();
        let timer = lock(&self.dispatch.timer).take();

        self.wait()?;
        let mut timed = Vec::new();
        for launch in timer.into_iter().flat_map(|timer| timer.launches) {
            timed.push(TimedLaunch {
                seconds: f64::from(launch.start.elapsed_ms(&launch.end)?) / 1e3,
                name: launch.name,
                work: launch.work,
            });
        }
        Ok((result, timed))
    }

    pub(crate) fn is_timing(&self) -> bool {
        lock(&self.dispatch.timer).is_some()
    }

    /// Calls `launch`, between two events if launches are being timed.
    pub(crate) fn timed(
        &self,
        name: impl Display,
        work: Work,
        launch: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut guard = lock(&self.dispatch.timer);
        let Some(timer) = &mut *guard else {
            drop(guard);
            return launch();
        };

        self.zero(timer.cache_filler.at(0), timer.cache_filler.len())?;
        let with_timing = Some(sys::CUevent_flags::CU_EVENT_DEFAULT);
        let start = self.stream.record_event(with_timing)?;
        launch()?;
        let end = self.stream.record_event(with_timing)?;
        timer.launches.push(PendingLaunch {
            name: name.to_string(),
            work,
            start,
            end,
        });
        Ok(())
    }
}
