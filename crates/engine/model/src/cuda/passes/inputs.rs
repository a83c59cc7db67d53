//! Uploads the inputs of sampling passes. Most of them are page tables, which rarely change.

use std::{mem, ops::Range};

use tina_model_files::Result;

use crate::cuda::driver::{Buffer, Gpu, Pinned};

/// Starting another copy takes about as long as copying this many words.
const MAX_GAP: usize = 4096;

#[derive(Debug)]
pub(super) struct Inputs {
    on_gpu: Buffer<i32>,
    staging: Pinned,
    /// The words of the last upload, or none if it has failed.
    uploaded: Vec<i32>,
}

/// Uploads like [`Inputs::upload`], after making room for `words`.
pub(super) fn upload(
    gpu: &Gpu,
    place: &mut Option<Inputs>,
    words: Vec<i32>,
    tables: usize,
) -> Result<u64> {
    let inputs = match place.take().filter(|held| held.on_gpu.len() >= words.len()) {
        Some(inputs) => inputs,
        None => Inputs::new(gpu, words.len().next_power_of_two())?,
    };
    place.insert(inputs).upload(gpu, words, tables)
}

impl Inputs {
    fn new(gpu: &Gpu, len: usize) -> Result<Self> {
        Ok(Self {
            on_gpu: Buffer::new(gpu, len)?,
            staging: Pinned::new(gpu, len)?,
            uploaded: Vec::new(),
        })
    }

    /// Starts copying `words` to the GPU, and returns their address there. Kernels may overwrite those
    /// before `tables`, where the page tables begin.
    fn upload(&mut self, gpu: &Gpu, mut words: Vec<i32>, tables: usize) -> Result<u64> {
        let ranges = changed_ranges(&mem::take(&mut self.uploaded), &words, tables);
        self.staging.upload(gpu, &words, &ranges, &self.on_gpu)?;
        // No page has this number, so the next upload can't take an overwritten word for unchanged.
        words[..tables].fill(i32::MIN);
        self.uploaded = words;
        Ok(self.on_gpu.at(0))
    }
}

/// Returns ranges that cover the first `always` words of `new`, and all that differ from `old`.
fn changed_ranges(old: &[i32], new: &[i32], always: usize) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut current = 0..always;
    for (index, word) in new.iter().enumerate().skip(always) {
        if old.get(index) == Some(word) {
            continue;
        }
        if index - current.end > MAX_GAP {
            ranges.push(current);
            current = index..index;
        }
        current.end = index + 1;
    }
    ranges.push(current);
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(old: &[i32], new: &[i32]) -> Vec<(usize, usize)> {
        let ranges = changed_ranges(old, new, 10).into_iter();
        ranges.map(|range| (range.start, range.end)).collect()
    }

    #[test]
    fn only_changed_page_tables_are_uploaded() {
        let old = vec![7; 20_000];
        assert_eq!(bounds(&old, &old), [(0, 10)]);

        let mut new = old.clone();
        for index in [100, 9_000, 9_050] {
            new[index] = 8;
        }
        assert_eq!(bounds(&old, &new), [(0, 101), (9_000, 9_051)]);
        assert_eq!(bounds(&old[..15_000], &old), [(0, 10), (15_000, 20_000)]);
        assert_eq!(bounds(&[], &old), [(0, 20_000)]);
    }
}
