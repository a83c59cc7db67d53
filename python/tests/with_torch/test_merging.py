"""Every merge into 16-bit weights keeps an update that is far below their spacing."""

import copy

import peft
import pytest
import torch
import transformers

from tina_rl._binary import LostUpdateError
from tina_rl._export import export_merged
from tina_rl._torch_model import TorchModel


def load(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="auto")


def with_adapter(base, size):
    """Adds an adapter whose update is about `size` times the spacing of the weights."""
    torch.manual_seed(1)
    model = peft.get_peft_model(base, peft.LoraConfig(r=4, target_modules="all-linear"))
    for name, weight in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(weight, std=0.3 * size * torch.finfo(base.dtype).eps)
    return model


def flat(model):
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().double()


def merge_and_unload(model, folder):
    return copy.deepcopy(TorchModel(model, None).model).merge_and_unload()


def safe_merge(model, folder):
    return TorchModel(model, None).model.merge_and_unload(safe_merge=True, adapter_names=["default"])


def save_merged(model, folder):
    TorchModel(model, None).save_merged(folder / "merged")
    return load(folder / "merged")


def update_a_plain_model(model, folder):
    model.save_pretrained(folder / "adapter")
    plain = TorchModel(load(folder / "base"), None)
    plain.load_adapter(folder / "adapter", folder / "base")
    return plain.model


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("merge", [merge_and_unload, safe_merge, save_merged, update_a_plain_model])
def test_a_small_update_is_kept_reproducibly(model, tmp_path, merge, dtype):
    load(model).to(dtype).save_pretrained(tmp_path / "base")
    base = flat(load(tmp_path / "base"))
    trained = with_adapter(load(tmp_path / "base"), 0.05)
    update = flat(copy.deepcopy(trained).double().merge_and_unload()) - base

    def kept(merged):
        return float((flat(merged) - base) @ update / (update @ update))

    assert kept(copy.deepcopy(trained).merge_and_unload()) < 0.5
    merged = merge(copy.deepcopy(trained), tmp_path)
    assert {weight.dtype for weight in merged.parameters()} == {dtype}
    assert kept(merged) == pytest.approx(1, abs=0.1)
    assert torch.equal(flat(merged), flat(merge(trained, tmp_path)))


@pytest.mark.parametrize("merge", [safe_merge, save_merged])
def test_a_drowned_update_is_refused_and_the_model_keeps_its_adapter(model, tmp_path, merge):
    trained = with_adapter(load(model).bfloat16(), 2e-5)
    before = flat(trained)
    with pytest.raises(LostUpdateError, match="too coarse"):
        merge(trained, tmp_path)
    assert torch.equal(flat(trained), before)
    assert not (tmp_path / "merged").exists()

    merge(trained.float(), tmp_path)


def test_the_warning_of_an_export_reaches_the_script(model, tmp_path):
    with_adapter(load(model), 10).save_pretrained(tmp_path / "adapter")
    assert "Save it as 'f32'" in export_merged(tmp_path / "adapter", tmp_path / "merged", "--dtype", "bf16")
