//! Tests `sliced_matmul` with `linear_output`, which together are a linear layer with LoRA.

use tina_gpu_emulator::with_gpu;

use crate::gpu::{Gpu, Parameters, close, halves, numbers};

/// Three slices of unequal length, each with more tiles than a block has stages.
const INPUTS: usize = 64 * 17;
const SLICES: usize = 3;
/// The last block has some rows of W and some of A, and B has more columns than registers hold.
const OUTPUTS: usize = 136;
const LORA_COLS: usize = 112;
const STRIDE: usize = INPUTS + LORA_COLS;
const EPS: f32 = 1e-5;

struct Layer {
    /// Each row of W is followed by its row of B.
    w: Vec<f32>,
    a: Vec<f32>,
    x: Vec<f32>,
    squares: Vec<f32>,
}

fn dot(a: &[f32], b: &[f32]) -> f64 {
    a.iter().zip(b).map(|(a, b)| f64::from(a * b)).sum()
}

impl Layer {
    fn new(rows: usize) -> Self {
        Self {
            w: numbers(1, OUTPUTS * STRIDE, 0.1),
            a: numbers(2, LORA_COLS * INPUTS, 0.1),
            x: numbers(3, rows * INPUTS, 1.0),
            squares: numbers(4, rows * INPUTS / 16, 9.0)
                .iter()
                .map(|x| x * x)
                .collect(),
        }
    }

    fn expected(&self) -> Vec<f64> {
        let mut y = Vec::new();
        for (x, squares) in self.x.chunks(INPUTS).zip(self.squares.chunks(INPUTS / 16)) {
            let rstd = f64::from(squares.iter().sum::<f32>() / INPUTS as f32 + EPS).powf(-0.5);
            let t: Vec<f32> = self.a.chunks(INPUTS).map(|a| dot(a, x) as f32).collect();
            let rows = self.w.chunks(STRIDE);
            y.extend(rows.map(|row| rstd * (dot(row, x) + dot(&row[INPUTS..], &t))));
        }
        y
    }

    /// Computes the first `rows` rows, with `tokens` of them in a block.
    fn run(&self, rows: usize, tokens: usize) -> Vec<f32> {
        let mut gpu = Gpu::new();
        let w = gpu.put(&halves(&self.w));
        let slices = gpu.room::<f32>(SLICES * rows * (OUTPUTS + LORA_COLS));
        let x = gpu.put(&halves(&self.x[..rows * INPUTS]));
        let sizes = [rows, INPUTS, OUTPUTS, LORA_COLS, STRIDE].map(|size| size as i32);
        let with_sizes = |start: Parameters| sizes.into_iter().fold(start, Parameters::and);

        let matmul = Parameters::default()
            .and(x)
            .and(w)
            .and(gpu.put(&halves(&self.a)))
            .and(slices);
        let grid = [rows.div_ceil(tokens), 2, SLICES];
        let name = format!("sliced_matmul_{tokens}");
        gpu.launch_with_shared(&name, grid, 256, 96 << 10, with_sizes(matmul));

        let y = gpu.room::<f32>(rows * OUTPUTS);
        let input = Parameters::default()
            .and(slices)
            .and(w + 2 * INPUTS as u64)
            .and(gpu.put(&self.squares))
            .and(SLICES as i32);
        let parameters = with_sizes(input).and(EPS).and(y);
        gpu.launch_with_shared("linear_output", [2, 2, 1], 256, 4096, parameters);
        gpu.get(y, rows * OUTPUTS)
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn a_linear_layer_is_correct_and_batch_invariant_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        let layer = Layer::new(131);
        let all = layer.run(131, 128);
        close(
            &Vec::from_iter(all.iter().copied().map(f64::from)),
            &layer.expected(),
            0.003,
        );

        for (rows, tokens) in [(1, 32), (35, 32), (50, 64)] {
            assert!(
                layer.run(rows, tokens) == all[..rows * OUTPUTS],
                "{rows} rows"
            );
        }
    })
}
