//! A reference implementation of the model in f64 with candle's operations, for checking gradients.

use candle_core::{D, DType, Device, Result, Tensor};
use candle_nn::ops::{sigmoid, softmax};

use crate::{
    Adapter, Dropout,
    LoraModule::{self, K, Q, V},
    MapWeights, ModelConfig, PackedRows,
    dropout::DropMask,
    kernels::{
        attention::Segment,
        delta_net::{DeltaHeads, previous_rows},
    },
};
use tina_model_files::config::Activation;

pub(super) struct Reference<'a> {
    pub(super) config: &'a ModelConfig,
    pub(super) weights: &'a MapWeights,
    pub(super) dropout: Option<Dropout>,
}

/// The inputs for the forward pass of one layer.
struct Layer<'a> {
    policy: &'a Reference<'a>,
    rows: &'a PackedRows,
    adapter: &'a Adapter,
    index: usize,
}

impl Reference<'_> {
    fn weight(&self, name: &str) -> Result<Tensor> {
        self.weights.0[name].to_dtype(DType::F64)
    }

    /// Applies RMSNorm over the last dimension.
    fn norm(&self, name: &str, x: &Tensor) -> Result<Tensor> {
        let mean = (x.sqr()?.mean_keepdim(D::Minus1)? + f64::from(self.config.rms_eps))?;
        x.broadcast_div(&mean.sqrt()?)?
            .broadcast_mul(&self.weight(name)?)
    }

    /// Computes the logits `[rows, vocab]`. The adapter's matrices must be f64.
    pub(super) fn logits(&self, rows: &PackedRows, adapter: &Adapter) -> Result<Tensor> {
        let table = self.weight("model.embed_tokens.weight")?;
        let ids = Tensor::new(&rows.tokens[..], &Device::Cpu)?;
        let multipliers = self.config.multipliers;
        let mut x = (table.index_select(&ids, 0)? * f64::from(multipliers.embedding))?;
        for index in 0..self.config.layers {
            let layer = Layer {
                policy: self,
                rows,
                adapter,
                index,
            };
            x = layer.forward(&x)?;
        }
        let head = if self.config.tied_embeddings {
            table
        } else {
            self.weight("lm_head.weight")?
        };
        let logits = self.norm("model.norm.weight", &x)?.matmul(&head.t()?)?;
        logits / f64::from(multipliers.logits)
    }
}

impl Layer<'_> {
    fn path(&self, name: &str) -> String {
        format!("model.layers.{}.{name}", self.index)
    }

    fn norm(&self, name: &str, x: &Tensor) -> Result<Tensor> {
        self.policy.norm(&self.path(&format!("{name}.weight")), x)
    }

    fn forward(&self, x: &Tensor) -> Result<Tensor> {
        use LoraModule::{Down, Gate, O, Up};
        let normed = self.norm("input_layernorm", x)?;
        let mixed = match self.policy.config.recurrent_of(self.index) {
            Some(net) => match net.heads {
                Some(heads) => self.delta_net(heads, &normed)?,
                None => self.gated_convolution(&normed)?,
            },
            None => self.attention(&normed)?,
        };
        let residual = f64::from(self.policy.config.multipliers.residual);
        let result = self.result_norm("attention_result_norm", self.linear(O, &mixed)?)?;
        let x = (x + (result * residual)?)?;
        let normed = self.norm("post_attention_layernorm", &x)?;
        let gate = self.linear(Gate, &normed)?;
        let gate = match self.policy.config.activation {
            Activation::Silu => gate.silu()?,
            Activation::Gelu => gate.gelu()?,
        };
        let inner = (gate * self.linear(Up, &normed)?)?;
        let result = self.result_norm("mlp_result_norm", self.linear(Down, &inner)?)?;
        x + (result * residual)?
    }

    fn result_norm(&self, name: &str, x: Tensor) -> Result<Tensor> {
        if self.policy.config.post_norms {
            self.norm(name, &x)
        } else {
            Ok(x)
        }
    }

    /// Applies a causal convolution whose weight is `[channels, 1, taps]`.
    fn convolved(&self, weight: &str, rows: &Tensor) -> Result<Vec<Vec<f64>>> {
        let taps = self.policy.weight(&self.path(weight))?.squeeze(1)?;
        let (taps, rows) = (taps.to_vec2::<f64>()?, rows.to_vec2::<f64>()?);
        let previous = previous_rows(&self.rows.segments);
        let sum = |row: usize, channel: usize| {
            let (mut sum, mut at) = (0.0, Some(row));
            for weight in taps[channel].iter().rev() {
                sum += at.map_or(0.0, |at| rows[at][channel] * weight);
                at = at.and_then(|at| previous[at]);
            }
            sum
        };
        let row = |row| (0..taps.len()).map(|channel| sum(row, channel)).collect();
        Ok((0..rows.len()).map(row).collect())
    }

    fn gated_convolution(&self, normed: &Tensor) -> Result<Tensor> {
        let input = (self.linear(Q, normed)? * self.linear(V, normed)?)?;
        let convolved = self.convolved("conv.conv.weight", &input)?.concat();
        let convolved = Tensor::from_vec(convolved, input.shape(), &Device::Cpu)?;
        self.linear(K, normed)? * convolved
    }

    fn attention(&self, normed: &Tensor) -> Result<Tensor> {
        let config = self.policy.config;
        let (mut q, mut gate) = (self.linear(Q, normed)?, None);
        if config.attention_gate {
            let pairs = q.reshape((self.rows.len(), config.heads, 2, config.head_dim))?;
            let part = |which| pairs.narrow(2, which, 1)?.flatten_from(1);
            (q, gate) = (part(0)?, Some(part(1)?));
        }
        let q = self.norm_and_rope("self_attn.q_norm", &q)?;
        let k = self.norm_and_rope("self_attn.k_norm", &self.linear(K, normed)?)?;
        let v = self.linear(V, normed)?;
        let segments = self.rows.segments.iter();
        let mixed = segments.map(|segment| self.attend(segment, &q, &k, &v));
        let mixed = Tensor::cat(&mixed.collect::<Result<Vec<_>>>()?, 0)?;
        match gate {
            Some(gate) => mixed * sigmoid(&gate)?,
            None => Ok(mixed),
        }
    }

    /// Computes Gated DeltaNet token by token, as its paper defines it.
    fn delta_net(&self, heads: DeltaHeads, normed: &Tensor) -> Result<Tensor> {
        let weight = |name: &str| {
            self.policy
                .weight(&self.path(&format!("linear_attn.{name}")))
        };
        let project = |name: &str| normed.matmul(&weight(name)?.t()?)?.to_vec2::<f64>();
        let inputs = [Q, K, V].map(|module| self.linear(module, normed));
        let inputs = inputs.into_iter().collect::<Result<Vec<_>>>()?;
        let inputs = self.convolved("linear_attn.conv1d.weight", &Tensor::cat(&inputs, 1)?)?;
        let (a, b) = (project("in_proj_a.weight")?, project("in_proj_b.weight")?);
        let bias = weight("dt_bias")?.to_vec1::<f64>()?;
        let logs = weight("A_log")?.to_vec1::<f64>()?;
        let previous = previous_rows(&self.rows.segments);
        let (key, value) = (heads.key_width, heads.value_width);
        let mut states: Vec<Vec<f64>> = Vec::new();
        let mut out = Vec::new();
        for (row, x) in inputs.iter().enumerate() {
            let silu = |x: &f64| x / (1.0 + (-x).exp());
            let x: Vec<f64> = x.iter().map(silu).collect();
            let (q, rest) = x.split_at(heads.key_row());
            let (k, v) = rest.split_at(heads.key_row());
            let zero = || vec![0.0; heads.state()];
            let mut state = previous[row].map_or_else(zero, |before| states[before].clone());
            for (head, v) in v.chunks(value).enumerate() {
                let keys = head * heads.keys / heads.values * key..;
                let unit = |x: &[f64]| -> Vec<f64> {
                    let length = (x.iter().map(|x| x * x).sum::<f64>() + 1e-6).sqrt();
                    x.iter().map(|x| x / length).collect()
                };
                let (q, k) = (unit(&q[keys.clone()][..key]), unit(&k[keys][..key]));
                let softplus = (a[row][head] + bias[head]).exp().ln_1p();
                let decay = (-logs[head].exp() * softplus).exp();
                let rate = 1.0 / (1.0 + (-b[row][head]).exp());
                let state = &mut state[head * key * value..][..key * value];
                state.iter_mut().for_each(|s| *s *= decay);
                for (j, v) in v.iter().enumerate() {
                    let read: f64 = (0..key).map(|i| state[i * value + j] * k[i]).sum();
                    (0..key).for_each(|i| state[i * value + j] += k[i] * rate * (v - read));
                    let sum: f64 = (0..key).map(|i| state[i * value + j] * q[i]).sum();
                    out.push(sum / (key as f64).sqrt());
                }
            }
            states.push(state);
        }
        let out = Tensor::from_vec(out, (inputs.len(), heads.values, value), &Device::Cpu)?;
        let gate = normed.matmul(&weight("in_proj_z.weight")?.t()?)?.silu()?;
        self.norm("linear_attn.norm", &out)?.flatten_from(1)? * gate
    }

    /// Computes W x + b + s B A dropout(x).
    fn linear(&self, module: LoraModule, x: &Tensor) -> Result<Tensor> {
        let path = self.path(&module.path());
        let mut y = x.matmul(&self.policy.weight(&format!("{path}.weight"))?.t()?)?;
        let bias = format!("{path}.bias");
        if self.policy.weights.0.contains_key(&bias) {
            y = y.broadcast_add(&self.policy.weight(&bias)?)?;
        }
        let Some(pair) = &self.adapter.layers[self.index][module as usize] else {
            return Ok(y);
        };
        let mut x = x.clone();
        if let Some(dropout) = self.policy.dropout {
            let keys = &self.rows.keys;
            let mask = DropMask::new(dropout, keys, self.index, module as usize);
            let ones = vec![1.0; x.elem_count()];
            let factors = mask.apply(&ones, x.dim(1)?);
            x = (Tensor::from_vec(factors, x.dims(), &Device::Cpu)?.to_dtype(DType::F64)? * x)?;
        }
        let lora_output = x.matmul(&pair.a.t()?)?.matmul(&pair.b.t()?)?;
        y + (lora_output * f64::from(self.adapter.config.scale()))?
    }

    /// Applies QK-norm, if the model has it, and then RoPE.
    fn norm_and_rope(&self, norm: &str, x: &Tensor) -> Result<Tensor> {
        let (config, (rows, columns)) = (self.policy.config, x.dims2()?);
        let (half, rotary) = (config.rotary_dim / 2, config.rotary_dim);
        let mut heads = x.reshape((rows, columns / config.head_dim, config.head_dim))?;
        if config.qk_norm {
            heads = self.norm(norm, &heads)?;
        }
        if norm.contains("q_norm")
            && let Some(scaling) = config.query_scaling
        {
            let positions = self.rows.positions.iter();
            let factors: Vec<f64> = positions.map(|p| f64::from(scaling.at(*p))).collect();
            heads = heads.broadcast_mul(&Tensor::from_vec(factors, (rows, 1, 1), &Device::Cpu)?)?;
        }
        if config.no_rope_layers.contains(&self.index) {
            return heads.reshape((rows, columns));
        }
        let mut rotated = config.clone();
        let window = config.window.as_ref();
        if let Some(window) = window.filter(|window| window.layers.contains(&self.index)) {
            rotated.rope_theta = window.rope_theta.unwrap_or(config.rope_theta);
        }
        let (frequencies, factor) = rotated.rope_frequencies();
        let each = |f: fn(f64) -> f64| {
            let positions = self.rows.positions.iter();
            let angles = positions.flat_map(|p| frequencies.iter().map(|w| angle(*p, *w)));
            let values: Vec<f64> = angles.map(|a| f(a) * f64::from(factor)).collect();
            Tensor::from_vec(values, (rows, 1, half), &Device::Cpu)
        };
        let (cos, sin) = (each(f64::cos)?, each(f64::sin)?);
        let (a, b) = (heads.narrow(2, 0, half)?, heads.narrow(2, half, half)?);
        let first = (a.broadcast_mul(&cos)? - b.broadcast_mul(&sin)?)?;
        let second = (b.broadcast_mul(&cos)? + a.broadcast_mul(&sin)?)?;
        let rest = heads.narrow(2, rotary, config.head_dim - rotary)?;
        Tensor::cat(&[first, second, rest], 2)?.reshape((rows, columns))
    }

    /// Computes causal attention of a segment's tokens over its prefix and itself.
    fn attend(&self, segment: &Segment, q: &Tensor, k: &Tensor, v: &Tensor) -> Result<Tensor> {
        let (config, len) = (self.policy.config, segment.len);
        let seen = |m: &Tensor| {
            let own = m.narrow(0, segment.start, len)?;
            let before = segment.prefix.iter();
            let before = before.map(|(start, len)| m.narrow(0, *start, *len));
            let all: Vec<Tensor> = before.chain([Ok(own)]).collect::<Result<_>>()?;
            Tensor::cat(&all, 0)
        };
        let before = segment.first();
        let (q, k, v) = (q.narrow(0, segment.start, len)?, seen(k)?, seen(v)?);
        let window = config.window_of(self.index);
        let hidden = |(i, j)| {
            let position = before + i;
            if j > position || position - j >= window {
                f64::NEG_INFINITY
            } else {
                0.0
            }
        };
        let all = before + len;
        let mask: Vec<f64> = (0..len * all)
            .map(|at| hidden((at / all, at % all)))
            .collect();
        let mask = Tensor::from_vec(mask, (len, all), &Device::Cpu)?;
        let width = config.head_dim;
        let head = |m: &Tensor, head: usize| m.narrow(1, head * width, width)?.contiguous();
        let mixed = (0..config.heads).map(|query| {
            let key = query * config.kv_heads / config.heads;
            let scores = head(&q, query)?.matmul(&head(&k, key)?.t()?)?;
            let plain = 1.0 / (width as f64).sqrt();
            let scale = config.multipliers.attention.map_or(plain, f64::from);
            let scores = ((scores * scale)? + &mask)?;
            softmax(&scores, D::Minus1)?.matmul(&head(&v, key)?)
        });
        Tensor::cat(&mixed.collect::<Result<Vec<_>>>()?, 1)
    }
}

/// The RoPE angle is rounded to f32, as in the implementation under test.
fn angle(position: u32, frequency: f32) -> f64 {
    f64::from(position as f32 * frequency)
}
