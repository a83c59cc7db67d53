"""The package with the objects of PyTorch, `transformers`, PEFT, `datasets` and TRL. `.ci/pytorch/trl` runs these tests."""

import json
import shutil

import datasets
import huggingface_hub.constants
import peft
import pytest
import torch
import transformers
import trl

import tina_rl
from tina_rl import GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer, UnsupportedError
from tina_rl.unsloth import FastLanguageModel, SamplingParams

TEXT = "some words"
ROWS = [{"text": TEXT}]


@pytest.fixture(scope="module")
def model(model, tmp_path_factory):
    """The tiny model, with a tokenizer class and a generation prompt that `transformers` accepts."""
    folder = shutil.copytree(model, tmp_path_factory.mktemp("torch") / "model")
    config = json.loads((folder / "tokenizer_config.json").read_text())
    config["tokenizer_class"] = "PreTrainedTokenizerFast"
    config["chat_template"] = (
        "{% for m in messages %}<|im_start|>{{ m['content'] }}<|im_end|>{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>{% endif %}"
    )
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**config, "architectures": ["LlamaForCausalLM"]}))
    return str(folder)


def load(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def lora(**options):
    return peft.LoraConfig(**{"r": 4, "target_modules": "all-linear", "task_type": "CAUSAL_LM", **options})


def torch_loss(model):
    ids = torch.tensor([[ord(character) - 28 for character in TEXT] + [2]])
    with torch.no_grad():
        return float(model(input_ids=ids, labels=ids).loss)


def logged(trainer, name):
    return [entry[name] for entry in trainer.state.log_history if name in entry]


@pytest.mark.parametrize(
    "how", ["name", "name without LoRA", "object", "object without LoRA", "PEFT object", "regex", "one layer"]
)
def test_the_object_and_the_saved_model_are_the_trained_model(sft, model, tmp_path, how):
    given, config = {
        "name": lambda: (model, lora()),
        "name without LoRA": lambda: (model, None),
        "object": lambda: (load(model), lora(use_rslora=True, init_lora_weights="gaussian")),
        "object without LoRA": lambda: (load(model), None),
        "PEFT object": lambda: (peft.get_peft_model(load(model), lora()), None),
        "regex": lambda: (model, lora(target_modules=r".*\.(q|up)_proj")),
        "one layer": lambda: (model, lora(target_modules=["v_proj", "up_proj"], layers_to_transform=[1])),
    }[how]()
    trainer = sft(ROWS, {"model": given, "peft_config": config, "eval_dataset": ROWS}, eval_strategy="steps")
    trainer.train()
    trained = logged(trainer, "eval_loss")[-1]
    assert trained < torch_loss(load(model)) - 0.1
    trainer.save_model(tmp_path / "saved")
    assert torch_loss(load(tmp_path / "saved")) == pytest.approx(trained, rel=1e-3)
    assert torch_loss(trainer.model if given is model else given) == pytest.approx(trained, rel=1e-3)
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "saved").eos_token_id == 2


@pytest.mark.parametrize("config", [lora, lambda: None])
def test_weights_that_the_script_changed_are_trained(sft, model, config):
    given = load(model)
    given.lm_head.weight.data *= 0.5
    before = torch_loss(given)
    trainer = sft(ROWS, {"model": given, "peft_config": config()})
    trainer.train()
    assert logged(trainer, "loss")[0] == pytest.approx(before, rel=1e-3)
    after = torch_loss(given)
    trainer.train()
    assert logged(trainer, "loss")[0] == pytest.approx(after, rel=1e-3)


def test_a_new_trainer_resumes_on_the_object_that_was_already_updated(sft, model, tmp_path):
    arguments = {"lr_scheduler_type": "constant"}
    whole, parts = load(model), load(model)
    sft(ROWS, {"model": whole, "peft_config": None}, max_steps=4, output_dir=str(tmp_path / "w"), **arguments).train()
    sft(ROWS, {"model": parts, "peft_config": None}, max_steps=2, **arguments).train()
    sft(ROWS, {"model": parts, "peft_config": None}, max_steps=4, **arguments).train(resume_from_checkpoint=True)
    assert torch_loss(parts) == torch_loss(whole)


def test_callbacks_and_rewards_see_the_current_model(sft, grpo, model):
    seen = []

    class Loss(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, model, **kwargs):
            seen.append(torch_loss(model))

    trainer = sft(ROWS, {"callbacks": [Loss], "peft_config": lora()})
    trainer.train()
    assert seen == pytest.approx(logged(trainer, "loss"), rel=1e-3)

    given, seen = load(model), []

    def reward(completion_ids, **kwargs):
        seen.append(torch_loss(given))
        return [sum(ids) % 5 for ids in completion_ids]

    grpo(reward, trainer={"model": given, "peft_config": lora()}).train()
    assert len(set(seen)) == 3


def test_added_tokens_and_a_changed_template_reach_the_run(grpo, model):
    given, tokenizer = load(model), transformers.AutoTokenizer.from_pretrained(model)
    tokenizer.add_tokens(["<new>"])
    tokenizer.chat_template = "{{ messages[0]['content'] }}<new>"
    given.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    rows = datasets.Dataset.from_list([{"prompt": [{"role": "user", "content": "a"}]}])
    trainer = grpo(rows=rows, trainer={"model": given, "processing_class": tokenizer, "peft_config": lora()})
    trainer.train()
    assert json.loads((trainer.run_dir / "inputs/train.jsonl").read_text())["input_ids"] == [69, 99]


def test_what_would_be_ignored_is_refused(grpo, model):
    for config, name in [
        (lora(target_modules=["lm_head"]), "lm_head"),
        (lora(rank_pattern={"q_proj": 2}), "rank_pattern"),
    ]:
        with pytest.raises(UnsupportedError, match=name):
            grpo(trainer={"peft_config": config})
    given = load(model)
    given.generate = lambda **kwargs: None
    with pytest.raises(UnsupportedError, match="generate"):
        grpo(trainer={"model": given})


@pytest.mark.parametrize(
    ("rows", "arguments"),
    [
        ([{"text": "some words"}, {"text": "and more of them"}], {"lr_scheduler_type": "cosine", "warmup_steps": 2}),
        ([{"prompt": "one", "completion": " two"}, {"prompt": "three", "completion": " 4"}], {"weight_decay": 0.5}),
        (
            [{"messages": [{"role": "user", "content": text}, {"role": "assistant", "content": "b"}]} for text in "ac"],
            {},
        ),
    ],
)
def test_sft_has_the_same_losses_as_trl_with_trls_own_config(model, tmp_path, rows, arguments):
    losses = []
    for kind in (SFTTrainer, trl.SFTTrainer):
        args = trl.SFTConfig(
            str(tmp_path), max_steps=6, learning_rate=1e-2, logging_steps=1, bf16=False, use_cpu=True, **arguments
        )
        torch.manual_seed(0)
        trainer = kind(peft.get_peft_model(load(model), lora()), args, train_dataset=datasets.Dataset.from_list(rows))
        trainer.train()
        losses.append(logged(trainer, "loss"))
    assert losses[0] == pytest.approx(losses[1], rel=1e-3)


def test_reward_functions_get_the_same_arguments_as_from_trl(model, tmp_path):
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    rows = [
        {"prompt": [{"role": "user", "content": "same"}], "completion": "c", "nested": {"a": [number, None]}}
        for number in range(4)
    ]
    calls = {GRPOTrainer: [], trl.GRPOTrainer: []}
    names = {}
    for kind, own in calls.items():

        def reward(completions, completion_ids, trainer_state, log_extra, log_metric, own=own, **others):
            texts = tokenizer.batch_decode(completion_ids, skip_special_tokens=True)
            assert completions == [[{"role": "assistant", "content": text}] for text in texts]
            assert all(2 not in ids[:-1] and (ids[-1] == 2 or len(ids) == 40) for ids in completion_ids)
            own.append((trainer_state.global_step, trainer_state.max_steps, others))
            return [len(text) for text in texts]

        options = {"num_generations": 4, "max_completion_length": 40, "shuffle_dataset": False, "logging_steps": 1}
        args = trl.GRPOConfig(str(tmp_path), num_train_epochs=2, bf16=False, use_cpu=True, **options)
        trainer = kind(model, reward, args, datasets.Dataset.from_list(rows), peft_config=lora())
        trainer.train()
        names[kind] = set(trainer.state.log_history[0])
    assert calls[GRPOTrainer] == calls[trl.GRPOTrainer]
    assert len(calls[GRPOTrainer]) == 4
    assert names[GRPOTrainer] <= names[trl.GRPOTrainer]
    assert all(name.startswith("clip_ratio/") for name in names[trl.GRPOTrainer] - names[GRPOTrainer])


@pytest.mark.parametrize("kind", [GRPOConfig, SFTConfig])
def test_the_parser_of_transformers_reads_the_configs(kind):
    flags = ["--learning_rate", "1e-4", "--bf16", "--report_to", "none", "--lr_scheduler_kwargs", '{"min_lr": 0}']
    [args] = transformers.HfArgumentParser(kind).parse_args_into_dataclasses(flags)
    assert args == kind(learning_rate=1e-4, bf16=True, lr_scheduler_kwargs={"min_lr": 0})


@pytest.mark.parametrize(
    "name", ["GRPOConfig", "RLOOConfig", "AsyncGRPOConfig", "SFTConfig", "ModelConfig", "ScriptArguments"]
)
def test_the_parser_of_transformers_takes_every_flag_that_it_takes_for_trl(name):
    ours, theirs = (transformers.HfArgumentParser(getattr(package, name)) for package in (tina_rl, trl))
    for action in theirs._actions[1:]:
        value = str(next(iter(action.choices))) if action.choices else "1"
        # These are the ways to write a flag, by the number of values that it takes.
        spellings = {None: [[value]], 0: [[]], "?": [[], [value]], "+": [[value], [value, value]]}[action.nargs]
        for values in spellings:
            # An argument that the parser refuses makes it exit.
            _, unknown = ours.parse_known_args([action.option_strings[0], *values])
            assert not unknown


def test_early_stopping_of_transformers(sft):
    options = {"eval_dataset": [{"text": "XYZ"}], "callbacks": [transformers.EarlyStoppingCallback(1, 100.0)]}
    trainer = sft(ROWS, options, max_steps=9, eval_strategy="steps", load_best_model_at_end=True)
    assert trainer.train().global_step == 2


def test_unsloths_loader(sft, model, tmp_path):
    given, tokenizer = FastLanguageModel.from_pretrained(model, load_in_4bit=False, fast_inference=True)
    given = FastLanguageModel.get_peft_model(given, r=4, use_gradient_checkpointing="unsloth")
    sft(ROWS, {"model": given, "peft_config": None, "tokenizer": tokenizer}, max_steps=40).train()
    given.save_lora(tmp_path / "lora")
    greedy = SamplingParams(temperature=0, max_tokens=6)
    assert given.fast_generate("some", greedy, given.load_lora(tmp_path / "lora"))[0].outputs[0].text == " words"
    assert given.fast_generate("some", greedy)[0].outputs[0].text != " words"
    given.save_pretrained_merged(tmp_path / "merged", tokenizer)
    assert torch_loss(load(tmp_path / "merged")) == pytest.approx(torch_loss(given), rel=1e-3)


def test_the_reference_model_is_the_one_that_the_trainer_was_created_with(grpo, tmp_path):
    def kl_of(trainer):
        trainer.train()
        return [entry["kl"] for entry in trainer.state.log_history if "kl" in entry][-3:]

    fresh = grpo(beta=0.1)
    assert kl_of(fresh)[0] == 0
    fresh.save_model(tmp_path / "trained")
    assert kl_of(fresh)[0] > 0

    options = {"model": str(tmp_path / "trained"), "peft_config": None}
    first, *later = kl_of(grpo(beta=0.1, trainer=options, output_dir=str(tmp_path / "continued")))
    assert first == 0 and min(later) > 0


@pytest.mark.parametrize("loader", ["transformers", "unsloth"])
def test_an_object_of_another_revision_is_not_copied(sft, model, tmp_path, monkeypatch, loader):
    cache = tmp_path / "cache"
    repository = cache / "models--acme--tiny"
    (repository / "refs").mkdir(parents=True)
    for revision, commit in (("main", "a" * 40), ("v2", "b" * 40)):
        shutil.copytree(model, repository / "snapshots" / commit)
        (repository / "refs" / revision).write_text(commit)
    other = load(model)
    other.lm_head.weight.data *= 2
    other.save_pretrained(repository / "snapshots" / ("a" * 40))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    # The library has read that variable when it was imported.
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)

    options = {"revision": "v2", "cache_dir": str(cache), "local_files_only": True}
    if loader == "unsloth":
        network, _ = FastLanguageModel.from_pretrained("acme/tiny", load_in_4bit=False, **options)
    else:
        monkeypatch.setenv("HF_HUB_CACHE", str(cache))
        monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(cache))
        network = transformers.AutoModelForCausalLM.from_pretrained("acme/tiny", **options)
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    trainer = sft(ROWS, {"model": network, "peft_config": lora(), "processing_class": tokenizer}, max_steps=1)
    trainer.train()

    assert f"hf:acme/tiny@{'b' * 40}" in (trainer.run_dir / "config.toml").read_text()
    assert not (trainer.run_dir / "inputs/model").exists()


def test_modules_that_are_excluded_from_all_layers_get_no_adapter(sft, model, tmp_path) -> None:
    trainer = sft(ROWS, {"model": model, "peft_config": lora(exclude_modules=["o_proj", "down_proj"])})
    trainer.train()
    trainer.save_model(str(tmp_path / "final"))
    saved = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "final")
    trained = {name.split(".")[-4] for name, weight in saved.named_parameters() if "lora_B" in name and weight.any()}
    assert trained == {"q_proj", "k_proj", "v_proj", "gate_proj", "up_proj"}
