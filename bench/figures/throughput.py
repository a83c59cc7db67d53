"""Measures the throughput of inference, training and the coordinator with `tina-bench`."""

import re
from dataclasses import dataclass

from experiments import Experiment
from tables import Cell, Figure, Table, count, figure, joined

RUNS = "2"
# Q8_0 is usually faster for a single sequence, and F16 can be for batches.
LLAMA_DTYPES = ("q8_0", "f16")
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
    mebibytes: int
    percent_of_peak: int | None

    def amount(self, unit: str) -> Figure:
        return figure("{:,.1f} s" if unit == "s" else "{:,.0f} " + unit, self.value)

    def cell(self, unit: str) -> Figure:
        if self.percent_of_peak is None:
            return self.amount(unit)
        return joined([self.amount(unit), figure("({} %)", self.percent_of_peak)], " ")


def results(output: str) -> dict[tuple[str, str], Result]:
    """Returns the results of `tina-bench cpu` by workload and program."""
    found, title = {}, ""
    for line in output.splitlines():
        if not line.startswith(" "):
            title = line
        elif match := RESULT.match(line):
            share = int(match["share"]) if match["share"] else None
            found[title, match["name"]] = Result(float(match["value"]), int(match["memory"]), share)
    return found


def peaks_sentence(output: str) -> Figure:
    rates = re.findall(r"^  (\S+) +(\d+)$", output, re.MULTILINE)
    peaks = joined(figure(f"{{}} in `{name}`", int(rate)) for name, rate in rates)
    return figure(f"The processor's peak, in billion multiply-adds per second, is {peaks.format}.", *peaks.values)


def llama_options(experiment: Experiment, settings: dict[str, object]) -> list[str]:
    """Exports the base model of the quickstart with these settings, and returns the options that time llama.cpp on it."""
    smallest: dict[str, object] = {"run.steps": 1, "algorithm.prompts_per_step": 1, "eval.examples": 0}
    experiment.train("../deploy/quickstart.toml", "export", smallest | settings)
    ggufs = {dtype: str(experiment.folder / f"{dtype.upper()}.gguf") for dtype in LLAMA_DTYPES}
    for dtype, gguf in ggufs.items():
        experiment.timed("export", "runs/export", "--adapter", "base", "--out", gguf, "--dtype", dtype, "--overwrite")
    return ["--llama", str(experiment.llama), "--gguf", ",".join(ggufs.values())]


def results_of(output: str, title: str) -> dict[str, Result]:
    """Returns the results of one workload by program."""
    return {name: result for (workload, name), result in results(output).items() if workload == title}


def fastest(peers: dict[str, Result], unit: str) -> str:
    if unit == "tokens/s":
        return max(peers, key=lambda name: peers[name].value)
    return min(peers, key=lambda name: peers[name].value)


def peer_cells(ours: Result, peers: dict[str, Result], unit: str) -> list[Cell]:
    """Returns the cells for a peer's best result, with its setting, and for Tina's speedup over it."""
    if not peers:
        return ["", ""]
    name = fastest(peers, unit)
    best = peers[name]
    speedup = ours.value / best.value if unit == "tokens/s" else best.value / ours.value
    setting = re.sub(r"/fa-(\w+)", r", `-fa \1`", name.removeprefix("torch/"))
    return [figure(f"{best.amount(unit).format} ({setting})", best.value), figure("{:.2f}", speedup)]


def measure(experiment: Experiment) -> Table:
    output = experiment.bench("cpu", "--runs", RUNS, *llama_options(experiment, {}))
    w8a8 = results(experiment.bench("cpu", "--runs", RUNS, "--set", "model.dtype=w8a8"))
    rows: list[list[Cell]] = []
    for title, description, unit in WORKLOADS:
        peers = results_of(output, title)
        ours = peers.pop("tina")
        programs = [ours, peers[fastest(peers, unit)]] if peers else [ours]
        memory = joined(figure("{}", program.mebibytes) for program in programs)
        quantized = w8a8[title, "tina"]
        rows.append([description, ours.cell(unit), quantized.cell(unit), *peer_cells(ours, peers, unit), memory])
    head = ["Workload", "Tina", "Tina, `w8a8`", "llama.cpp", "Tina / llama.cpp", "MiB (Tina, llama.cpp)"]
    return Table(head, rows, [peaks_sentence(output)])


def measure_coordinator(experiment: Experiment) -> Table:
    output = experiment.bench("cluster", "--workers", "1000", "--set", "algorithm.max_staleness=2")
    match = re.search(r"(\d+) workers: (\d+) completions/s, (\d+) us .* (\d+) MiB", output)
    assert match, output
    head = ["Workers", "Completions per second", "CPU microseconds per completion", "Peak MiB"]
    return Table(head, [[count(int(number)) for number in match.groups()]])
