"""What a script changes before or during training takes effect, or is refused."""

import importlib
import json
import os
import shutil
import subprocess
import sys

import pytest

import tina_rl
from tina_rl import (
    AsyncGRPOConfig,
    AsyncGRPOTrainer,
    GRPOConfig,
    LoraConfig,
    TinaError,
    TrainerCallback,
    UnsupportedError,
)
from tina_rl._messages import in_script_terms


def logged(trainer, name):
    return [entry[name] for entry in trainer.state.log_history if name in entry]


def adapter(trainer):
    return (trainer.run_dir / "adapters/latest/adapter_model.safetensors").read_bytes()


def checksum(completion_ids, **kwargs):
    return [sum(ids) % 5 for ids in completion_ids]


def after_each_step(trainer, change):
    class Change(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            change(trainer)

    trainer.callback_handler.callbacks.append(Change())
    return trainer


def test_new_reward_weights_are_trained_on(grpo):
    trainer = after_each_step(grpo(checksum, max_steps=2), lambda trainer: setattr(trainer, "reward_weights", [0.0]))
    trainer.train()
    assert [norm > 0 for norm in logged(trainer, "grad_norm")] == [True, False]
    assert logged(trainer, "reward")[1] == 0
    # The second step trains on nothing, and still measures the entropy of a nearly uniform policy over 99 tokens.
    assert logged(trainer, "entropy") == pytest.approx([4, 4], abs=0.5)


def test_an_attribute_that_is_set_before_training_takes_effect(grpo):
    trainer = grpo(max_steps=1)
    trainer.max_completion_length, trainer.beta = 3, 0.1
    trainer.train()
    assert logged(trainer, "completions/max_length") == [3]
    assert logged(trainer, "kl") == [0]
    trainer.repetition_penalty = 1.2
    with pytest.raises(UnsupportedError, match="repetition_penalty"):
        trainer.train()


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda trainer: setattr(trainer, "beta", 0.5), "trainer.beta"),
        (lambda trainer: setattr(trainer.args, "max_grad_norm", 0.5), "args.max_grad_norm"),
        (lambda trainer: trainer.reward_funcs.append(checksum), "reward_funcs"),
        (lambda trainer: setattr(trainer, "compute_loss", print), "compute_loss"),
        (lambda trainer: trainer.generation_config.update(top_k=1), "generation_kwargs"),
    ],
)
def test_what_a_run_cannot_follow_is_refused_and_keeps_the_finished_step(grpo, change, name):
    trainer = after_each_step(grpo(), change)
    with pytest.raises(UnsupportedError, match=name):
        trainer.train()
    assert trainer.status()["step"] == 1


def test_a_change_that_trl_ignores_gets_one_warning(grpo, capsys):
    after_each_step(grpo(), lambda trainer: setattr(trainer.args, "learning_rate", 1.0)).train()
    assert capsys.readouterr().err.count("changed args.learning_rate") == 1


def test_a_stream_is_read_when_its_step_begins_and_trains_like_a_list(grpo, tmp_path):
    level, seen = [0], []

    def curriculum():
        while True:
            yield {"prompt": f"level {level[0]}"}

    def record(prompts, **arguments):
        seen.append(set(prompts))
        return checksum(**arguments)

    streamed = after_each_step(grpo(record, curriculum()), lambda _: level.append(level.pop() + 1))
    streamed.train()
    assert seen == [{"level 0"}, {"level 1"}, {"level 2"}]
    listed = grpo(record, [{"prompt": f"level {number // 2}"} for number in range(6)], shuffle_dataset=False)
    listed.train()
    assert adapter(streamed) == adapter(listed)


def test_an_environment_without_tools_supplies_prompts_and_rewards(grpo):
    created = []

    class Letters:
        def __init__(self):
            created.append(self)

        def reset(self, letter, **row):
            self.letter = letter
            return f" {letter}"

        def get_reward(self):
            return ord(self.letter)

    def check(prompts, environments, **arguments):
        assert prompts == [f"say {one.letter}" for one in environments]
        assert len(set(environments)) == len(environments)
        return checksum(**arguments)

    rows = [{"prompt": "say", "letter": letter} for letter in "ac"]
    options = {"environment_factory": Letters, "eval_dataset": rows * 5}
    trainer = grpo(check, rows, options, eval_strategy="steps", eval_steps=3)
    trainer.train()
    assert logged(trainer, "rewards/Letters/mean") == [98] * 3
    assert logged(trainer, "eval_rewards/Letters/mean") == [98]
    assert trainer.evaluate(rows[:1])["eval_rewards/Letters/mean"] == 97
    assert len(created) == 8


def test_a_run_with_episodes_resumes_to_the_same_adapter(grpo, tmp_path):
    def stream():
        return ({"prompt": f"row {number}"} for number in range(99))

    def failing(trainer_state, **arguments):
        if trainer_state.global_step == 2:
            raise ZeroDivisionError
        return checksum(**arguments)

    failing.__name__ = "checksum"
    whole = grpo(checksum, stream(), max_steps=4, output_dir=str(tmp_path / "whole"))
    whole.train()
    with pytest.raises(ZeroDivisionError):
        grpo(failing, stream(), max_steps=4).train()
    resumed = grpo(checksum, stream(), max_steps=4)
    resumed.train(resume_from_checkpoint=True)
    assert adapter(resumed) == adapter(whole)


def test_steps_that_the_learner_repeats_keep_their_prompts_when_the_rows_change(grpo, capsys):
    options = {"lr_scheduler_type": "constant", "tina": {"cluster.dashboard_port": 0, "learner.checkpoint_every": 2}}
    first = grpo(checksum, max_steps=3, **options)
    first.train()
    third = (first.run_dir / "adapters/000003/adapter_model.safetensors").read_bytes()
    # Without its last checkpoint, the learner has to compute the third step again.
    [last] = (first.run_dir / "checkpoints").glob("000003-*")
    shutil.rmtree(last)
    resumed = grpo(checksum, [{"prompt": "other"}] * 6, max_steps=4, **options)
    assert resumed.train(resume_from_checkpoint=True).global_step == 4
    assert (first.run_dir / "adapters/000003/adapter_model.safetensors").read_bytes() == third
    assert "rows or their order have changed" in capsys.readouterr().err


def test_sft_resumes_on_longer_rows_and_a_failed_attempt_changes_nothing(sft):
    first = sft([{"text": "ab"}] * 2, max_steps=1)
    first.train()
    stored = (first.run_dir / "inputs/train.jsonl").read_text()
    longer = [{"text": "abcdef"}] * 2
    with pytest.raises(TinaError, match=r"(?s)weight_decay \(learner.weight_decay\).*without resume_from_checkpoint"):
        sft(longer, max_steps=2, weight_decay=0.1).train(resume_from_checkpoint=True)
    assert (first.run_dir / "inputs/train.jsonl").read_text() == stored
    resumed = sft(longer, max_steps=2)
    resumed.train(resume_from_checkpoint=True)
    assert logged(resumed, "num_tokens") == [6, 20]


def test_a_run_without_batches_keeps_its_seed(grpo):
    first = grpo(max_steps=1, seed=7)
    first.train()
    (first.run_dir / "inputs/batches.json").unlink()
    assert grpo(max_steps=2, data_seed=7).train(resume_from_checkpoint=True).global_step == 2


def test_data_seed_orders_the_rows_and_seed_the_samples(grpo, sft):
    def batches(**arguments):
        trainer = sft([{"text": f"row {number}"} for number in range(9)], max_steps=2, **arguments)
        trainer.train()
        return json.loads((trainer.run_dir / "inputs/batches.json").read_text())

    assert batches(seed=1, data_seed=0) == batches(seed=2, data_seed=0) != batches(seed=1)
    one, two = (grpo(checksum, [{"prompt": "a"}], max_steps=1, seed=seed, data_seed=0) for seed in (1, 2))
    one.train(), two.train()
    assert logged(one, "entropy") != logged(two, "entropy")


@pytest.mark.parametrize("make_rows", [list, iter])
def test_the_asynchronous_trainer_samples_ahead(model, tmp_path, make_rows):
    sizes = {"per_device_train_batch_size": 8, "num_generations": 4, "max_completion_length": 8}
    args = AsyncGRPOConfig(str(tmp_path), max_steps=8, max_staleness=2, tina={"cluster.dashboard_port": 0}, **sizes)
    rows = make_rows([{"prompt": f"say {number}"} for number in range(6)])
    trainer = AsyncGRPOTrainer(model, checksum, args, rows, peft_config=LoraConfig())
    assert trainer.train().global_step == len(logged(trainer, "reward")) == 8
    assert max(int(step["learner"]["staleness_max"]) for step in trainer.status()["tail"]) in (1, 2)


def test_derived_arguments_follow_the_batch_size(grpo):
    assert GRPOConfig(gradient_accumulation_steps=2).generation_batch_size == 16
    trainer = grpo(max_steps=1)
    trainer.args.per_device_train_batch_size = 4
    assert trainer.train().global_step == 1


def test_a_missing_trainer_says_how_to_go_on():
    with pytest.raises(UnsupportedError, match="DPOTrainer.*is_trainable=True"):
        from tina_rl import DPOTrainer  # noqa: F401
    with pytest.raises(ImportError, match=r"\[teacher\]"):
        importlib.import_module("tina_rl.experimental.gkd")
    assert not hasattr(tina_rl, "anything_else")


def test_messages_name_what_a_script_can_set():
    assert in_script_terms("lower sampling.max_tokens, or use --set learner.memory_mb=900.") == (
        "lower max_completion_length (sampling.max_tokens), or use tina={'learner.memory_mb': 900}."
    )
    assert "--" not in in_script_terms("use --resume, --overwrite or --device torch:cuda:0")
    assert in_script_terms("/data/run.name/model.safetensors") == "/data/run.name/model.safetensors"


def test_the_binary_is_found_on_the_path(tmp_path):
    def find():
        command = [sys.executable, "-S", "-c", "from tina_rl._binary import find_binary; print(find_binary())"]
        environment = {"PATH": str(tmp_path), "PYTHONPATH": os.environ["PYTHONPATH"]}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert "put tina on the PATH" in find().stderr
    (tmp_path / "tina").symlink_to(os.path.abspath(os.environ["TINA_BINARY"]))
    assert find().stdout.strip() == str(tmp_path / "tina")
    (tmp_path / "tina").unlink()
    (tmp_path / "tina").symlink_to(sys.executable)
    assert "needs the tina binary of its own release" in find().stderr
