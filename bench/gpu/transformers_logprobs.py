"""Prints the tokens of texts, and their log-probs from transformers in f32 and bf16: MODEL TEXT..."""

import json
import sys

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


@torch.no_grad()
def logprobs(folder: str, dtype: torch.dtype, sequences: list[list[int]]) -> list[float]:
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype).to(DEVICE)
    found = []
    for sequence in sequences:
        tokens = torch.tensor(sequence, device=DEVICE)
        logits = model(tokens[None]).logits[0, :-1].float()
        found += logits.log_softmax(-1).gather(1, tokens[1:, None])[:, 0].tolist()
    return found


def main() -> None:
    folder, *texts = sys.argv[1:]
    sequences = AutoTokenizer.from_pretrained(folder)(texts, add_special_tokens=False).input_ids
    dtypes = {"f32": torch.float32, "bf16": torch.bfloat16}
    found = {name: logprobs(folder, dtype, sequences) for name, dtype in dtypes.items()}
    print(json.dumps({"tokens": sequences, **found}))


if __name__ == "__main__":
    main()
