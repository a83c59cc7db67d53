"""Draws valid configs, and changes to them that need not be valid."""

from random import Random
from typing import Any

from schema import UNSET, Key, Settings, draw_key

BASE: Settings = {
    "run.max_reward_outage_s": 0.6,
    "model.source": "model",
    "lora.rank": 2,
    "lora.alpha": 8,
    "lora.target_modules": ["v_proj", "down_proj"],
    "data.source": "problems.jsonl",
    "data.held_out": 3,
    "sampling.max_tokens": 6,
    "algorithm.prompts_per_step": 2,
    "algorithm.completions_per_prompt": 2,
    "cluster.listen": "127.0.0.1:0",
    "cluster.dashboard_port": 0,
    "cost.usd_per_hour": 3600,
}

# These keys switch mechanisms that have state, so they are combined far more often than the schema's other keys.
# Each has the probability that a new run sets it, and its values.
FEATURES: dict[str, tuple[float, list[Any]]] = {
    "algorithm.max_staleness": (0.7, [0, 1, 2, 4, 4]),
    "algorithm.max_resamples": (0.4, [1, 3]),
    "algorithm.kl_beta": (0.2, [0.1]),
    "algorithm.self_imitation": (0.4, [0.5]),
    "algorithm.entropy_bonus": (0.3, [1.5]),
    "algorithm.iterations": (0.3, [2, 6]),
    "algorithm.prompts_per_step": (0.3, [1, 3]),
    "lora.dropout": (0.3, [0.1]),
    "learner.lr": (0.8, [0.02, 0.1]),
    "learner.ranks": (0.1, [2]),
    "learner.max_policy_change": (0.25, [0.002]),
    "learner.checkpoint_every": (0.3, [3]),
    "rollout.share_model": (0.3, [False]),
    "sampling.max_tokens": (0.3, [4, 5, 8]),
    "sampling.regex": (0.1, ["[a-z0-9]{1,3}"]),
    "data.prompt_template": (0.1, ["Do {question}", "{question}!"]),
    "teacher.system_prompt": (0.15, ["Hint"]),
    "eval.every": (0.6, [1, 2, 3]),
    "eval.examples": (0.2, [0, 2]),
    "eval.temperature": (0.3, [0.8, 1.0]),
    "run.max_steps_without_signal": (0.3, [3]),
}

# The lowest and highest grade of `grader.py`. If they are equal, the task is too hard for any higher grade.
SCALES = [(0, 1), (0, 0.25), (-3, -1), (2, 10), (0, 100), (0, 0), (5, 5)]
GRADER = "grader"
BUILT_IN_REWARDS = [{"kind": "accuracy"}, {"kind": "regex", "pattern": "[a-m]"}, {"kind": "cosine"}]


def draw_rewards(rng: Random, config: Settings) -> list[Settings]:
    if rng.random() < 0.3:
        return rng.sample(BUILT_IN_REWARDS, rng.randint(1, 2))

    functions = ["single", "single", "single", "decorated"]
    # Dynamic sampling can't wait for the scores of a whole step.
    if "algorithm.max_resamples" not in config:
        functions += ["batch", "batch_async"] * 3
    program: Settings = {"kind": "external", "command": ["python3", "grader.py"]}
    if rng.random() < 0.6:
        program = {"kind": "python", "path": "grader.py", "function": rng.choice(functions)}
    # `length` compares the completions of a group, so it can't be the only reward.
    others = rng.sample([*BUILT_IN_REWARDS, {"kind": "length"}], rng.choice([0, 0, 1]))
    return [program | {"name": GRADER, "timeout_s": 600}, *others]


def draw_config(rng: Random) -> Settings:
    config = BASE | {"run.steps": rng.randint(4, 9)}
    for key, (probability, values) in FEATURES.items():
        if rng.random() < probability:
            config[key] = rng.choice(values)
    if "teacher.system_prompt" in config and rng.random() < 0.5:
        config["teacher.top_k"] = 4

    sft_steps = rng.choice([0, 0, 0, 0, 2, config["run.steps"]])
    if sft_steps:
        config["sft.steps"] = sft_steps
    if needs_reward(config) or rng.random() < 0.4:
        config["reward"] = draw_rewards(rng, config)
        # A pattern or a length can't say which completions are correct.
        is_shaping = all(reward["kind"] in ("regex", "cosine") for reward in config["reward"])
        if is_shaping and "algorithm.max_resamples" in config:
            config["algorithm.resample_on"] = "reward"
    elif "teacher.system_prompt" in config:
        # Distillation alone has no reward by which to replace a group.
        config.pop("algorithm.max_resamples", None)
    return config


def needs_reward(config: Settings) -> bool:
    if "reward" in config or config.get("teacher.system_prompt", UNSET) != UNSET:
        return False
    sft_steps = config.get("sft.steps", UNSET)
    return sft_steps == UNSET or sft_steps < config["run.steps"]


def draw_change(rng: Random, keys: list[Key], config: Settings) -> Settings:
    """Changes a key of the schema, a feature or the rewards, or takes back an earlier choice."""
    (kind,) = rng.choices(["key", "feature", "rewards", "unset"], [4, 4, 1 if "reward" in config else 8, 1])
    if kind == "rewards":
        return {"reward": draw_rewards(rng, config)}
    if kind == "feature":
        key = rng.choice(list(FEATURES))
        return {key: rng.choice(FEATURES[key][1])}

    optional = [key.name for key in keys if key.name in config and key.name not in BASE]
    if kind == "unset" and optional:
        return {rng.choice(optional): UNSET}
    return draw_key(rng, [key for key in keys if "reward" in config or not key.name.startswith("reward.")])
