"""Builds a tiny random model of any architecture of transformers, by shrinking its default config.

The model keeps every kind of layer that the default has. Windows shrink to a few tokens more than the texts of the
backend's probe, so that, as with a real model, a run exceeds them and the probe doesn't.
"""

import re
from typing import Any

import torch
import transformers

VOCAB = 128
HIDDEN = 64
HEADS = 4
WINDOW = 8
POSITIONS = 256
END_TOKEN = 2
# Each integer of a config shrinks to the value of the first pattern that matches its whole key.
SIZES = {
    r"(text_|decoder_|unpadded_|output_)?vocab_size(_per_layer_input)?": VOCAB,
    r"max_(position_embeddings|seq_len|target_positions)|n_positions|n_ctx|context_length": POSITIONS,
    r"original_max_position_embeddings": 128,
    r"sliding_window(_size)?|(attention_|keep_)?window_size|attention_chunk_size|local_attention": WINDOW,
    r"(mamba_)?chunk_size|floor_scale|log_scaling_n_floor|rel_extent": WINDOW,
    r"index_topk|indexer_budget|heavily_compressed_attention|local_attention_window_len": WINDOW,
    r"index_(block_size|compression|kpool|num_local_tokens)": 4,
    r"index_(topk_blocks|num_heads|num_sink_tokens)": 2,
    # An indexer with few heads gives many keys a score of exactly 0, and rounding then decides which it keeps.
    r"qk_head_dim|index(er)?_n_heads": 32,
    r"rotary_dim|mamba_n_heads|mamba_num_heads|n_mamba_heads": 8,
    r".*head_?dim|.*_d_head|d_head|d_kv|dim_head|kv_channels|attention_head_size|query_pre_attn_scalar": 16,
    r".*(key_value_heads|kv_heads|key_heads|query_groups)": 2,
    r".*heads|n_head": HEADS,
    r"(moe_k|moe_topk|.*experts_per_tok(en)?|top_k_experts)": 2,
    r"n_groups?|num_expert_group|topk_group|o_groups": 1,
    r".*experts|zero_expert_num": 4,
    r".*(_rank|_lowrank|state_size|d_state)|hidden_size_per_layer_input|hc_sinkhorn_iters": 8,
    r".*(intermediate_size|ffn_dim|ffn_hidden_size).*|d_ff|dff|dim_ff|d_inner|mlp_dim|share_expert_dim": 48,
    r".*(hidden_size|hidden_dim|embed_dim|embedding_size|embedding_dim|projection_dim|output_dim)": HIDDEN,
    r"d_model|n_embd|emb_dim|lru_width|word_embed_proj_dim|dim_model_base": HIDDEN,
    r"projector_input_dim|hidden_size_global": HIDDEN,
    r"adapter_(in_dim|out_dim|input_size)|codebook_dim|upsample_groups|upsample_initial_channel|decoder_dim": HIDDEN,
    r".*vocab.*|codebook_size|num_embeddings|position_embedding_size|split_ngram_parts": 32,
    r"(base|latent|output)_channels|block_multiple_of": 32,
}
DEPTH = re.compile(r"(num_|n_)?(hidden_|decoder_|encoder_)?layers?|depth|num_blocks")
LAYER_INDICES = re.compile(
    r".*(_idxs|_indexes|_indices|layer_ids)|(cross_attention|mlp_only|moe|index|rope_scaling)_layers"
)
MIN_LAYERS = 2
MAX_LAYERS = 8

# Some default configs lack these values, without which no model can be built.
REQUIRED = {
    "head_dim": 16,
    "num_key_value_heads": 2,
    "num_experts_per_tok": 2,
    "n_routed_experts": 4,
    "n_shared_experts": 1,
}

ROPE = {"rope_type": "default", "rope_theta": 1e4}
MULTIMODAL_ROPE = {"rope_parameters": {**ROPE, "mrope_section": [2, 2, 4]}}
GEMMA_LAYERS = {"num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2}
GEMMA4 = {
    **GEMMA_LAYERS,
    "per_layer_config": {1: {"head_dim": 32}, 3: {"head_dim": 32}},
    "final_logit_softcapping": 3.0,
    "use_bidirectional_attention": "vision",
}
GEMMA4_EXPERTS = {"num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 16}
DORY_LAYERS = {"num_hidden_layers": 6, "layer_types": ["sliding_attention", "mlp"] * 2 + ["full_attention", "mlp"]}
ENCODER = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
IMAGE_TOKENS = {"<image>": 127, "<|extra_200|>": 126}
LFM2 = {"num_hidden_layers": 3, "layer_types": ["conv", "full_attention", "conv"], "full_attn_idxs": [1]}
ZAMBA = {"attention_hidden_size": 128, "attention_head_dim": 32, "num_hidden_layers": 4}
ZAMBA_LAYERS = ["linear_attention", "hybrid"] * 2
# These replace values of a shrunk config, by its `model_type`. They are sizes that depend on others, values that the
# default lacks, and features of the published models that the default leaves out. Doge's and Moshi's
# windows are as long as their contexts.
OVERRIDES: dict[str, dict[str, Any]] = {
    "apertus1p5": {"image_token_offset": 64, "audio_token_offset": 96},
    "bamba": {"attn_layer_indices": [1]},
    "chameleon": {"vocabulary_map": IMAGE_TOKENS},
    "cohere_compass_text": {"rope_parameters": {"full_attention": MULTIMODAL_ROPE["rope_parameters"]}},
    "dbrx": {"attn_config": {"kv_n_heads": 1, "rope_theta": 1e4, "clip_qkv": 8.0}},
    "deepseek_ocr2_text": {"mlp_layer_types": ["dense", "sparse"]},
    "diffusion_gemma_text": GEMMA4 | GEMMA4_EXPERTS,
    "doge": {"keep_window_size": POSITIONS},
    "dory": {"n_input_layers": 2, "n_recurrent_layers": 2, "n_output_layers": 2, **DORY_LAYERS},
    "dots3_note_text": {"head_dim": 32},
    "emu3": {"vocabulary_map": IMAGE_TOKENS},
    "ernie4_5_vl_moe_text": MULTIMODAL_ROPE,
    "falcon_h1": {"mamba_d_ssm": 64},
    "gemma2": {"final_logit_softcapping": 3.0, "attn_logit_softcapping": 1.0},
    "gemma3n_text": {
        **GEMMA_LAYERS,
        "num_kv_shared_layers": 2,
        "intermediate_size": 48,
        "activation_sparsity_pattern": [0.95, 0.0, 0.0, 0.0],
    },
    "gemma4": {
        "vision_config": {**ENCODER, "num_key_value_heads": 2, "intermediate_size": 32, "position_embedding_size": 16},
        "audio_config": {**ENCODER, "output_proj_dims": 32},
    },
    "gemma4_text": {**GEMMA4, **GEMMA4_EXPERTS, "enable_moe_block": True, "num_kv_shared_layers": 2},
    "gemma4_unified_text": {**GEMMA4, "num_kv_shared_layers": 0, "attention_k_eq_v": True},
    "glm4v_moe_text": {"rope_parameters": {**ROPE, "partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1]}},
    "glm4v_text": MULTIMODAL_ROPE,
    "glm_ocr_text": MULTIMODAL_ROPE,
    "granite4_vision": {"deepstack_layer_map": [[-1, 0]], "downsample_rate": "1/2"},
    "granitemoehybrid": {"layer_types": ["linear_attention", "full_attention"]},
    "hunyuan_vl_text": {"rope_parameters": {**ROPE, "mrope_section": [2, 2, 2, 2]}},
    "lfm2": LFM2,
    "lfm2_moe": LFM2,
    "mamba2": {"num_heads": 8},
    "mistral4": {"head_dim": 32},
    "molmo2_adapter": {"vision_feature_layer": [1, 0]},
    "molmo3_adapter": {"vision_feature_layer": [1, 0]},
    "moshi": {"sliding_window": POSITIONS},
    "muse_spark_audio": {"hidden_sizes": [8] * 4, "num_hidden_layers": 4},
    "paddleocr_vl_text": MULTIMODAL_ROPE,
    "qwen2_5_omni_text": MULTIMODAL_ROPE,
    "qwen2_5_vl_text": MULTIMODAL_ROPE,
    "qwen2_vl_text": MULTIMODAL_ROPE,
    "qwen3_omni_moe": {"enable_audio_output": False},
    "qwen4_exp_text": {
        "indexer_n_heads": 32,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 16,
        "indexer_budget": WINDOW,
        "indexer_compress_ratio": 2,
    },
    "recurrent_gemma": {"num_hidden_layers": 3},
    "reformer": {"axial_pos_embds_dim": [16, 48], "axial_pos_shape": [16, 16]},
    "sam_vision_model": {"global_attn_indexes": [1]},
    "step3p5": {"sliding_window": WINDOW},
    "vibevoice_acoustic_tokenizer_encoder": {"num_filters": 2},
    "xlm": {"causal": True},
    "xmod": {"default_language": "en_XX"},
    "zamba": {**ZAMBA, "layers_block_type": ZAMBA_LAYERS},
    "zamba2": {**ZAMBA, "layers_block_type": ZAMBA_LAYERS, "hybrid_layer_ids": [1, 3]},
}


def architectures() -> list[str]:
    """Returns every `model_type` that has a class for generating text, with or without other inputs."""
    auto = transformers.models.auto.modeling_auto
    return sorted({*auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, *auto.MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES})


def layers_needed(config: dict[str, Any], depth: int) -> int:
    """Returns how many of the first layers it takes to have each kind of layer."""
    needed = MIN_LAYERS
    for value in config.values():
        if isinstance(value, list | tuple) and len(value) == depth:
            needed = max([needed, *(value.index(kind) + 1 for kind in value if value.index(kind) < MAX_LAYERS)])
    for key in ("first_k_dense_replace", "num_dense_layers", "attn_layer_offset"):
        needed = max(needed, (config.get(key) or 0) + 1)
    return min(needed, depth)


def shrunk_integer(key: str, value: int) -> int:
    # A trained model never samples its padding token, which some models don't count as a position. A random one would.
    if key == "pad_token_id":
        return END_TOKEN
    if key.endswith(("token_id", "token_index")):
        # Different special tokens mostly stay different, and none is a character of the tests' tokenizer.
        return value if value < 3 else VOCAB - 1 - value % 29
    size = next((size for pattern, size in SIZES.items() if re.fullmatch(pattern, key)), value)
    return size if size == VOCAB else min(value, size)


def shrunk(config: dict[str, Any]) -> dict[str, Any]:
    depths = {key: value for key, value in config.items() if DEPTH.fullmatch(key) and type(value) is int}
    depth = config.get("num_hidden_layers") or max(depths.values(), default=0)
    layers = layers_needed(config, depth)

    result: dict[str, Any] = {}
    for key, value in config.items():
        if key in depths:
            value = min(value, layers)
        elif key == "per_layer_config" and value:
            value = {index: shrunk(own) for index, own in value.items() if int(index) < layers}
        elif key == "mrope_section":
            value = [2, 2, 4]
        elif isinstance(value, dict) and all(isinstance(own, str) for own in value):
            value = shrunk(value)
        elif isinstance(value, list | tuple):
            if LAYER_INDICES.fullmatch(key):
                value = [index for index in value if index < layers]
            elif len(value) == depth:
                value = value[:layers]
            value = [shrunk_integer(key.removesuffix("_per_layer"), one) if type(one) is int else one for one in value]
        elif type(value) is int:
            value = shrunk_integer(key, value)
        elif value is None:
            value = REQUIRED.get(key)
        result[key] = value

    # Some architectures have no grouped-query attention.
    if "num_key_value_heads" in config and config["num_key_value_heads"] == config.get("num_attention_heads"):
        result["num_key_value_heads"] = result["num_attention_heads"]
    if "is_decoder" in config:
        result["is_decoder"] = True
    return result | OVERRIDES.get(config.get("model_type", ""), {})


def tiny_config(architecture: str) -> Any:
    default = transformers.AutoConfig.for_model(architecture)
    return type(default).from_dict(shrunk(default.to_dict()))


def auto_class(config: Any) -> Any:
    """Returns the class that a published checkpoint is saved from, which has its encoders too."""
    if type(config) in transformers.MODEL_FOR_MULTIMODAL_LM_MAPPING:
        return transformers.AutoModelForMultimodalLM
    return transformers.AutoModelForCausalLM


def tiny_model(architecture: str) -> Any:
    config = tiny_config(architecture)
    with torch.device("meta"):
        size = auto_class(config).from_config(config).num_parameters()
    if size > 50_000_000:
        raise ValueError(f"the model still has {size:,} parameters")

    torch.manual_seed(0)
    model = auto_class(config).from_config(config, dtype=torch.float32)
    # The usual initialization leaves some layers without any effect, and a mistake in them would go unnoticed.
    with torch.no_grad():
        for weight in model.parameters():
            if weight.dim() > 1 and weight.is_floating_point():
                weight.normal_(std=0.1)
            elif weight.is_floating_point():
                weight.add_(0.1 * torch.randn_like(weight))
        # With larger embeddings, a model whose head is tied to them only repeats its last token.
        for module in model.modules():
            if isinstance(module, torch.nn.Embedding):
                module.weight.mul_(0.5)
    return model.eval()
