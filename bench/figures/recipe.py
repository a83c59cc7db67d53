"""Compares the recipe that `tina init` writes for short SFT runs with the defaults of the config keys."""

from dataclasses import dataclass

from experiments import Experiment, metric_of
from tables import Cell, Figure, Table, count, figure, percent_range

SEEDS = [1, 2, 3]
RECIPE: dict[str, object] = {"sft.warmup_steps": 4, "lora.rank": 8, "learner.beta1": 0.7, "learner.beta2": 0.95}
KEY_DEFAULTS: dict[str, object] = {"sft.warmup_steps": 0, "lora.rank": 32, "learner.beta1": 0.9, "learner.beta2": 0.999}


@dataclass
class Comparison:
    name: str
    file: str
    examples: int
    # The batch sizes with the defaults and with the recipe.
    batch_sizes: tuple[int, int]
    metric: str
    held_out: int = 100
    tools: str | None = None


COMPARISONS = [
    Comparison("CLINC150", "intents150.csv", 960, (32, 16), "accuracy", held_out=200),
    Comparison("MIT Restaurant", "restaurant_train.jsonl", 400, (8, 8), "f1"),
    Comparison("SNIPS tool calls", "assistant_train.jsonl", 288, (8, 8), "accuracy", tools="assistant_tools.json"),
    Comparison("GoEmotions", "emotions_train.jsonl", 800, (16, 16), "micro_f1"),
    Comparison("E2E", "e2e_train.jsonl", 320, (8, 8), "chrf"),
]
DATASETS = tuple(file for one in COMPARISONS for file in (one.file, one.tools) if file)


def scores(experiment: Experiment, comparison: Comparison, settings: dict[str, object], batch_size: int) -> Figure:
    """Trains with each seed on the comparison's number of examples, and returns the final held-out scores."""
    stem = comparison.file.partition(".")[0]
    steps = comparison.examples // batch_size
    settings = settings | {"run.steps": steps, "sft.steps": steps, "algorithm.prompts_per_step": batch_size}
    settings |= {"sft.gradient_filter": 0, "data.held_out": comparison.held_out}
    settings |= {"eval.before": "false", "eval.every": 0, "eval.patience": 0}
    values = []
    for seed in SEEDS:
        name = f"{stem}-rank-{settings['lora.rank']}-{seed}"
        report = experiment.train(str(experiment.folder / f"{stem}.toml"), name, settings | {"run.seed": seed})
        values.append(metric_of(report["evals"][-1], comparison.metric))
    return percent_range(values)


def row(experiment: Experiment, comparison: Comparison) -> list[Cell]:
    config = f"{comparison.file.partition('.')[0]}.toml"
    experiment.init(experiment.data / comparison.file, config, comparison.tools)
    default_batch_size, recipe_batch_size = comparison.batch_sizes
    return [
        comparison.name,
        count(comparison.examples),
        figure("{}, {}", default_batch_size, recipe_batch_size),
        f"`{comparison.metric}`",
        scores(experiment, comparison, KEY_DEFAULTS, default_batch_size),
        scores(experiment, comparison, RECIPE, recipe_batch_size),
    ]


def measure(experiment: Experiment) -> Table:
    head = ["Dataset", "Examples", "Batch size, defaults and recipe", "Metric", "Defaults", "Recipe"]
    return Table(head, [row(experiment, comparison) for comparison in COMPARISONS])
