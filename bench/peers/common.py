"""What the peers' scripts share."""

import argparse
import os
import timeit

import torch
from transformers import AutoModelForCausalLM

DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16}


def arguments(doc):
    """A parser of the arguments that all of them have."""
    parser = argparse.ArgumentParser(
        description=doc, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--model", required=True, help="folder in Hugging Face layout")
    parser.add_argument("--sequences", type=int, default=64)
    parser.add_argument("--prompt", type=int, default=64, help="tokens of a prompt")
    return parser


def seconds_of_a_matmul(rows: int, dtype: torch.dtype) -> float:
    """Returns the best of several times for a linear layer whose weights don't fit into the cache."""
    x = torch.randn(rows, 2048).to(dtype)
    weight = torch.randn(16384, 2048).to(dtype)
    return min(timeit.repeat(lambda: torch.nn.functional.linear(x, weight), number=1, repeat=3))


def fastest_dtype(rows: int) -> str:
    """Returns the faster type for matmuls with so many rows. Without bf16 instructions it is usually f32."""
    torch.set_num_threads(os.cpu_count())
    return min(DTYPES, key=lambda name: seconds_of_a_matmul(min(rows, 256), DTYPES[name]))


def load(folder, dtype):
    """The model in one of DTYPES, which ends at no token."""
    torch.manual_seed(1)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=DTYPES[dtype]).eval()
    model.generation_config.eos_token_id = None
    model.generation_config.pad_token_id = 0
    return model
