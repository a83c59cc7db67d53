//! Short causal convolutions, in which each channel sees its last few tokens.

use crate::{
    attention::Segment,
    dispatch, math,
    thread_pool::{self, Shared},
};

/// The number of channels that one task of the backward pass computes.
const CHANNELS: usize = 256;

#[derive(Clone, Debug)]
pub struct Convolution {
    /// Whether SiLU follows the convolution.
    silu: bool,
    /// The kernel as `[taps, channels]`. The last tap applies to the current token.
    weight: Vec<f32>,
    taps: usize,
}

dispatch!(
    /// Adds the elementwise product of `x` and `weight` to `out`.
    fn add_product(x: &[f32], weight: &[f32], out: &mut [f32]) {
        for ((out, x), weight) in out.iter_mut().zip(x).zip(weight) {
            *out = x.mul_add(*weight, *out);
        }
    }
);

dispatch!(
    fn silu(x: &mut [f32]) {
        for x in x {
            *x /= 1.0 + math::exp(-*x);
        }
    }
);

dispatch!(
    /// Backpropagates through SiLU in place: given `d`, the gradient of `silu(x)`, overwrites `x`
    /// with the gradient of `x`.
    fn silu_slope(x: &mut [f32], d: &[f32]) {
        for (x, d) in x.iter_mut().zip(d) {
            let sigmoid = 1.0 / (1.0 + math::exp(-*x));
            *x = d * sigmoid * (1.0 + *x * (1.0 - sigmoid));
        }
    }
);

/// Returns, for each row of a packed batch, the previous row of the same sequence.
pub fn previous_rows(segments: &[Segment]) -> Vec<Option<usize>> {
    let mut previous = Vec::new();
    for segment in segments {
        let prompt = segment.prompt();
        previous.resize(segment.start, None);
        previous.push(prompt.map(|(start, len)| start + len - 1));
        previous.extend((segment.start..segment.start + segment.len - 1).map(Some));
    }
    previous
}

/// The row that is `back` tokens before `row`.
fn row_before(previous: &[Option<usize>], row: usize, back: usize) -> Option<usize> {
    (0..back).try_fold(row, |row, _| previous[row])
}

impl Convolution {
    /// Creates a causal depthwise convolution. `weight` has the shape `[channels, taps]`, where
    /// `taps` is the kernel size.
    pub fn new(weight: &[f32], taps: usize) -> Self {
        let channels = weight.len() / taps;
        let by_tap = (0..taps).flat_map(|tap| (0..channels).map(move |c| weight[c * taps + tap]));
        Self {
            silu: false,
            weight: by_tap.collect(),
            taps,
        }
    }

    /// Applies SiLU to the result of the convolution.
    #[must_use]
    pub fn with_silu(self) -> Self {
        Self { silu: true, ..self }
    }

    /// The number of earlier tokens that each output depends on.
    pub fn history(&self) -> usize {
        self.taps - 1
    }

    pub fn channels(&self) -> usize {
        self.weight.len() / self.taps
    }

    /// The per-channel convolution weights for the input that is `back` tokens before the current
    /// token.
    fn tap(&self, back: usize) -> &[f32] {
        let at = (self.taps - 1 - back) * self.channels();
        &self.weight[at..at + self.channels()]
    }

    /// Computes the convolution into `out`, which has the shape `[rows, channels]`. `input(row,
    /// back)` must return the input vector `back` tokens before `row`, or `None` if that is before
    /// the start of the sequence.
    pub fn run<'a>(
        &self,
        input: impl Fn(usize, usize) -> Option<&'a [f32]> + Sync,
        out: &mut [f32],
    ) {
        thread_pool::for_each_chunk(out, self.channels(), |row, out| {
            self.sum(|back| input(row, back), out);
            if self.silu {
                silu(out);
            }
        });
    }

    /// Computes the convolution for one token, before any SiLU is applied.
    fn sum<'a>(&self, input: impl Fn(usize) -> Option<&'a [f32]>, out: &mut [f32]) {
        out.fill(0.0);
        for back in (0..self.taps).rev() {
            if let Some(x) = input(back) {
                add_product(x, self.tap(back), out);
            }
        }
    }

    /// Applies [`Convolution::run`] to the rows `x` of a packed training batch. `previous` comes
    /// from [`previous_rows`].
    pub fn forward(&self, x: &[f32], previous: &[Option<usize>], out: &mut [f32]) {
        self.run(|row, back| self.input(x, previous, row, back), out);
    }

    fn input<'a>(
        &self,
        x: &'a [f32],
        previous: &[Option<usize>],
        row: usize,
        back: usize,
    ) -> Option<&'a [f32]> {
        let at = row_before(previous, row, back)? * self.channels();
        Some(&x[at..at + self.channels()])
    }

    /// The gradient of [`Convolution::forward`] with respect to x. `d_out` is overwritten.
    pub fn backward(
        &self,
        x: &[f32],
        previous: &[Option<usize>],
        d_out: &mut [f32],
        d_x: &mut [f32],
    ) {
        let channels = self.channels();
        let through_silu = |row: usize, d: &mut [f32]| {
            let mut sum = vec![0.0; channels];
            self.sum(|back| self.input(x, previous, row, back), &mut sum);
            silu_slope(&mut sum, d);
            d.copy_from_slice(&sum);
        };
        if self.silu {
            thread_pool::for_each_chunk(d_out, channels, through_silu);
        }
        d_x.fill(0.0);
        let (d_sum, d_x) = (&*d_out, Shared::new(d_x));
        // Several completions add gradients to the last rows of a shared prompt. Tasks are
        // therefore split by channel, and each processes all rows in order.
        thread_pool::for_each(channels.div_ceil(CHANNELS), |task| {
            let first = task * CHANNELS;
            let len = CHANNELS.min(channels - first);
            for row in 0..previous.len() {
                let d = &d_sum[row * channels + first..][..len];
                for back in 0..self.taps {
                    if let Some(seen) = row_before(previous, row, back) {
                        // SAFETY: each task has its own channels.
                        let d_x = unsafe { d_x.part(seen * channels + first, len) };
                        add_product(d, &self.tap(back)[first..][..len], d_x);
                    }
                }
            }
        });
    }
}
