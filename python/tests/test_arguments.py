import json
import random
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
import tomli

from tina_rl import GRPOConfig, LoraConfig, ModelConfig, ScriptArguments, TrlParser, UnsupportedError, _toml, rewards
from tina_rl._translate import grpo_keys
from tina_rl.trainer.run_inputs import overrides


@pytest.mark.parametrize(
    "arguments",
    [
        {"repetition_penalty": 1.1},
        {"sync_ref_model": True},
        {"delta": 2.0},
        {"loss_type": "sapo"},
        {"optim": "adafactor"},
        {"lr_scheduler_type": "inverse_sqrt"},
        {"lr_scheduler_type": "cosine_with_restarts", "lr_scheduler_kwargs": {"num_cycles": 3}},
        {"steps_per_generation": 4},
        {"importance_sampling_level": "sequence", "num_iterations": 2},
        {"model_init_kwargs": {"rope_theta": 1}},
    ],
)
def test_an_unsupported_argument_is_refused_by_name(grpo, arguments):
    with pytest.raises(UnsupportedError, match=next(iter(arguments))):
        grpo(**arguments)


def test_unsupported_parts_of_the_trainer_are_refused(grpo, monkeypatch):
    for options, name in [
        ({"peft_config": LoraConfig(use_dora=True)}, "use_dora"),
        ({"peft_config": LoraConfig(modules_to_save=["lm_head"])}, "modules_to_save"),
        ({"optimizers": (object(), None)}, "optimizers"),
        ({"rollout_func": print}, "rollout_func.*environment_factory"),
    ]:
        with pytest.raises(UnsupportedError, match=name):
            grpo(trainer=options)
    with pytest.raises(UnsupportedError, match="reward model"):
        grpo("org/reward-model")
    with pytest.raises(UnsupportedError, match="num_beams"):
        grpo(generation_kwargs={"num_beams": 2})
    with pytest.raises(TypeError, match="lerning_rate"):
        GRPOConfig(lerning_rate=1)
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(UnsupportedError, match="accelerate launch"):
        grpo()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, {"algorithm.loss": "dapo", "algorithm.clip_high": 0.2, "sampling.temperature": 1.0}),
        ({"loss_type": "dr_grpo"}, {"algorithm.advantage": "group"}),
        ({"scale_rewards": False}, {"algorithm.advantage": "unscaled"}),
        ({"loss_type": "cispo"}, {"algorithm.clip_high": 4.0}),
        ({"loss_type": "grpo", "importance_sampling_level": "sequence"}, {"algorithm.loss": "gspo"}),
        ({"generation_kwargs": {"top_k": 5, "stop_strings": "."}}, {"sampling.top_k": 5, "sampling.stop": ["."]}),
        (
            {"top_p": 0.9, "vllm_sampling_params": SimpleNamespace(top_p=1.0, top_k=-1, min_p=0.1, max_tokens=16)},
            {"sampling.top_p": 0.9, "sampling.top_k": 0, "sampling.min_p": 0.1, "sampling.max_tokens": 512},
        ),
    ],
)
def test_words_that_mean_something_else_in_tina_are_translated(grpo, arguments, expected):
    keys = grpo_keys(GRPOConfig(**arguments))
    assert {key: keys[key] for key in expected} == expected
    assert grpo(max_steps=1, **arguments).train().global_step == 1


def test_any_text_survives_the_config():
    generator = random.Random(0)
    alphabet = "\"'\\\n\t\r\x00\x7f=#[]{}.aé\u2028😀"
    for _ in range(200):
        text = "".join(generator.choices(alphabet, k=8))
        value = {text: [text, 1e-6, True, -3]}
        assert tomli.loads(_toml.dumps({"a.b": value, "unset": None})) == {"a": {"b": value}}


def test_the_token_is_not_logged():
    args = GRPOConfig(hub_token="secret", model_init_kwargs={"token": "secret"})
    assert "secret" not in repr(args) + json.dumps(args.to_dict())


def test_trackers_get_no_texts_of_tinas_own_keys():
    args = GRPOConfig(tina={"teacher": {"url": "https://me:secret@example.com", "top_k": 8}})
    assert args.to_dict()["tina"] == {"teacher": {"url": "(omitted)", "top_k": 8}}
    assert "secret" not in GRPOConfig(output_dir="/secret/out", logging_dir="/secret/logs").to_json_string()


def test_the_parser_reads_a_file_and_lets_flags_override_it(tmp_path):
    @dataclass
    class OwnConfig(GRPOConfig):
        names: list[str] = field(default_factory=lambda: ["default"])

    config = tmp_path / "config.yaml"
    config.write_text("learning_rate: 1e-05\nmax_steps: 5\neval_strategy: no\nuse_peft: true\ntina: {run.seed: 1}\n")
    parser = TrlParser((ScriptArguments, OwnConfig, ModelConfig))
    flags = [
        "--max_steps",
        "7",
        "--names",
        "a",
        "b",
        "--lora_target_modules",
        "all-linear",
        "--bf16",
        "false",
        "--log_completions",
    ]
    script, training, model = parser.parse_args_and_config(["--config", str(config), *flags])
    assert (training.learning_rate, training.max_steps, training.eval_strategy) == (1e-5, 7, "no")
    assert (training.names, training.bf16, training.log_completions) == (["a", "b"], False, True)
    assert training.tina == {"run.seed": 1}
    assert (model.use_peft, model.lora_target_modules, script.dataset_train_split) == (True, "all-linear", "train")

    config.write_text("max_stepz: 5\n")
    with pytest.raises(ValueError, match="max_stepz"):
        TrlParser(GRPOConfig).parse_args_and_config(["--config", str(config)])


def test_the_built_in_rewards():
    def chat(*texts):
        return [[{"role": "assistant", "content": text}] for text in texts]

    completions = chat(r"<think>so</think> \boxed{\frac{1}{3}}", r"\boxed{\frac{1}{3}}", r"<think></think> \boxed{2}")
    solution = [r"$\frac{1}{3}$"] * 3
    assert rewards.think_format_reward(completions) == [1, 0, 1]
    assert rewards.accuracy_reward(completions, solution) == [1, 1, 0]
    assert rewards.reasoning_accuracy_reward(completions, solution) == [1, 0, 0]
    assert rewards.get_soft_overlong_punishment(10, 4)(completion_ids=[[1] * 6, [1] * 8]) == [0, -0.5]
    assert rewards.get_repetition_penalty_reward(2)(completion_ids=[[1, 2, 3], [1, 1, 1]]) == [0, -0.5]
    assert rewards.get_cosine_scaled_reward(4)(completions, solution, [[1, 1]] * 3) == pytest.approx(
        [0.75, 0.75, -0.75]
    )


def test_a_dict_may_be_given_as_json_text():
    assert GRPOConfig(generation_kwargs='{"top_k": 5}').generation_kwargs == {"top_k": 5}
    for text in ("top_k=5", "[5]"):
        with pytest.raises(ValueError, match="generation_kwargs must be a dict or a JSON object"):
            GRPOConfig(generation_kwargs=text)


def test_wandb_is_not_logged_to_twice(capsys):
    both = {"run": {"trackers": ["wandb", "tensorboard"]}}
    assert overrides(GRPOConfig(tina=both)) == {"run.trackers": ["wandb", "tensorboard"]}
    assert overrides(GRPOConfig(tina=both, report_to="wandb")) == {"run.trackers": ["tensorboard"]}
    assert "report_to already logs to W&B" in capsys.readouterr().err
