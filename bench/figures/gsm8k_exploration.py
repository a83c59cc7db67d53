"""Measures examples/gsm8k/exploration.toml for docs/paper.md."""

from statistics import fmean

from experiments import Experiment, percent
from gsm8k import paired_gain
from gsm8k_360m import Policy, cost_cells, evaluate, write_data
from tables import Table

RUN = "gsm8k-exploration"
SFT_STEPS = 80
TEST_PROBLEMS = 500


def measure(experiment: Experiment) -> Table:
    write_data(experiment)
    files = {"sft.source": "train_sft", "data.source": "train_rl", "data.held_out_source": "validation"}
    settings: dict[str, object] = {key: experiment.folder / f"{name}.jsonl" for key, name in files.items()}
    report = experiment.train("gsm8k/exploration.toml", RUN, settings)

    test = experiment.folder / "test.jsonl"
    sft = evaluate(experiment, Policy("sft", str(SFT_STEPS), {}, RUN), test, TEST_PROBLEMS)
    rl = evaluate(experiment, Policy("rl", "latest", {}, RUN), test, TEST_PROBLEMS)

    stages = [("after SFT", sft, "", SFT_STEPS), ("after RL", rl, paired_gain(sft.scores, rl.scores), report["done"])]
    rows = [
        [name, percent(evaluation.accuracy()), gain, f"{fmean(evaluation.lengths):.0f}", *cost_cells(report, step)]
        for name, evaluation, gain, step in stages
    ]
    return Table(["Model", "Accuracy", "Gain over SFT", "Tokens", "Hours", "Cost"], rows)
