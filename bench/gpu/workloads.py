"""The model shapes and batches of the race, which all programs share."""

from dataclasses import dataclass

PROMPT_TOKENS = 200
RANK = 32
ALPHA = 128
TEMPERATURE = 0.7
LEARNING_RATE = 1e-6
# The first step compiles kernels and allocates memory, so it isn't timed.
STEPS = 3
DELTA_HEAD_DIM = 128
CONVOLUTION_KERNEL = 4


@dataclass(frozen=True)
class Shape:
    model_type: str
    hidden: int
    intermediate: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    vocabulary: int
    # In Qwen3.5, three of four layers are Gated DeltaNets with so many heads.
    delta_heads: int = 0

    def is_recurrent(self, layer: int) -> bool:
        return self.delta_heads > 0 and layer % 4 < 3

    def linear_layers(self, layer: int) -> dict[str, tuple[int, int]]:
        """Returns the outputs and inputs of each linear layer that gets an adapter."""
        queries = self.heads * self.head_dim
        keys = self.kv_heads * self.head_dim
        values = self.delta_heads * DELTA_HEAD_DIM
        attention = {
            # Qwen3.5's queries come with an output gate.
            "self_attn.q_proj": (2 * queries if self.delta_heads else queries, self.hidden),
            "self_attn.k_proj": (keys, self.hidden),
            "self_attn.v_proj": (keys, self.hidden),
            "self_attn.o_proj": (self.hidden, queries),
        }
        delta_net = {"linear_attn.in_proj_qkv": (3 * values, self.hidden), "linear_attn.out_proj": (self.hidden, values)}
        return (delta_net if self.is_recurrent(layer) else attention) | {
            "mlp.gate_proj": (self.intermediate, self.hidden),
            "mlp.up_proj": (self.intermediate, self.hidden),
            "mlp.down_proj": (self.hidden, self.intermediate),
        }

    def lora_modules(self) -> list[str]:
        return sorted({name.split(".")[1] for layer in range(self.layers) for name in self.linear_layers(layer)})


SHAPES = {
    "tiny": Shape("qwen2", 128, 256, 2, 2, 1, 64, 49_216),
    "0.6B": Shape("qwen3", 1024, 3072, 28, 16, 8, 128, 151_936),
    "1.5B": Shape("qwen2", 1536, 8960, 28, 12, 2, 128, 151_936),
    "7B": Shape("qwen2", 3584, 18_944, 28, 28, 4, 128, 152_064),
    "qwen3.5": Shape("qwen3_5_text", 2048, 6144, 24, 8, 2, 256, 248_320, delta_heads=16),
}


@dataclass(frozen=True)
class Batch:
    prompts: int
    group: int
    new_tokens: int
    # Sampling alone ignores these two.
    kl_beta: float = 0.0
    dropout: float = 0.0
    prompt_tokens: int = PROMPT_TOKENS

    @property
    def completions(self) -> int:
        return self.prompts * self.group

    @property
    def length(self) -> int:
        return self.prompt_tokens + self.new_tokens

    def kv_bytes(self, shape: Shape) -> int:
        """Returns the size of a KV cache in bf16 that holds the whole batch, with room for partly filled pages."""
        recurrent = sum(map(shape.is_recurrent, range(shape.layers)))
        per_token = 4 * (shape.layers - recurrent) * shape.kv_heads * shape.head_dim
        # Beside each recurrent state, there is room for two copies.
        states = 3 * 4 * recurrent * shape.delta_heads * DELTA_HEAD_DIM**2
        return int(1.15 * self.completions * ((self.length + 16) * per_token + states))


def batches(shape: str) -> dict[str, Batch]:
    """The tiny model gets batches that are small enough for the emulator."""
    if shape == "tiny":
        return {"paper": Batch(1, 2, 4, 0.04, 0.05, 8), "wide": Batch(2, 2, 3, 0, 0, 8), "one": Batch(1, 1, 4, 0, 0, 8)}
    return {"paper": Batch(8, 4, 3584, 0.04, 0.05), "wide": Batch(32, 8, 1024), "one": Batch(1, 1, 1024)}
