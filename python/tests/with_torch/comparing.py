"""Runs the same trainer in tina_rl and in TRL, and compares what they train on and what they produce."""

import collections
import json
import random

import datasets
import peft
import pytest
import safetensors.torch
import torch
import transformers
import trl

import tina_rl
from tina_rl._run import Rollout

COMMON = {"logging_steps": 1, "bf16": False, "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
TEMPLATE = (
    "{% if tools %}{% for tool in tools %}{{ tool.function.name }},{% endfor %}{% endif %}"
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}"
    "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "{{ '<|im_end|>\n' }}{% endgeneration %}{% else %}{{ m.content + '<|im_end|>\n' }}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def dataset(rows):
    return datasets.Dataset.from_list(rows)


def build(library, method, folder, output_dir, arguments, lora, **options):
    """Creates a trainer. Both libraries start from the same adapter, which already changes the model."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", **lora))
    for name, weight in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(weight, std=0.01)
    own = {"tina": {"cluster.dashboard_port": 0}} if library is tina_rl else {"gradient_checkpointing": False}
    args = getattr(library, f"{method}Config")(str(output_dir / library.__name__), **COMMON, **own, **arguments)
    options.setdefault("processing_class", transformers.AutoTokenizer.from_pretrained(folder))
    return getattr(library, f"{method}Trainer")(model, args=args, **options)


def draw_optimizer(generator: random.Random):
    scheduler, options = generator.choice(
        [("linear", {}), ("cosine", {}), ("constant_with_warmup", {}), ("cosine_with_min_lr", {"min_lr_rate": 0.2})]
    )
    return {
        "seed": generator.randrange(1000),
        "learning_rate": generator.choice([1e-3, 3e-3]),
        "lr_scheduler_type": scheduler,
        "lr_scheduler_kwargs": options,
        "warmup_steps": generator.choice([0, 1, 0.3]),
        "weight_decay": generator.choice([0.0, 0.5]),
        "max_grad_norm": generator.choice([1.0, 0.01]),
        "adam_beta2": generator.choice([0.999, 0.9]),
        # With a smaller epsilon, Adam turns the rounding errors of a gradient near 0 into whole steps.
        "adam_epsilon": 1e-6,
    }


def draw_lora(generator: random.Random):
    targets = ["all-linear", ["q_proj", "v_proj"], r".*layers\.1\..*(o|up)_proj"]
    return {
        "r": generator.choice([2, 4]),
        "lora_alpha": generator.choice([4, 16]),
        "use_rslora": generator.random() < 0.3,
        "target_modules": generator.choice(targets),
    }


def assert_same_logs(ours, theirs, names):
    for name in names:
        expected = [(entry["step"], entry[name]) for entry in theirs.state.log_history if name in entry]
        found = [(entry["step"], entry[name]) for entry in ours.state.log_history if name in entry]
        assert [step for step, _ in found] == [step for step, _ in expected], name
        close = pytest.approx([value for _, value in expected], rel=2e-3, abs=2e-5)
        assert [value for _, value in found] == close, f"{name}: {found} in Tina, {expected} in TRL"


def assert_same_saved_files(ours, theirs, initial):
    """`initial` has the weights of the adapter before training."""
    folders = []
    for trainer in (ours, theirs):
        trainer.save_model(f"{trainer.args.output_dir}/saved")
        folders.append(f"{trainer.args.output_dir}/saved")
    found, expected = (safetensors.torch.load_file(f"{folder}/adapter_model.safetensors") for folder in folders)
    assert {name: one.dtype for name, one in found.items()} == {name: one.dtype for name, one in expected.items()}
    error = sum((found[name] - expected[name]).square().sum() for name in expected).sqrt()
    update = sum((initial[name] - expected[name]).square().sum() for name in expected).sqrt()
    assert error <= 5e-3 * update
    found, expected = (peft.LoraConfig.from_pretrained(folder) for folder in folders)
    assert found == expected
    found, expected = (transformers.AutoTokenizer.from_pretrained(folder) for folder in folders)
    assert (found.chat_template, found.eos_token) == (expected.chat_template, expected.eos_token)


def adapter_of(trainer):
    return {name: weight.clone() for name, weight in peft.get_peft_model_state_dict(trainer.model).items()}


def stored_rows(trainer, name):
    return [json.loads(line) for line in (trainer.run_dir / "inputs" / name).read_text().splitlines()]


class Recording:
    """Records what Tina samples, and has TRL train on the same tokens."""

    def __init__(self, trainer, monkeypatch):
        # TRL can find a response only by asking with exactly the tokens that Tina sampled it from.
        self.responses = collections.defaultdict(collections.deque)
        # Each episode is the list of its tokens, with whether the model sampled each of them.
        self.episodes = []
        self.trl_episodes = []
        self._by_number = {}
        score, generate = trainer._score, Rollout.generate

        def record_score(event):
            rows = stored_rows(trainer, "eval.jsonl" if event["evaluation"] else "train.jsonl")
            for one in event["completions"]:
                self.episodes.append([])
                self._add(self.episodes[-1], rows[int(one["example"])]["input_ids"], one["token_ids"])
            return score(event)

        def record_turns(rollout, turns):
            responses = generate(rollout, turns)
            for turn, response in zip(turns, responses, strict=True):
                key = (rollout.step, rollout.is_evaluation, turn.episode)
                if key not in self._by_number:
                    self.episodes.append(self._by_number.setdefault(key, []))
                self._add(self._by_number[key], turn.context, response["token_ids"])
            return responses

        monkeypatch.setattr(trainer, "_score", record_score)
        monkeypatch.setattr(Rollout, "generate", record_turns)

    def _add(self, episode, context, response):
        episode += [(token, 0) for token in context]
        self.responses[tuple(token for token, _ in episode)].append(list(response))
        episode += [(token, 1) for token in response]

    def replay_in(self, trainer):
        generate = trainer._generate

        def single_turn(prompts, *arguments, **options):
            # TRL also samples for an episode that has no room left, and discards the result.
            responses = [(self.responses[tuple(ids)] or collections.deque([[0]])).popleft() for ids in prompts]
            return (responses, None, None) if isinstance(trainer, trl.GRPOTrainer) else responses

        def record(prompts):
            result = generate(prompts)
            masks = result[2] if getattr(trainer, "tools", None) else [[1] * len(ids) for ids in result[1]]
            for prompt, completion, mask in zip(result[0], result[1], masks, strict=True):
                episode = [(token, 0) for token in prompt] + list(zip(completion, mask, strict=True))
                # Tool results that the model never answers don't influence training, so Tina doesn't store them.
                while not episode[-1][1]:
                    episode.pop()
                self.trl_episodes.append(episode)
            return result

        trainer._generate_single_turn, trainer._generate = single_turn, record
