"""Translates the options of `generate()` and of vLLM's `SamplingParams` to Tina's config keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl.config import RolloutArguments

_KEYS = {
    "temperature": "sampling.temperature",
    "top_p": "sampling.top_p",
    "top_k": "sampling.top_k",
    "min_p": "sampling.min_p",
    "max_new_tokens": "sampling.max_tokens",
    "max_tokens": "sampling.max_tokens",
    "stop": "sampling.stop",
    "stop_strings": "sampling.stop",
    "eos_token_id": "sampling.stop_token_ids",
    "stop_token_ids": "sampling.stop_token_ids",
}
# These options concern speed, beam search or the form of the result. `max_time` guards against a slow sampler.
_WITHOUT_EFFECT = {
    "_from_model_config",
    "bos_token_id",
    "cache_config",
    "cache_implementation",
    "compile_config",
    "disable_compile",
    "early_stopping",
    "include_stop_str_in_output",
    "length_penalty",
    "low_memory",
    "max_time",
    "output_attentions",
    "output_hidden_states",
    "pad_token_id",
    "remove_invalid_values",
    "renormalize_logits",
    "seed",
    "transformers_version",
    "use_cache",
}
# Tina supports these options only with the given values.
_FIXED = {
    "do_sample": True,
    "epsilon_cutoff": 0.0,
    "eta_cutoff": 0.0,
    "frequency_penalty": 0.0,
    "min_length": 0,
    "min_new_tokens": 0,
    "min_tokens": 0,
    "no_repeat_ngram_size": 0,
    "num_beam_groups": 1,
    "num_beams": 1,
    "num_return_sequences": 1,
    "output_scores": False,
    "presence_penalty": 0.0,
    "repetition_penalty": 1.0,
    "return_dict_in_generate": False,
    "typical_p": 1.0,
}
_VLLM_DEFAULTS = {"temperature": 1.0, "top_p": 1.0, "top_k": 0, "min_p": 0.0, "max_tokens": 16}
# TRL always takes these from its arguments, so their values in a model's `generation_config` don't matter.
_SET_BY_ARGUMENTS = {"do_sample", "max_length", "repetition_penalty", *_KEYS} - {"stop_strings"}


def sampling_keys(args: RolloutArguments) -> dict[str, Any]:
    keys: dict[str, Any] = {
        "sampling.temperature": args.temperature,
        "sampling.top_p": args.top_p,
        "sampling.top_k": args.top_k,
        "sampling.min_p": args.min_p,
        "sampling.max_tokens": args.max_completion_length,
        "sampling.regex": args.vllm_structured_outputs_regex or args.vllm_guided_decoding_regex,
    }
    options = dict(args.generation_kwargs or {})
    for name in (*_KEYS, *_FIXED):
        value = getattr(args.vllm_sampling_params, name, None)
        if value not in (None, [], _VLLM_DEFAULTS.get(name)):
            options[name] = value
    keys.update({_KEYS[name]: options.pop(name) for name in _KEYS if name in options})
    if keys["sampling.max_tokens"] is not None:
        options.pop("max_length", None)  # `max_new_tokens` overrides it.
    if refused := _unsupported(options):
        raise UnsupportedError(f"Tina doesn't support the generation options {', '.join(refused)}; remove them")
    for key in ("sampling.stop", "sampling.stop_token_ids"):
        if isinstance(keys.get(key), str | int):
            keys[key] = [keys[key]]
    # vLLM turns top-k off with -1, and older versions of TRL with None.
    keys["sampling.top_k"] = max(keys["sampling.top_k"] or 0, 0)
    return keys


def unsupported_in_model(generation_config: Mapping[str, Any]) -> list[str]:
    """Names the settings of a model's `generation_config` that TRL would sample with, and that Tina can't."""
    return _unsupported({name: value for name, value in generation_config.items() if name not in _SET_BY_ARGUMENTS})


def _unsupported(options: Mapping[str, Any]) -> list[str]:
    effective = (name for name in options if name not in _WITHOUT_EFFECT)
    return [name for name in effective if options[name] not in (None, [], _FIXED.get(name))]
