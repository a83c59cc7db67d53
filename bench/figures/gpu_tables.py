"""Renders the results of bench/gpu/run.py. Each is named STAGE_SHAPE or STAGE_SHAPE_SUBJECT, and none is required."""

from pathlib import Path

from tables import EMULATOR, RESULTS, Cell, Result, Table, figure, load

FOLDER = f"{RESULTS}/gpu"
# The program of each stage of the two races.
SAMPLING = {"tina-sampling": "Tina with LoRA", "vllm": "vLLM", "vllm-lora": "vLLM with LoRA"}
TRAINING = {"tina-paper": "Tina", "tina-wide": "Tina", "trl-paper": "TRL", "trl-wide": "TRL"}


def stage_of(name: str) -> str:
    return name.split("_")[0]


def load_results(root: Path) -> dict[str, Result]:
    results = {}
    for path in sorted((root / FOLDER).glob("*.json")):
        result = load(path)
        if not result.provenance.gpu or EMULATOR in result.provenance.gpu:
            raise ValueError(f"{path} wasn't measured on a real GPU; delete it")
        results[path.stem] = result
    return results


def caption(results: dict[str, Result], folder: str) -> str:
    """Returns the notes and origins of these results. `folder` leads from the page to their files."""
    notes = dict.fromkeys(str(note) for result in results.values() for note in result.table.notes)
    links: dict[str, list[str]] = {}
    for name, result in results.items():
        links.setdefault(str(result.provenance), []).append(f"[`{result.provenance.command}`]({folder}/{name}.json)")
    return "\n\n".join([*notes, *(f"{', '.join(commands)}: {origin}." for origin, commands in links.items())])


def speedup(batch: str, measured: dict[str, Table], program: str, peer: str) -> Cell:
    """Compares tokens per second, because a few of Tina's completions end before the limit."""
    if program not in measured or peer not in measured:
        return ""
    return figure("{:.2f}", measured[program].value(batch, "Tokens/s") / measured[peer].value(batch, "Tokens/s"))


def race(results: dict[str, Result], stages: dict[str, str], columns: list[str]) -> list[str]:
    """Returns a table with these columns for each program, and its caption. The first two programs are compared."""
    results = {name: result for name, result in results.items() if stage_of(name) in stages}
    if not results:
        return []
    if len({result.provenance.gpu for result in results.values()}) > 1:
        raise ValueError(f"{', '.join(results)} in {FOLDER} are from different GPUs or drivers; keep those of one")

    # Each batch has the table of each program that has run it.
    batches: dict[str, dict[str, Table]] = {}
    for name, result in results.items():
        for row in result.table.rows:
            batches.setdefault(str(row[0]), {})[stages[stage_of(name)]] = result.table

    programs = list(dict.fromkeys(stages.values()))
    pairs = [(program, column) for column in columns for program in programs]
    rows = []
    for batch, measured in batches.items():
        shown = [measured[program].figure(batch, column) if program in measured else "" for program, column in pairs]
        rows.append([batch, speedup(batch, measured, programs[0], programs[1]), *shown])
    header = ["Batch", f"Speedup over {programs[1]}", *(f"{program}: {column.lower()}" for program, column in pairs)]
    return [Table(header, rows).markdown(), caption(results, f"../{FOLDER}")]


def blocks(root: Path) -> dict[str, str]:
    """Returns the two races for the benchmarks page, and all other tables for the further results."""
    results = load_results(root)
    races = race(results, TRAINING, ["Seconds", "Sampling (s)", "Start-up (s)"]) + race(results, SAMPLING, ["Tokens/s"])

    others = []
    for name, result in results.items():
        if stage_of(name) not in SAMPLING | TRAINING:
            others += [f"### {name.replace('_', ', ')}", result.table.markdown(), caption({name: result}, "gpu")]
    return {
        "generated: gpu_races": "\n\n".join(races) or "No GPU has run the races yet.",
        "generated: gpu_checks": "\n\n".join(others) or "No GPU has run these stages yet.",
    }
