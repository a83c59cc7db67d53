//! The device time of the CUDA backend's passes. Each launch takes the time of its memory traffic or
//! of its FLOPs, whichever is longer.
//!
//! The launches are those of `docs/kernels.md`. The emulator's dry mode prices the real ones, and
//! the tests compare the two.

use tina_model::{
    Bits, Dtype, GpuSpeed, LoraConfig,
    LoraModule::{self, Down, Gate, K, O, PerLayerGate, PerLayerProjection, Q, Up, V},
    ModelConfig, Recurrent, gpu_logit_chunk_rows, quantized_bytes,
};

const BF16: f64 = 2.0;
const F32: f64 = 4.0;
/// The number of keys in a split of decode attention.
const SPLIT_KEYS: f64 = 256.0;
/// The number of rows in a tile of attention's backward pass.
const BACKWARD_TILE_ROWS: f64 = 128.0;

/// The mean shape of a training pass.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MicroBatch {
    pub(crate) rows: f64,
    /// The rows whose log-probs are needed.
    pub(crate) targets: f64,
    /// The mean number of tokens that a row attends to.
    pub(crate) context: f64,
}

impl MicroBatch {
    /// Describes one prompt with `tokens` of its completions. On average, `mean_position` tokens of its
    /// own completion precede each of them.
    pub(crate) fn new(prompt: f64, tokens: f64, mean_position: f64) -> Self {
        let pairs = prompt * prompt / 2.0 + tokens * (prompt + mean_position);
        Self {
            rows: prompt + tokens,
            targets: tokens,
            context: pairs / (prompt + tokens),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PassKind {
    Decoding,
    Training,
}

/// The modules of a layer that share an input, and so a matmul.
struct Linear {
    inputs: f64,
    outputs: f64,
    /// The bytes of a frozen weight.
    weight_bytes: f64,
    /// The number of modules that have LoRA, their total rank, and their total outputs.
    lora_modules: f64,
    lora_columns: f64,
    lora_outputs: f64,
}

/// A model, with or without an adapter, on a GPU.
#[derive(Clone, Copy)]
pub(crate) struct Roofline<'a> {
    pub(crate) model: &'a ModelConfig,
    pub(crate) dtype: Dtype,
    pub(crate) lora: Option<&'a LoraConfig>,
    pub(crate) has_dropout: bool,
    /// The speed that kernels reach.
    pub(crate) speed: GpuSpeed,
}

impl Roofline<'_> {
    /// Returns the time to sample a token for each of `rows` sequences of `context` tokens.
    pub(crate) fn decoding(&self, rows: f64, context: f64) -> f64 {
        let kind = PassKind::Decoding;
        let layers = (0..self.model.layers).map(|layer| self.layer(layer, rows, context, kind));
        self.embedding(rows, kind) + layers.sum::<f64>() + self.logits(rows, kind)
    }

    /// Returns the time to compute log-probs.
    pub(crate) fn forward(&self, batch: MicroBatch) -> f64 {
        let kind = PassKind::Training;
        let layers =
            (0..self.model.layers).map(|layer| self.layer(layer, batch.rows, batch.context, kind));
        let chunks = self.logit_chunks(batch);
        self.embedding(batch.rows, kind)
            + layers.sum::<f64>()
            + chunks * self.logits(batch.targets / chunks, kind)
    }

    /// Returns the time that the gradient adds, if this fraction of the layers is `checkpointed`.
    pub(crate) fn backward(&self, batch: MicroBatch, checkpointed: f64) -> f64 {
        let kind = PassKind::Training;
        let head = self.lm_head();
        let chunks = self.logit_chunks(batch);
        let mut seconds = self.traffic(batch.targets * head.outputs * BF16)
            + chunks * self.matmul(&head, batch.targets / chunks, BF16, kind)
            + self.softcap(batch.targets, 4.0 * BF16)
            + self.traffic(batch.rows * head.inputs * (F32 + BF16))
            + self.norm_backward(batch.rows);

        for layer in 0..self.model.layers {
            // Recomputing a layer stops before its last matmul, unless an output norm needs the result.
            let mut recomputing = self.layer(layer, batch.rows, batch.context, kind);
            if !self.model.post_norms {
                recomputing -= self.add_to_residual(&self.linear(layer, &[Down]), batch.rows, kind);
            }
            seconds += checkpointed * recomputing;
            seconds += self.layer_backward(layer, batch);
        }

        // The gradient is written, and is then added to that of the other micro-batches.
        let parameters = self.lora.map_or(0, |lora| lora.parameter_count(self.model));
        seconds + self.traffic(4.0 * F32 * parameters as f64)
    }

    /// Returns the time that a teacher's forward pass adds to select its top k tokens, and to compute
    /// their log-probs.
    pub(crate) fn top_k_selection(&self, batch: MicroBatch) -> f64 {
        2.0 * self.logit_traffic(batch, F32)
    }

    /// Returns the time that a loss on the top k tokens adds to the forward and the backward pass. The
    /// latter computes the logits again.
    pub(crate) fn top_k_loss(&self, batch: MicroBatch) -> f64 {
        let chunks = self.logit_chunks(batch);
        self.logit_traffic(batch, F32)
            + chunks * self.logits(batch.targets / chunks, PassKind::Training)
            + self.softcap(batch.targets, BF16)
    }

    /// Returns the time that the gradient of the targets' own log-probs adds to [`Self::top_k_loss`].
    pub(crate) fn top_k_target_grads(&self, batch: MicroBatch) -> f64 {
        self.logit_traffic(batch, F32 + BF16)
    }

    fn logit_traffic(&self, batch: MicroBatch, bytes_per_logit: f64) -> f64 {
        self.traffic(batch.targets * self.model.vocab_size as f64 * bytes_per_logit)
    }

    /// Prices the traffic that softcapping adds for these rows of logits, if the model has it.
    fn softcap(&self, rows: f64, bytes_per_logit: f64) -> f64 {
        if self.model.logit_softcap.is_none() {
            return 0.0;
        }
        self.traffic(rows * self.model.vocab_size as f64 * bytes_per_logit)
    }

    fn launch(&self, bytes: f64, flops: f64) -> f64 {
        self.traffic(bytes).max(flops / self.speed.flops)
    }

    fn traffic(&self, bytes: f64) -> f64 {
        bytes / self.speed.bandwidth
    }

    fn linear(&self, layer: usize, modules: &[LoraModule]) -> Linear {
        let mut linear = Linear {
            inputs: self.model.widths(layer, modules[0]).0 as f64,
            outputs: 0.0,
            weight_bytes: match self.dtype {
                Dtype::Blocks(format) => quantized_bytes(format.bits()),
                _ => BF16,
            },
            lora_modules: 0.0,
            lora_columns: 0.0,
            lora_outputs: 0.0,
        };
        for module in modules {
            let outputs = self.model.widths(layer, *module).1 as f64;
            linear.outputs += outputs;
            if let Some(lora) = self.lora
                && lora.adapts(*module)
                && self.model.has_module(layer, *module)
            {
                linear.lora_modules += 1.0;
                linear.lora_columns += lora.rank as f64;
                linear.lora_outputs += outputs;
            }
        }

        // Gated DeltaNet computes its gates along with Q, K and V.
        let delta_heads = self.model.recurrent_of(layer).and_then(|mixer| mixer.heads);
        if let Some(heads) = delta_heads
            && modules.contains(&Q)
        {
            linear.outputs += (heads.value_row() + 2 * heads.values) as f64;
        }
        linear
    }

    fn linears(&self, layer: usize) -> [Linear; 4] {
        [&[Q, K, V][..], &[O], &[Gate, Up], &[Down]].map(|modules| self.linear(layer, modules))
    }

    fn lm_head(&self) -> Linear {
        Linear {
            inputs: self.model.hidden_size as f64,
            outputs: self.model.vocab_size as f64,
            weight_bytes: match self.dtype {
                Dtype::Blocks(_) => quantized_bytes(Bits::Eight),
                _ => BF16,
            },
            lora_modules: 0.0,
            lora_columns: 0.0,
            lora_outputs: 0.0,
        }
    }

    /// Prices the kernel that reads `input_bytes` per element, and writes x and x Aᵀ for a matmul.
    fn linear_input(&self, linear: &Linear, rows: f64, input_bytes: f64) -> f64 {
        let x = rows * linear.inputs * (input_bytes + BF16);
        let lora = BF16 * linear.lora_columns * (rows + linear.inputs);
        self.launch(x + lora, 2.0 * rows * linear.inputs * linear.lora_columns)
    }

    /// Prices a matmul with the weights and LoRA's B, forward or backward.
    fn matmul(&self, linear: &Linear, rows: f64, output_bytes: f64, kind: PassKind) -> f64 {
        let weights = linear.inputs * linear.outputs;
        let columns = linear.inputs + linear.lora_columns;
        let activations = rows * (BF16 * columns + output_bytes * linear.outputs);
        let other_bytes = activations + BF16 * linear.lora_columns * linear.outputs;
        let flops = 2.0 * rows * columns * linear.outputs;

        // Training dequantizes into memory, and decoding in registers.
        if kind == PassKind::Training && linear.weight_bytes < BF16 {
            return self.traffic(weights * (linear.weight_bytes + BF16))
                + self.launch(weights * BF16 + other_bytes, flops);
        }
        self.launch(weights * linear.weight_bytes + other_bytes, flops)
    }

    fn embedding(&self, rows: f64, kind: PassKind) -> f64 {
        let look_up = self.traffic(rows * self.model.hidden_size as f64 * (BF16 + F32));
        if self.model.per_layer_input_size == 0 {
            return look_up;
        }
        let projection = Linear {
            outputs: self.model.per_layer_input_row() as f64,
            weight_bytes: self.linear(0, &[Q]).weight_bytes,
            ..self.lm_head()
        };
        look_up
            + self.linear_input(&projection, rows, F32)
            + self.matmul(&projection, rows, F32, kind)
            + self.traffic(rows * projection.outputs * (F32 + 2.0 * BF16))
    }

    fn logit_chunks(&self, batch: MicroBatch) -> f64 {
        let chunk_rows = gpu_logit_chunk_rows(self.model, batch.rows as usize);
        (batch.targets / chunk_rows as f64).ceil().max(1.0)
    }

    /// Prices the final norm, the LM head, and the kernel that reads the logits.
    fn logits(&self, rows: f64, kind: PassKind) -> f64 {
        let head = self.lm_head();
        self.linear_input(&head, rows, F32)
            + self.matmul(&head, rows, F32, kind)
            + self.traffic(rows * head.outputs * F32)
            + self.softcap(rows, 2.0 * F32)
    }

    fn layer(&self, layer: usize, rows: f64, context: f64, kind: PassKind) -> f64 {
        let [qkv, out, gate_up, down] = &self.linears(layer);
        let keys = context.min(self.model.window_of(layer) as f64);
        let mixer = match (self.model.recurrent_of(layer), kind) {
            (Some(mixer), _) => self.recurrent(mixer, out, rows, kind),
            (None, PassKind::Decoding) => self.decode_attention(layer, qkv, out, rows, keys),
            (None, PassKind::Training) => self.flash_attention(layer, qkv, out, rows, keys),
        };

        self.linear_input(qkv, rows, F32)
            + self.matmul(qkv, rows, F32, kind)
            + mixer
            + self.add_to_residual(out, rows, kind)
            + self.linear_input(gate_up, rows, F32)
            + self.matmul(gate_up, rows, BF16, kind)
            + self.linear_input(down, rows, 2.0 * BF16)
            + self.add_to_residual(down, rows, kind)
            + self.per_layer_input(layer, rows, kind)
            + self.layer_scalar(rows, 2.0 * F32)
    }

    fn per_layer_input(&self, layer: usize, rows: f64, kind: PassKind) -> f64 {
        if self.model.per_layer_input_size == 0 {
            return 0.0;
        }
        let [gate, projection] = &self.per_layer_linears(layer);
        self.linear_input(gate, rows, F32)
            + self.matmul(gate, rows, F32, kind)
            + self.linear_input(projection, rows, F32 + BF16)
            + self.add_to_residual(projection, rows, kind)
    }

    fn per_layer_input_backward(&self, layer: usize, rows: f64) -> f64 {
        if self.model.per_layer_input_size == 0 {
            return 0.0;
        }
        let [gate, projection] = &self.per_layer_linears(layer);
        // Both inputs are written again. The norm, the gate and the residual stream each take one kernel.
        let mut seconds = self.linear_input(gate, rows, F32)
            + self.linear_input(projection, rows, F32 + BF16)
            + self.traffic(rows * gate.inputs * (4.0 * F32 + 3.0 * BF16))
            + self.traffic(rows * gate.outputs * (F32 + 3.0 * BF16));
        for linear in [gate, projection] {
            seconds += self.linear_backward(linear, rows) + self.lora_input_gradient(linear, rows);
        }
        seconds
    }

    fn per_layer_linears(&self, layer: usize) -> [Linear; 2] {
        [PerLayerGate, PerLayerProjection].map(|module| self.linear(layer, &[module]))
    }

    fn layer_scalar(&self, rows: f64, bytes_per_element: f64) -> f64 {
        if !self.model.layer_scalars {
            return 0.0;
        }
        self.traffic(rows * self.model.hidden_size as f64 * bytes_per_element)
    }

    /// Prices a matmul whose output is added to the residual stream, by itself or by an output norm.
    fn add_to_residual(&self, linear: &Linear, rows: f64, kind: PassKind) -> f64 {
        if self.model.post_norms {
            return self.matmul(linear, rows, F32, kind)
                + self.traffic(3.0 * F32 * rows * linear.outputs);
        }
        self.matmul(linear, rows, 2.0 * F32, kind)
    }

    /// Returns the bytes of a token's keys and values in one layer.
    fn kv_bytes(&self, layer: usize) -> f64 {
        2.0 * BF16 * self.model.heads_of(layer).key_row() as f64
    }

    fn decode_attention(
        &self,
        layer: usize,
        qkv: &Linear,
        out: &Linear,
        rows: f64,
        keys: f64,
    ) -> f64 {
        // On average, the last split is half full.
        let splits = (keys / SPLIT_KEYS + 0.5).max(1.0);
        let bytes = F32 * qkv.outputs + keys * self.kv_bytes(layer) + F32 * splits * out.inputs;
        self.traffic(rows * bytes) + self.linear_input(out, rows, F32 * splits)
    }

    fn flash_attention(
        &self,
        layer: usize,
        qkv: &Linear,
        out: &Linear,
        rows: f64,
        keys: f64,
    ) -> f64 {
        let rope = self.traffic(rows * qkv.outputs * (F32 + BF16));
        let bytes = rows * (2.0 * BF16 * out.inputs + self.kv_bytes(layer));
        rope + self.launch(bytes, 4.0 * rows * keys * out.inputs)
            + self.linear_input(out, rows, BF16)
    }

    fn recurrent(&self, mixer: &Recurrent, out: &Linear, rows: f64, kind: PassKind) -> f64 {
        let hidden = self.model.hidden_size;
        let mut floats =
            3 * mixer.channels(hidden) + mixer.heads.map_or(0, |heads| heads.value_row());
        if kind == PassKind::Decoding {
            floats += 2 * mixer.updated_floats(hidden);
        }
        self.traffic(rows * F32 * floats as f64) + self.linear_input(out, rows, 2.0 * F32)
    }

    fn layer_backward(&self, layer: usize, batch: MicroBatch) -> f64 {
        let rows = batch.rows;
        let [qkv, out, gate_up, down] = &self.linears(layer);
        let mut seconds = match self.model.recurrent_of(layer) {
            Some(mixer) => self.recurrent_backward(mixer, rows),
            None => self.attention_backward(layer, qkv, out, batch),
        };

        seconds +=
            self.layer_scalar(rows, 2.0 * F32 + BF16) + self.per_layer_input_backward(layer, rows);
        for linear in [qkv, out, gate_up, down] {
            seconds += self.linear_backward(linear, rows);
        }
        for linear in [qkv, out, gate_up] {
            seconds += self.lora_input_gradient(linear, rows);
        }
        for linear in [qkv, gate_up] {
            seconds += self.linear_input(linear, rows, F32) + self.norm_backward(rows);
        }
        if self.model.post_norms {
            seconds += 2.0 * self.traffic(rows * down.outputs * (2.0 * F32 + BF16));
        }

        // SwiGLU reads its gradient, replaces gate and up by theirs, and writes its result again for LoRA.
        seconds + self.traffic(rows * down.inputs * BF16 * (5.0 + down.lora_modules))
    }

    /// The gradient of each A reads the input, and that of each B its part of the output's gradient.
    fn linear_backward(&self, linear: &Linear, rows: f64) -> f64 {
        let columns = linear.lora_modules * linear.inputs + linear.lora_outputs;
        let rank = self.lora.map_or(0, |lora| lora.rank) as f64;
        let lora = self.launch(
            rows * BF16 * (columns + 2.0 * linear.lora_columns),
            2.0 * rows * rank * columns,
        );
        lora + self.matmul(linear, rows, BF16, PassKind::Training)
    }

    /// Prices adding LoRA's term to the gradient of a linear layer's input. With dropout, the same
    /// kernel reads the input, and writes a masked copy for each module.
    fn lora_input_gradient(&self, linear: &Linear, rows: f64) -> f64 {
        if linear.lora_modules == 0.0 {
            return 0.0;
        }
        let copies = if self.has_dropout {
            3.0 + linear.lora_modules
        } else {
            2.0
        };
        let elements = rows * linear.inputs;
        self.launch(
            elements * BF16 * copies,
            2.0 * elements * linear.lora_columns,
        )
    }

    fn norm_backward(&self, rows: f64) -> f64 {
        self.traffic(rows * self.model.hidden_size as f64 * (3.0 * F32 + 2.0 * BF16))
    }

    /// One kernel computes dQ, and another dK and dV. Both recompute the scores and their gradient, for
    /// each 128 columns of a head.
    fn attention_backward(
        &self,
        layer: usize,
        qkv: &Linear,
        out: &Linear,
        batch: MicroBatch,
    ) -> f64 {
        let elements = batch.rows * out.inputs;
        let matmul_flops = 2.0 * elements * (batch.context + BACKWARD_TILE_ROWS / 2.0);
        let recomputed = 2.0 * self.model.heads_of(layer).width.div_ceil(128) as f64;
        let inputs = 2.0 * BF16 * elements + batch.rows * self.kv_bytes(layer);

        let preprocess = self.traffic(2.0 * BF16 * elements);
        let dq = self.launch(inputs + BF16 * elements, (recomputed + 1.0) * matmul_flops);
        let dkv = self.launch(
            inputs + 2.0 * BF16 * elements,
            (recomputed + 2.0) * matmul_flops,
        );
        let rope = self.traffic(3.0 * BF16 * elements + BF16 * batch.rows * qkv.outputs);
        preprocess + dq + dkv + rope
    }

    /// The convolution is recomputed and backpropagated in about ten sweeps over its channels. The delta
    /// rule takes about thirty over its values, and writes and reads its state at every 16th row.
    fn recurrent_backward(&self, mixer: &Recurrent, rows: f64) -> f64 {
        let convolution = 10 * mixer.channels(self.model.hidden_size);
        let delta_rule = mixer
            .heads
            .map_or(0, |heads| 30 * heads.value_row() + 2 * heads.state() / 16);
        self.traffic(rows * F32 * (convolution + delta_rule) as f64)
    }
}

#[cfg(test)]
mod tests;
