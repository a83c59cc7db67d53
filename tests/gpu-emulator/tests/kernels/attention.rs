//! Tests RoPE together with paged attention: chunked prefill, followed by decoding steps.

use std::f64::consts::LOG2_E;

use half::bf16;
use tina_gpu_emulator::{bytes_loaded, with_gpu};

use crate::gpu::{Gpu, LinearInput, Parameters, SPLIT, halves, numbers};

const PAGE: usize = 16;

struct AttentionShape {
    heads: usize,
    kv_heads: usize,
    width: usize,
    /// Whether q and k are normalized (Qwen3), and whether q, k and v have a bias (Qwen2).
    norms: bool,
    bias: bool,
    /// The sliding window, in positions.
    window: usize,
}

const SMOLLM2: AttentionShape = AttentionShape {
    heads: 9,
    kv_heads: 3,
    width: 64,
    norms: false,
    bias: false,
    window: usize::MAX,
};
const QWEN2: AttentionShape = AttentionShape {
    heads: 12,
    kv_heads: 2,
    width: 128,
    norms: false,
    bias: true,
    window: usize::MAX,
};
const QWEN3: AttentionShape = AttentionShape {
    heads: 4,
    kv_heads: 4,
    width: 128,
    norms: true,
    bias: false,
    window: usize::MAX,
};
const GEMMA3: AttentionShape = AttentionShape {
    heads: 4,
    kv_heads: 1,
    width: 256,
    norms: true,
    bias: false,
    window: 230,
};
const GEMMA4: AttentionShape = AttentionShape {
    heads: 2,
    width: 512,
    window: usize::MAX,
    ..GEMMA3
};

impl AttentionShape {
    /// The number of thread blocks that share the output of a head.
    fn parts(&self) -> usize {
        self.width.div_ceil(256)
    }

    fn all(&self) -> usize {
        self.heads + 2 * self.kv_heads
    }

    /// The sliding window as a kernel parameter.
    fn window(&self) -> i32 {
        i32::try_from(self.window).unwrap_or(i32::MAX)
    }

    /// Returns a random output of the QKV projection for a sequence.
    fn qkv(&self, sequence: usize, tokens: usize) -> Vec<f32> {
        numbers(sequence as u32 + 10, tokens * self.all() * self.width, 3.0)
    }

    fn bias(&self) -> Vec<f32> {
        numbers(8, self.all() * self.width, 5.0)
    }

    fn norm(&self) -> Vec<f32> {
        numbers(9, self.width, 2.0)
    }

    /// Returns the RoPE cosine and sine of pair `i` at a position.
    fn rope_angle(&self, position: usize, i: usize) -> (f32, f32) {
        let angle = position as f32 * 10_000f32.powf(-2.0 * i as f32 / self.width as f32);
        (angle.cos(), angle.sin())
    }

    /// Returns one head of a qkv row as the attention kernel reads it. Queries are scaled before
    /// they are rounded to bf16.
    fn head(&self, row: &[f32], head: usize, position: usize) -> Vec<f64> {
        let scale = if head < self.heads {
            LOG2_E / (self.width as f64).sqrt()
        } else {
            1.0
        };
        let rounded = |x: f64| bf16::from_f64(x * scale).to_f64() / scale;
        self.exact(row, head, position)
            .into_iter()
            .map(rounded)
            .collect()
    }

    fn exact(&self, row: &[f32], head: usize, position: usize) -> Vec<f64> {
        let range = head * self.width..(head + 1) * self.width;
        let mut x: Vec<f64> = row[range.clone()].iter().map(|x| f64::from(*x)).collect();
        if self.bias {
            x.iter_mut()
                .zip(&self.bias()[range])
                .for_each(|(x, b)| *x += f64::from(*b));
        }
        if head >= self.heads + self.kv_heads {
            return x;
        }
        if self.norms {
            let mean = x.iter().map(|x| x * x).sum::<f64>() / self.width as f64;
            let scale = 1.0 / (mean + 1e-6).sqrt();
            x.iter_mut()
                .zip(self.norm())
                .for_each(|(x, w)| *x *= scale * f64::from(w));
        }
        let half = self.width / 2;
        for i in 0..half {
            let (cos, sin) = self.rope_angle(position, i);
            let (left, right) = (x[i], x[i + half]);
            x[i] = left * f64::from(cos) - right * f64::from(sin);
            x[i + half] = right * f64::from(cos) + left * f64::from(sin);
        }
        x
    }

    /// Computes the reference attention output for a sequence's last token.
    fn attention(&self, qkv: &[f32]) -> Vec<f64> {
        let rows: Vec<&[f32]> = qkv.chunks_exact(self.all() * self.width).collect();
        let oldest = rows.len().saturating_sub(self.window);
        let mut out = Vec::new();
        for head in 0..self.heads {
            let kv = self.heads + head / (self.heads / self.kv_heads);
            let q = self.head(rows[rows.len() - 1], head, rows.len() - 1);
            let dot = |k: Vec<f64>| q.iter().zip(k).map(|(q, k)| q * k).sum::<f64>();
            let scores = rows
                .iter()
                .enumerate()
                .skip(oldest)
                .map(|(at, row)| dot(self.head(row, kv, at)));
            let scores: Vec<f64> = scores.map(|s| s / (self.width as f64).sqrt()).collect();
            let largest = scores.iter().copied().fold(f64::MIN, f64::max);
            let exps: Vec<f64> = scores.iter().map(|s| (s - largest).exp()).collect();
            let sum: f64 = exps.iter().sum();
            let mut mixed = vec![0.0; self.width];
            for (at, exp) in (oldest..).zip(&exps) {
                let v = self.head(rows[at], kv + self.kv_heads, at);
                mixed
                    .iter_mut()
                    .zip(v)
                    .for_each(|(m, v)| *m += exp / sum * v);
            }
            out.extend(mixed);
        }
        out
    }
}

/// The position that marks a padding row.
const NOWHERE: usize = usize::MAX;

/// The rows of a step, as (sequence, position) pairs.
type Step<'a> = &'a [(usize, usize)];

struct Engine<'a> {
    gpu: Gpu,
    model: &'a AttentionShape,
    pages: u64,
    tables: u64,
    /// The number of pages per sequence.
    table: usize,
    /// Whether several rows of one sequence are draft tokens, and not a prefill chunk.
    has_drafts: bool,
}

impl<'a> Engine<'a> {
    fn new(model: &'a AttentionShape, longest: usize) -> Self {
        let (mut gpu, table) = (Gpu::new(), longest.div_ceil(PAGE));
        let size = model.kv_heads * 2 * PAGE * model.width;
        let pages = gpu.put(&vec![bf16::ZERO; 2 * table * size]);
        // The pages of the two sequences are interleaved.
        let tables = (0..2 * table).map(|i| (i % table * 2 + i / table) as i32);
        let tables = gpu.put(&tables.collect::<Vec<_>>());
        Self {
            gpu,
            model,
            pages,
            tables,
            table,
            has_drafts: false,
        }
    }

    /// Whether new keys must be stored before `decode_attention` runs.
    fn stores_first(&self) -> bool {
        self.has_drafts || self.model.parts() > 1
    }

    /// Builds the kernel parameters for the QKV projection's output, with its bias, norms and RoPE
    /// table.
    fn heads(&mut self, step: Step<'_>) -> Parameters {
        let (gpu, model) = (&mut self.gpu, self.model);
        let (width, longest) = (model.width, self.table * PAGE);
        let size = model.all() * width;
        let sequences = [0, 1].map(|sequence| model.qkv(sequence, longest));
        let row = |&(sequence, position): &(usize, usize)| match position {
            NOWHERE => vec![0.0; size],
            _ => sequences[sequence][position * size..(position + 1) * size].to_vec(),
        };
        let qkv = gpu.put(&step.iter().flat_map(row).collect::<Vec<_>>());
        let rope_table =
            (0..longest).flat_map(|at| (0..width / 2).map(move |i| model.rope_angle(at, i)));
        let rope_table = gpu.put(
            &rope_table
                .flat_map(|rope_angle| [rope_angle.0, rope_angle.1])
                .collect::<Vec<f32>>(),
        );
        let bias = if model.bias {
            gpu.put(&halves(&model.bias()))
        } else {
            0
        };
        let norm = if model.norms {
            gpu.put(&model.norm())
        } else {
            0
        };
        let heads = Parameters::default()
            .and(qkv)
            .and(bias)
            .and(norm)
            .and(norm)
            .and(rope_table)
            .and(rope_table)
            .and(0u64);
        let heads = heads.and(1e-6f32).and(step.len() as i32);
        heads.and(width as i32 / 2).and(0i32).and(0i32).and(0i32)
    }

    /// Applies RoPE, writes the keys and values to the KV cache, and returns the address of the
    /// queries.
    fn rotate(&mut self, step: Step<'_>, heads: Parameters, cache: &Parameters) -> u64 {
        let (gpu, model, width) = (&mut self.gpu, self.model, self.model.width);
        let q = gpu.room::<bf16>(step.len() * model.heads * width);
        let parameters = heads.and(q).with(cache);
        let blocks = (step.len() * model.all()).div_ceil(4);
        gpu.launch(
            &format!("rope_and_cache_{width}"),
            [blocks, 1, 1],
            128,
            parameters,
        );
        q
    }

    /// Runs one step and returns each row's attention output, followed by its LoRA hidden state. If
    /// `expect` is set, the output is compared with the reference.
    fn step(&mut self, step: Step<'_>, expect: bool) -> Vec<bf16> {
        let (model, table) = (self.model, self.table);
        let (rows, width, longest) = (step.len(), model.width, table * PAGE);
        let places = step
            .iter()
            .flat_map(|(sequence, position)| [*position as i32, *sequence as i32]);
        let places = self.gpu.put(&places.collect::<Vec<_>>());
        let cache = Parameters::default()
            .and(self.pages)
            .and(self.tables)
            .and(places);
        let cache = cache
            .and(table as i32)
            .and(model.heads as i32)
            .and(model.kv_heads as i32)
            .and(model.window())
            .and((model.kv_heads * 2 * PAGE * width) as i32)
            .and(0i32);
        let heads = self.heads(step);

        let out = LinearInput::new(&mut self.gpu, rows, model.heads * width, 64);
        let one_each = step.windows(2).all(|rows| rows[0].0 != rows[1].0);
        if self.stores_first() {
            self.rotate(step, heads.clone(), &cache);
        }
        if one_each || self.has_drafts {
            self.decode(&cache, heads, places, &out);
        } else {
            let q = self.rotate(step, heads, &cache);
            self.prefill(&cache, step, q, &out);
            let parameters = Parameters::default().and(places).and(out.x());
            let gate = parameters.and(0u64).and(0i32).and(width as i32);
            out.write(&mut self.gpu, "attention_epilogue", gate);
        }
        if expect {
            let expected = step.iter().flat_map(|&(sequence, position)| {
                let size = model.all() * width;
                model.attention(&model.qkv(sequence, longest)[..(position + 1) * size])
            });
            out.check(&mut self.gpu, &expected.collect::<Vec<_>>());
        }
        out.get(&mut self.gpu)
    }

    fn decode(
        &mut self,
        cache: &Parameters,
        rows_of_heads: Parameters,
        places: u64,
        out: &LinearInput,
    ) {
        let AttentionShape {
            heads,
            kv_heads,
            width,
            ..
        } = *self.model;
        let stores_keys = i32::from(!self.stores_first());
        let (gpu, rows, splits) = (
            &mut self.gpu,
            out.rows(),
            (self.table * PAGE).div_ceil(SPLIT),
        );
        let parts = Parameters::default()
            .and(gpu.room::<f32>(rows * heads * splits * width))
            .and(gpu.room::<f32>(rows * heads * splits * 2))
            .and(splits as i32)
            .and(self.model.window());
        let parameters = rows_of_heads.with(cache).with(&parts).and(stores_keys);
        let grid = [rows, kv_heads, splits * self.model.parts()];
        let shared = 2 * (4 * 3 * 16 * 64 + 16 * width) + 512;
        gpu.launch_with_shared(
            &format!("decode_attention_{width}"),
            grid,
            128,
            shared,
            parameters,
        );
        let gate = parts.and(places).and(0u64).and(0i32).and(width as i32);
        out.write(gpu, "merge_attention_splits", gate);
    }

    fn prefill(&mut self, cache: &Parameters, step: Step<'_>, q: u64, out: &LinearInput) {
        let (tiles, model) = (self.tiles(step), self.model);
        let pass = Parameters::default()
            .and(q)
            .and(self.gpu.put(&tiles))
            .and(out.x())
            .and(0u64)
            .and(out.pitch() as i32);
        let grid = [model.kv_heads, tiles.len() / 2, model.parts()];
        let name = format!("flash_attention_{}", model.width);
        self.gpu.launch(&name, grid, 256, pass.with(cache));
    }

    /// Returns the prefill tiles as (first row, count). A tile holds consecutive tokens of one
    /// sequence, up to 128 query rows per KV head. Each token contributes one row for every query
    /// head that shares the KV head.
    fn tiles(&self, step: Step<'_>) -> Vec<i32> {
        let most = 128 / (self.model.heads / self.model.kv_heads);
        let mut tiles: Vec<i32> = Vec::new();
        for (row, (sequence, position)) in step.iter().enumerate() {
            if *position == NOWHERE {
                continue;
            }
            let full = tiles.last().is_none_or(|count| *count as usize == most);
            if full || step[row - 1].0 != *sequence {
                tiles.extend([row as i32, 0]);
            }
            *tiles.last_mut().unwrap() += 1;
        }
        tiles
    }
}

/// Prefills a prompt in two chunks, batching the second with the start of another sequence, and
/// then runs decoding steps.
fn check(model: &AttentionShape, prompt: usize) {
    let mut engine = Engine::new(model, prompt + 2);
    let chunk = |from: usize, to: usize| (from..to).map(|at| (0, at)).collect::<Vec<_>>();
    let first = engine.step(&chunk(0, prompt - 5), false);
    let second = [chunk(prompt - 5, prompt), vec![(1, 0), (1, 1)]].concat();
    let second = engine.step(&second, true);
    // Decoding a single token must give the same bits as computing that token during prefill.
    let rows: Vec<&[bf16]> = first
        .chunks_exact(first.len() / (prompt - 5))
        .chain(second.chunks_exact(second.len() / 7))
        .collect();
    for at in [0, 15, 63, 64, 130, 255, 256, 511, 512, prompt - 1] {
        if at < prompt {
            assert!(engine.step(&[(0, at)], false) == rows[at], "position {at}");
        }
    }
    engine.step(&[(1, 2), (0, prompt)], true);

    // The same holds for draft tokens, also if they or their windows cross a tile or a split.
    engine.has_drafts = true;
    for first in [0, 61, 253, 482, 509] {
        if first + 7 <= prompt {
            let step = [vec![(1, 2)], chunk(first, first + 7)].concat();
            let drafts = engine.step(&step, false);
            assert!(
                drafts[rows[0].len()..] == rows[first..first + 7].concat(),
                "drafts from {first}"
            );
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn draft_tokens_that_fit_in_one_mma_share_their_read_of_the_kv_cache() -> Result<(), String> {
    with_gpu(|| {
        let kv_bytes_loaded = |model, tokens: usize| {
            let mut engine = Engine::new(model, 64);
            engine.has_drafts = true;
            engine.step(
                &(50..50 + tokens)
                    .map(|position| (0, position))
                    .collect::<Vec<_>>(),
                false,
            );
            bytes_loaded(engine.pages).unwrap()
        };
        for (model, per_block) in [(&QWEN2, 2), (&SMOLLM2, 5)] {
            let one = kv_bytes_loaded(model, 1);
            assert!(one > 0);
            assert_eq!(kv_bytes_loaded(model, per_block), one);
            assert_eq!(kv_bytes_loaded(model, per_block + 1), 2 * one);
        }
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn paged_attention_matches_the_reference_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        check(&SMOLLM2, 530);
        check(&QWEN2, 270);
        check(&QWEN3, 20);
        check(&GEMMA3, 530);
        check(&GEMMA4, 270);
    })
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the GPU emulator")]
fn rows_without_a_token_give_zeros_on_any_gpu() -> Result<(), String> {
    with_gpu(|| {
        for step in [
            &[(0, 0), (1, NOWHERE)][..],
            &[(0, 0), (0, 1), (1, NOWHERE), (2, NOWHERE)],
        ] {
            let mut engine = Engine::new(&SMOLLM2, 32);
            let out = engine.step(step, false);
            let (row, empty) = out.split_at(out.len() / 2);
            assert!(
                row.iter().any(|x| x.to_f32() != 0.0) && empty.iter().all(|x| x.to_f32() == 0.0)
            );
        }
    })
}
