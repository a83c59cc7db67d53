"""Measures the throughput of inference, training and the coordinator with `tina-bench`."""

import re
from dataclasses import dataclass
from pathlib import Path

from experiments import Experiment, table

RUNS = "2"
# The title of each workload in the output of `tina-bench cpu`, with its description and its unit.
WORKLOADS = [
    ("64 x 64+64, tokens/s: prefill", "prefill, 64 prompts of 64 tokens", "tokens/s"),
    ("1 x 4032+64, tokens/s: prefill", "prefill, 4,032 tokens", "tokens/s"),
    ("64 x 64+64, tokens/s: decode", "decode, 64 sequences of 64 + 64 tokens", "tokens/s"),
    ("1 x 64+64, tokens/s: decode", "decode, 1 sequence", "tokens/s"),
    ("1 x 4032+64, tokens/s: decode", "decode, 1 sequence after 4,032 tokens", "tokens/s"),
    ("training step, 64 x 64+64, group size 8: seconds", "training step, 8 groups of 8 with 64 + 64 tokens", "s"),
]
RESULT = re.compile(r" +(?P<name>\S+) +(?P<value>[\d.]+)  x \S+ +(?P<memory>\d+) MiB(?: +(?P<share>\d+) % of peak)?")


@dataclass
class Result:
    value: float
    mebibytes: str
    share_of_peak: str | None

    def text(self, unit: str) -> str:
        share = f" ({self.share_of_peak} %)" if self.share_of_peak else ""
        return f"{self.value:,.{1 if unit == 's' else 0}f} {unit}{share}"


def results(output: str) -> dict[tuple[str, str], Result]:
    """Returns the results of `tina-bench cpu` by workload and program."""
    found, title = {}, ""
    for line in output.splitlines():
        if not line.startswith(" "):
            title = line
        elif match := RESULT.match(line):
            found[title, match["name"]] = Result(float(match["value"]), match["memory"], match["share"])
    return found


def export_q8_0(experiment: Experiment) -> Path:
    """Exports the quickstart's base model for llama.cpp."""
    experiment.train("../deploy/quickstart.toml", "export", {"run.steps": 1, "eval.problems": 0})
    gguf = experiment.folder / "Q8_0.gguf"
    experiment.timed("export", "runs/export", "--adapter", "base", "--to", str(gguf), "--dtype", "q8_0", "--force")
    return gguf


def measure(experiment: Experiment) -> str:
    gguf = export_q8_0(experiment)
    output = experiment.bench("cpu", "--runs", RUNS, "--llama", str(experiment.llama), "--gguf", str(gguf))
    default = results(output)
    w8a8 = results(experiment.bench("cpu", "--runs", RUNS, "--set", "model.dtype=w8a8"))
    rows = []
    for title, description, unit in WORKLOADS:
        ours = default[title, "tina"]
        peers = [result for (workload, name), result in default.items() if workload == title and gguf.stem in name]
        llama = max(peers, key=lambda result: result.value, default=None)
        compared = ["", "", ours.mebibytes]
        if llama:
            ratio = f"**{ours.value / llama.value:.2f}**"
            compared = [f"{llama.value:,.0f} {unit}", ratio, f"{ours.mebibytes}, {llama.mebibytes}"]
        rows.append([description, ours.text(unit), w8a8[title, "tina"].text(unit), *compared])
    head = ["Workload", "Tina", "Tina, `w8a8`", "llama.cpp", "Tina / llama.cpp", "MiB (Tina, llama.cpp)"]
    peaks = ", ".join(f"{rate} in `{name}`" for name, rate in re.findall(r"^  (\S+) +(\d+)$", output, re.MULTILINE))
    return f"{table(head, rows)}\n\nThe processor's peak, in billion multiply-adds per second, is {peaks}."


def measure_coordinator(experiment: Experiment) -> str:
    output = experiment.bench("cluster", "--workers", "1000", "--set", "algorithm.max_staleness=2")
    match = re.search(r"(\d+) workers: (\d+) completions/s, (\d+) us .* (\d+) MiB", output)
    assert match, output
    head = ["Workers", "Completions per second", "CPU microseconds per completion", "Peak MiB"]
    return table(head, [[f"{int(number):,}" for number in match.groups()]])
