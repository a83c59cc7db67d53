//! Measures how much of its GPU's memory and memory bandwidth the engine uses.

use std::{sync::atomic::Ordering, time::Duration};

use tina_model::Adapter;

use super::{Engine, rows::BatchRows};

impl Engine {
    /// Records a pass without prefill, unless the GPU's bandwidth is unknown.
    pub(super) fn record_bandwidth(&self, batch: &BatchRows, elapsed: Duration) {
        let Some(work) = self.decoder.work() else {
            return;
        };
        let Some(peak) = work.peak else {
            return;
        };

        let lengths = Vec::from_iter(batch.rows.iter().map(|row| self.cache.len(row.slot)));
        let lora = self.adapter.weights().map(Adapter::config);
        let nanos_at_peak = 1e9 * work.decoding_bytes(lora, &lengths) / peak.bandwidth;

        let mut time = self.gauges.lock_decoding_time();
        time.nanos += elapsed.as_nanos() as u64;
        time.nanos_at_peak += nanos_at_peak.ceil() as u64;
    }

    /// Raises the peak to the GPU's current memory use. Asking the driver after every pass would slow
    /// down decoding, so this asks only if the KV cache was resized, or the peak was taken.
    pub(super) fn record_gpu_memory(&mut self) {
        if self.decoder.work().is_none() {
            return;
        }
        let peak = &self.gauges.peak_gpu_bytes;
        let cache_bytes = self.cache.bytes();
        if cache_bytes == self.measured_cache_bytes && peak.load(Ordering::Relaxed) > 0 {
            return;
        }

        self.measured_cache_bytes = cache_bytes;
        if let Some(used) = self.decoder.used_gpu_bytes() {
            peak.fetch_max(used, Ordering::Relaxed);
        }
    }
}
