"""What a script does to a model, a tokenizer or a collator takes effect as in TRL, or is refused by name."""

import importlib.resources

import peft
import pytest
import torch
import transformers
import trl
from comparing import dataset

from tina_rl import UnsupportedError
from tina_rl._chat import encode_with_assistant_mask
from tina_rl._order import TorchGenerator
from tina_rl._tokenizer import TransformersTokenizer
from tina_rl.trainer.responses import encode_tool_results
from tina_rl.unsloth import standardize_sharegpt, train_on_responses_only

ROWS = [{"text": "some words"}]
TRL_TEMPLATES = importlib.resources.files("trl") / "chat_templates"


def load(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def with_adapter(folder):
    return peft.get_peft_model(load(folder), peft.LoraConfig(task_type="CAUSAL_LM"))


def q_proj(model):
    return model.get_decoder().layers[0].self_attn.q_proj


@pytest.mark.parametrize(
    ("make", "change", "message"),
    [
        (load, lambda model: q_proj(model).requires_grad_(False), "q_proj.weight is frozen"),
        (with_adapter, lambda model: q_proj(model).lora_A.requires_grad_(False), "lora_A.*requires_grad=False"),
        (with_adapter, lambda model: model.get_input_embeddings().requires_grad_(True), "embed_tokens"),
        (with_adapter, lambda model: q_proj(model).set_scale("default", 2), "scaling"),
        (load, lambda model: q_proj(model).register_forward_hook(lambda *_: None), "hook on.*q_proj"),
        (load, lambda model: q_proj(model).weight.register_hook(lambda grad: 2 * grad), "gradient hook"),
        (load, lambda model: setattr(q_proj(model), "forward", lambda x: x), "q_proj.forward"),
        (load, lambda model: setattr(model.generation_config, "suppress_tokens", [5]), "suppress_tokens"),
    ],
)
@pytest.mark.parametrize("steps_before", [0, 1])
def test_a_change_to_the_model_is_refused(grpo, chat_model, make, change, message, steps_before):
    model = make(chat_model)

    class Change(transformers.TrainerCallback):
        def on_step_end(self, *arguments, **others):
            change(model)

    trainer = grpo(trainer={"model": model, "peft_config": None, "callbacks": [Change] * steps_before})
    if steps_before == 0:
        change(model)
    with pytest.raises(UnsupportedError, match=message):
        trainer.train()
    assert trainer.state.global_step == steps_before


def test_what_libraries_do_to_a_model_is_accepted_but_new_weights_during_training_are_not(sft, chat_model):
    model = with_adapter(chat_model)
    model.enable_input_require_grads()
    model.gradient_checkpointing_enable()

    class Decay(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            if state.global_step == 2:
                q_proj(model).lora_B["default"].weight.data.mul_(0.5)

    trainer = sft(ROWS, {"model": model, "peft_config": None, "callbacks": [Decay]})
    with pytest.raises(UnsupportedError, match="changed.*lora_B"):
        trainer.train()
    assert trainer.state.global_step == 2


def test_added_tokens_are_refused_only_if_the_script_relies_on_learning_them(sft, chat_model):
    model, tokenizer = load(chat_model), transformers.AutoTokenizer.from_pretrained(chat_model)
    tokenizer.add_tokens(["<yes>"])
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    options = {"model": model, "peft_config": None, "processing_class": tokenizer}
    with pytest.raises(UnsupportedError, match="<yes>"):
        sft([{"text": "cold<yes>"}], options).train()
    sft(ROWS, options, max_steps=1).train()


def test_without_lora_checkpoints_and_saved_models_are_whole_and_exact(sft, chat_model, tmp_path):
    options = {"model": chat_model, "peft_config": None, "eval_dataset": ROWS}
    trainer = sft(ROWS, options, eos_token="<|im_start|>", eval_strategy="steps", load_best_model_at_end=True)
    trainer.train()
    trainer.save_model(tmp_path / "saved")
    for folder in (tmp_path / "saved", tmp_path / "out/checkpoint-3"):
        saved = load(folder)
        assert not getattr(saved, "peft_config", None)
        assert q_proj(saved).weight.equal(q_proj(trainer.model).weight)
        assert not q_proj(saved).weight.equal(q_proj(load(chat_model)).weight)
        assert saved.generation_config.eos_token_id == [1, 2]


def trained_text(trainer):
    [labels] = next(iter(trainer.get_train_dataloader()))["labels"].tolist()
    return "".join("_" if label == -100 else trainer.processing_class.decode([label]) for label in labels)


def test_a_collator_decides_the_labels(sft, chat_model):
    tokenizer = transformers.AutoTokenizer.from_pretrained(chat_model)

    def build(collator, rows=({"input_ids": [69, 70, 0, 71]},)):
        return sft(list(rows), {"model": chat_model, "data_collator": collator})

    def last_token_only(rows):
        ids = torch.tensor([row["input_ids"] for row in rows])
        return {"input_ids": ids, "labels": torch.where(torch.arange(4) == 3, ids, -100)}

    assert trained_text(build(transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False))) == "ab_c"
    assert trained_text(build(last_token_only)) == "___c"
    with pytest.raises(UnsupportedError, match="weights"):
        build(lambda rows: {**last_token_only(rows), "weights": [1.0]}).train()
    with pytest.raises(UnsupportedError, match="at random"):
        build(lambda rows: {"input_ids": torch.randint(4, 90, (1, 20))}).train()


def test_unsloths_helpers_for_conversations(sft, chat_model):
    tokenizer = transformers.AutoTokenizer.from_pretrained(chat_model)
    turns = [{"from": role, "value": text} for role, text in zip(["human", "gpt"] * 2, "abcd", strict=True)]
    rows = standardize_sharegpt(dataset([{"conversations": turns}]))
    rows = rows.map(lambda row: {"text": tokenizer.apply_chat_template(row["conversations"], tokenize=False)})
    trainer = sft(rows, {"model": chat_model, "processing_class": tokenizer})
    train_on_responses_only(trainer, "<|im_start|>user\n", "<|im_start|>assistant\n")
    assert trained_text(trainer) == "_________b<|im_end|>\n_________d<|im_end|>\n<|im_end|>"
    assert trainer.train_dataset[0]["labels"].count(-100) == 18


@pytest.mark.parametrize("seed", [0, 42, 2**31 + 5])
def test_rows_are_shuffled_as_by_pytorch(seed):
    ours, theirs = TorchGenerator(seed), torch.Generator().manual_seed(seed)
    for count in (1, 7, 2000):
        assert ours.permutation(count) == torch.randperm(count, generator=theirs).tolist()


def tokenizer_with(chat_model, name):
    tokenizer = transformers.AutoTokenizer.from_pretrained(chat_model)
    tokenizer.bos_token = "<|im_start|>"
    tokenizer.chat_template = (TRL_TEMPLATES / f"{name}.jinja").read_text()
    return tokenizer


@pytest.mark.parametrize("name", ["qwen2_5", "qwen3", "qwen3_5_think", "llama3_1", "glm4moe", "gptoss"])
def test_tool_results_have_trls_tokens(chat_model, name):
    tokenizer = tokenizer_with(chat_model, name)
    results = [{"role": "tool", "name": "add", "content": text} for text in ("3", "two\nlines")]
    theirs = object.__new__(trl.GRPOTrainer)
    is_stable = trl.chat_template_utils.is_chat_template_prefix_preserving(tokenizer)
    template = None if is_stable else trl.get_training_chat_template(tokenizer)
    vars(theirs).update(processing_class=tokenizer, _tokenizer=tokenizer, chat_template=template, _is_vlm=False)
    vars(theirs).update(chat_template_kwargs={}, eos_token_ids=[2])
    assert encode_tool_results(tokenizer, results, [2], {}) == theirs._get_tool_suffix_ids(results)


@pytest.mark.parametrize("name", ["qwen2_5", "qwen3", "llama3", "smollm2"])
def test_assistant_turns_have_the_tokens_and_mask_of_trls_training_template(chat_model, name):
    tokenizer = tokenizer_with(chat_model, name)
    messages = [{"role": role, "content": "Hello."} for role in ("user", "assistant") * 2]
    template = trl.get_training_chat_template(tokenizer, require_prefix_preservation=False)
    theirs = tokenizer.apply_chat_template(messages, chat_template=template, return_assistant_tokens_mask=True)
    ids, mask = encode_with_assistant_mask(messages, 0, TransformersTokenizer(tokenizer), {})
    assert (ids, mask) == (theirs["input_ids"], theirs["assistant_masks"])
