"""A resumed script reuses earlier scores only if its reward functions compute the same."""

import runpy
import sys

import pytest

from tina_rl.trainer.reward_code import code_digest

SCRIPT = """
import argparse, functools, pathlib, re
import rules
LIMIT = 1
WORDS = {"a": 2}
PATTERN = re.compile("three")
ARGS = argparse.Namespace(steps=100, cutoff=12, rubric=pathlib.Path("rubric"))
calls = []

@functools.cache
def helper(text):
    return len(text) + 4

class Grader:
    def __init__(self, scale):
        self.scale = scale
        self.count = 0

    def __call__(self, text):
        self.count += 1
        return self.scale + 5

GRADER = Grader(6)

def make(offset):
    def reward(completions, bonus, **columns):
        import lazy
        calls.append(completions)
        return [ARGS.cutoff, ARGS.rubric, LIMIT, WORDS, PATTERN, helper(""), GRADER(""), offset, bonus, rules.VALUE, lazy.VALUE]
    return reward

reward = functools.partial(make(7), bonus=8)
"""
FILES = {"train.py": SCRIPT, "rules.py": "import deep\nVALUE = 9", "deep.py": "A = 10", "lazy.py": "VALUE = 11"}


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(old="", new=""):
        folder = tmp_path / str(len(list(tmp_path.iterdir())))
        folder.mkdir()
        for name, text in FILES.items():
            (folder / name).write_text(text.replace(old, new))
            sys.modules.pop(name.removesuffix(".py"), None)
        monkeypatch.syspath_prepend(folder)
        return runpy.run_path(str(folder / "train.py"), run_name="__main__")["reward"]

    return load


@pytest.mark.parametrize("old", ["IT = 1", ": 2", "hree", "+ 4", "+ 5", "(6", "(7", "=8", "= 9", "= 10", "= 11", "=12", '"rubric'])
def test_an_edit_to_what_a_function_uses_changes_its_digest(load, old):
    assert code_digest(load()) != code_digest(load(old, old + "0"))


def test_calls_and_other_settings_leave_the_digest_as_it_is(load):
    reward = load()
    digest = code_digest(reward)
    reward(["text"])
    assert code_digest(reward) == digest
    assert code_digest(load("steps=100", "steps=200")) == digest


def test_self_imitation_forgets_the_successes_of_an_edited_reward(grpo, tmp_path):
    def imitated(folder, first, second):
        def build(modulus, steps):
            def reward(completion_ids, trainer_state, **columns):
                # Step 4 has no success, so only earlier ones can give it a gradient.
                return [float(sum(ids) % modulus == 0 and trainer_state.global_step < 3) for ids in completion_ids]

            keys = {"cluster.dashboard_port": 0, "algorithm.self_imitation": 1.0}
            return grpo(reward, output_dir=str(tmp_path / folder), max_steps=steps, tina=keys)

        build(first, 3).train()
        resumed = build(second, 4)
        resumed.train(resume_from_checkpoint=True)
        return any(entry.get("grad_norm") for entry in resumed.state.log_history if entry["step"] == 4)

    assert imitated("same", 2, 2)
    assert not imitated("edited", 2, 3)


@pytest.mark.parametrize(("resumed_scale", "best_step"), [(100, 1), (1, 3)])
def test_an_edited_reward_chooses_its_own_best_checkpoint(grpo, resumed_scale, best_step):
    def build(scale, steps):
        def reward(completions, trainer_state, **columns):
            return [scale / (1 + trainer_state.global_step) for _ in completions]

        held_out = {"eval_dataset": [{"prompt": "say 9"}]}
        best = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 1, "load_best_model_at_end": True}
        return grpo(reward, trainer=held_out, max_steps=steps, metric_for_best_model="reward", **best)

    build(100, 2).train()
    resumed = build(resumed_scale, 4)
    resumed.train(resume_from_checkpoint=True)
    assert resumed.state.best_global_step == best_step
