"""Tests that scripts fall back to the PyTorch backend. `.ci/torch` runs this file."""

import peft
import torch
import transformers

from tina_rl import _device


def test_a_model_of_an_unknown_family_is_trained_by_pytorch(grpo, model, tmp_path, capsys):
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    sizes = {"n_embd": 32, "n_layer": 2, "n_head": 2, "n_positions": 64, "vocab_size": len(tokenizer)}
    config = transformers.GPT2Config(**sizes, bos_token_id=None, eos_token_id=tokenizer.eos_token_id)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path / "gpt2")
    tokenizer.save_pretrained(tmp_path / "gpt2")
    lora = peft.LoraConfig(r=2, target_modules=["c_attn"])
    trainer = grpo(trainer={"model": str(tmp_path / "gpt2"), "peft_config": lora}, max_steps=2)
    trainer.train()
    trainer.save_model()
    assert "so PyTorch computes the model (torch:cpu)" in "".join(capsys.readouterr())

    # The saved adapter is the trained one, and changes only the layers that the script has named.
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "gpt2")
    saved = peft.PeftModel.from_pretrained(base, tmp_path / "out")
    changed = {name.split(".")[-4] for name, weight in saved.named_parameters() if "lora_B" in name and weight.any()}
    assert changed == {"c_attn"}
    tokens = torch.tensor([[5, 6, 7]])
    torch.testing.assert_close(saved(tokens).logits, trainer.model.eval()(tokens).logits)


def test_only_a_device_that_tina_refuses_goes_to_pytorch(model):
    assert _device.training_device("cpu", model) == "cpu"
    assert _device.training_device("cuda:99", model) == "torch:cuda:99"
    assert _device.training_device("mps", model) == "torch:mps"
