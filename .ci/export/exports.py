"""Compares exported models in transformers, PEFT and llama.cpp with Tina's own log-probs and answers.

How far rounded weights move a log-prob depends on the trained model, and says nothing about the export. So a rounded
file must have exactly the weights of the export in f32, rounded as torch and llama.cpp round them. Merged matrices
in f16 are rounded stochastically, so each of their weights must be one of its two neighbours, without a bias.
"""

import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

import gguf
import k_quants
import torch
import xllamacpp
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

RUN, OUT = sys.argv[1:]
QUESTIONS = ["What is 17 + 5?", "What is 8 + 9?", "What is 23 + 46?", "What is the capital of France?"]


def tina(command, *arguments, text=None):
    command = [os.environ["TINA"], command, "--dtype", "f32", *arguments]
    return subprocess.run(command, input=text, check=True, capture_output=True, text=True).stdout


def log_probs(sequences, export=None):
    """Tina's, of each sequence's tokens from the second on, with this export or else with the run's adapter."""
    model = ["--model", f"{OUT}/{export}"] if export else [f"{RUN}@latest"]
    lines = "\n".join(json.dumps({"tokens": tokens}) for tokens in sequences)
    return [json.loads(line)["logprobs"] for line in tina("logprobs", *model, text=lines).splitlines()]


def apart(name, ours, theirs, bound, summary=max):
    """Fails where any two log-probs are further apart, or where another summary of their distances is larger."""
    far = summary(abs(a - b) for one, other in zip(ours, theirs, strict=True) for a, b in zip(one, other, strict=True))
    print(f"{name}: log-probs {far:.1e} apart ({summary.__name__}), {bound:.0e} allowed")
    assert far < bound, name


def metadata(reader: gguf.GGUFReader) -> dict[str, object]:
    return {key: field.contents() for key, field in reader.fields.items()}


def check_f16(name: str, rounded: torch.Tensor, exact: torch.Tensor) -> None:
    nearest = exact.half()
    assert rounded.dtype == torch.float16, name
    if exact.ndim == 1 or not name.startswith(("model.layers.", "blk.")):
        assert torch.equal(rounded, nearest), name
        return
    other = torch.nextafter(nearest, torch.where(exact > nearest, torch.inf, -torch.inf).half())
    chance = (exact - nearest) / (other.float() - nearest)
    assert ((rounded == nearest) | ((rounded == other) & (chance > 0))).all(), name
    assert abs((rounded == other).sum() - chance.sum()) <= 6 * chance.sum().sqrt(), name


def check_rounding() -> None:
    """Fails unless the rounded exports have the weights of those in f32, correctly rounded."""
    exact, rounded = (load_file(f"{OUT}/{name}/model.safetensors") for name in ("exact", "folder"))
    assert exact.keys() == rounded.keys()
    for name, weights in rounded.items():
        check_f16(name, weights, exact[name])
    exact_gguf = gguf.GGUFReader(f"{OUT}/exact.gguf")
    for file, kind in (("model.gguf", "F16"), ("small.gguf", "Q8_0")):
        reader = gguf.GGUFReader(f"{OUT}/{file}")
        file_type = gguf.LlamaFileType[f"MOSTLY_{kind}"]
        assert metadata(reader) == metadata(exact_gguf) | {"general.file_type": file_type}, file
        for source, tensor in zip(exact_gguf.tensors, reader.tensors, strict=True):
            assert tensor.tensor_type.name == (kind if source.data.ndim == 2 else "F32"), (file, tensor.name)
            if tensor.tensor_type.name == "F16":
                check_f16(tensor.name, torch.tensor(tensor.data), torch.tensor(source.data))
            else:
                assert (tensor.data == gguf.quantize(source.data, tensor.tensor_type)).all(), (file, tensor.name)
    print("f16 and Q8_0: the weights are those in f32, rounded")


def check_torch(name, model, tokenizer, bound, export=None):
    """A model of transformers, in f32 arithmetic: log-probs of its own greedy answers, and their text."""
    sequences, theirs = [], []
    for question in QUESTIONS:
        messages = [{"role": "user", "content": question}]
        inputs = tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, return_dict=True, return_tensors="pt"
        )
        with torch.no_grad():
            whole = model.generate(**inputs, max_new_tokens=24, do_sample=False)
            logits = model(whole[:, :-1]).logits.log_softmax(-1)
        sequences.append(whole[0].tolist())
        theirs.append(logits.gather(-1, whole[:, 1:, None])[0, :, 0].tolist())
        answer = tokenizer.decode(whole[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        assert answer.strip() == ANSWERS[question], (name, question, answer, ANSWERS[question])
    apart(name, log_probs(sequences, export), theirs, bound)


def check_llama(name, bound, same_answers=True, summary=max, export=None):
    """A GGUF file in llama.cpp: greedy answers through its own chat template, and log-probs of their tokens."""
    params = xllamacpp.CommonParams()
    params.model.path = f"{OUT}/{name}"
    params.n_ctx, params.n_parallel, params.warmup = 1024, 1, False
    server = xllamacpp.Server(params)
    greedy = {"temperature": 0, "max_tokens": 24, "cache_prompt": False}
    sequences, theirs = [], []
    for question in QUESTIONS:
        messages = [{"role": "user", "content": question}]
        said = server.handle_chat_completions({"messages": messages, **greedy})
        answer = said["choices"][0]["message"]["content"]
        same = answer.strip() == ANSWERS[question]
        assert same or not same_answers, (name, question, answer, ANSWERS[question])
        prompt = TOKENIZER.apply_chat_template(messages, add_generation_prompt=True, return_dict=True)["input_ids"]
        said = server.handle_completions({"prompt": prompt, "n_probs": 1, **greedy})
        found = said["choices"][0]["logprobs"]["content"]
        sequences.append(prompt + [token["id"] for token in found])
        theirs.append([token["logprob"] for token in found])
    ours = [own[-len(their) :] for own, their in zip(log_probs(sequences, export), theirs, strict=True)]
    apart(name, ours, theirs, bound, summary)


ANSWERS = {question: tina("sample", f"{RUN}@latest", "--max-tokens", "24", question).strip() for question in QUESTIONS}
TOKENIZER = AutoTokenizer.from_pretrained(f"{OUT}/folder")
ADAPTER_TOKENIZER = AutoTokenizer.from_pretrained(f"{OUT}/adapter")


def load(name):
    return AutoModelForCausalLM.from_pretrained(f"{OUT}/{name}", dtype=torch.float32).eval()


check_rounding()
check_torch("transformers, merged in f32", load("exact"), TOKENIZER, 1e-3)
check_torch("transformers, merged in f16", load("folder"), TOKENIZER, 1e-3, export="folder")
check_torch("PEFT", PeftModel.from_pretrained(load("base"), f"{OUT}/adapter"), ADAPTER_TOKENIZER, 1e-3)
check_llama("exact.gguf", 1e-1)
check_llama("model.gguf", 1e-1)
# Where two digits are about as likely, rounding to 8 bits may change which is said. With such weights llama.cpp
# rounds the activations too, which moves a single token's log-prob by tenths, so this run is judged by the mean.
check_llama("small.gguf", 5e-2, same_answers=False, summary=statistics.mean)
# K-quants move log-probs further, so llama.cpp is compared with Tina's own reading of the same file.
for kind in k_quants.KINDS:
    k_quants.compare("the run", Path(OUT, "exact.gguf"), Path(OUT, f"{kind}.gguf"), kind)
    check_llama(f"{kind}.gguf", 5e-2, same_answers=False, summary=statistics.mean, export=f"{kind}.gguf")
