"""Fixtures for the tests that compare the package with TRL."""

import json
import random

import pytest


@pytest.fixture(scope="session")
def chat_model(model, tmp_path_factory):
    """A tiny model that has been trained just enough to call tools, not always correctly."""
    import torch
    import transformers
    from comparing import TEMPLATE

    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=f"{model}/tokenizer.json", eos_token="<|im_end|>", pad_token="<unk>", chat_template=TEMPLATE
    )
    words = ["<tool_call>", "</tool_call>", '{"name": "', '", "arguments": {"n": ', "assistant", "user", "tool"]
    tokenizer.add_tokens([*words, "add", "halve", "slow", "jump"])
    torch.manual_seed(0)
    config = transformers.LlamaConfig.from_pretrained(model, vocab_size=len(tokenizer), architectures=None)
    network = transformers.LlamaForCausalLM(config)
    generator = random.Random(0)

    def conversation():
        messages = [{"role": "user", "content": "".join(generator.choices("go 123", k=generator.randrange(1, 6)))}]
        while len(messages) < 6 and generator.random() < 0.7:
            names = generator.choices(["add", "halve", "slow", "jump"], k=generator.choice([1, 1, 2]))
            calls = [{"function": {"name": name, "arguments": {"n": generator.randrange(10)}}} for name in names]
            messages.append({"role": "assistant", "content": "", "tool_calls": calls})
            messages += [
                {"role": "tool", "content": generator.choice(["7", "12", json.dumps({"e": 1})])} for _ in names
            ]
        return [*messages, {"role": "assistant", "content": generator.choice(["ok", "no", "done"])}]

    optimizer = torch.optim.AdamW(network.parameters(), lr=1e-2)
    for _ in range(150):
        options = {"padding": True, "return_tensors": "pt", "return_assistant_tokens_mask": True}
        batch = tokenizer.apply_chat_template([conversation() for _ in range(8)], **options)
        labels = batch["input_ids"].masked_fill(batch["assistant_masks"] == 0, -100)
        network(input_ids=batch["input_ids"], labels=labels).loss.backward()
        torch.nn.utils.clip_grad_norm_(network.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    folder = tmp_path_factory.mktemp("chat")
    network.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)
