"""Compiles the kernels' PTX to machine code with NVIDIA's ptxas, to check it or to ship it. Run it by `.ci/kernels`."""

import pathlib
import re
import subprocess
import sys
import tempfile
import venv
from collections.abc import Iterator
from dataclasses import dataclass

ROOT = pathlib.Path(__file__).resolve().parents[2]
PTX = ROOT / "crates/engine/model/src/cuda/ptx"
TOOLS = ROOT / "target/ptxas"
# Every driver for CUDA 12 or newer loads the machine code of this ptxas.
WHEELS = ["nvidia-cuda-nvcc-cu12==12.9.86", "nvidia-cuda-nvdisasm==13.5.76"]
# A100, RTX 30, RTX 40, H100, B200 and RTX 50.
ARCHITECTURES = ["sm_80", "sm_86", "sm_89", "sm_90", "sm_100", "sm_120"]
# The fewest loads that must be on their way whenever the loop of a product with blocks waits for one, and the fewest that it
# must leave on their way for its next turn: the levels and scales of four tiles.
FEWEST_AT_WAITS, FEWEST_AHEAD = 4, 8
# With too few registers attention of decoding reads its values one after the other, and waits over 40 times.
MOST_WAITS = {"decode_attention_128": 33}
# A warp has too few registers for heads of 256 values. To divide such a head between blocks would cost more than these
# bytes do, since each block would compute all scores. A head of 512 is divided into two parts of 256.
MOST_SPILLED = {
    "flash_attention_256": 900,
    "flash_attention_512": 920,
    "decode_attention_256": 150,
    "attention_backward_dkv_256": 650,
    "attention_backward_dq_256": 8,
}


@dataclass(frozen=True)
class Instruction:
    text: str
    # The number of the scoreboard that tells when its result is there, and the scoreboards that it waits for, as bits.
    sets: int
    awaits: int


def tool(name: str) -> pathlib.Path:
    pattern = f"lib/python*/site-packages/nvidia/*/bin/{name}"
    if not any(TOOLS.glob(pattern)):
        venv.create(TOOLS, with_pip=True, clear=True)
        pip = [str(TOOLS / "bin/pip"), "install", "--quiet", "--disable-pip-version-check", "--no-deps"]
        subprocess.run([*pip, "--only-binary=:all:", *WHEELS], check=True)
    return next(TOOLS.glob(pattern))


def modules(architecture: str) -> list[pathlib.Path]:
    """Returns the PTX that a GPU loads. Hopper needs the portable twins of its own kernels too."""
    targets = ["sm_80", "sm_90a"] if architecture == "sm_90" else ["sm_80"]
    return [file for target in targets for file in sorted((PTX / target).glob("*.ptx"))]


def compile_for(architecture: str, ptx: pathlib.Path, cubin: pathlib.Path) -> str:
    """Returns what ptxas says about each kernel."""
    if ptx.parent.name == "sm_90a":
        architecture = "sm_90a"
    command = [str(tool("ptxas")), "-v", f"-arch={architecture}", str(ptx), "-o", str(cubin)]
    return subprocess.run(command, check=True, capture_output=True, text=True).stderr


def kernels(cubin: pathlib.Path) -> dict[str, str]:
    """The listing of each kernel, with the bits of its instructions."""
    command = [str(tool("nvdisasm")), "-c", "-hex", str(cubin)]
    listing = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    parts = re.split(r"^\.text\.(\w+):$", listing, flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def instructions(listing: str) -> Iterator[Instruction]:
    for text, upper in re.findall(r"\*/\s+([^;\n]*);\s*/\* 0x\w+ \*/\s*/\* 0x(\w+) \*/", listing):
        control = int(upper, 16) >> 41
        yield Instruction(text, sets=control >> 5 & 7, awaits=control >> 11 & 63)


@dataclass(frozen=True)
class Loads:
    """How many loads from the GPU's memory are on their way: at each wait for one, and at the end."""

    at_waits: list[int]
    at_end: int


def count_loads(listing: str, turns: int = 1) -> Loads:
    """Follows the instructions so many times, and counts in the last turn."""
    pending: list[int] = []
    for _ in range(turns):
        at_waits = []
        for instruction in instructions(listing):
            left = [board for board in pending if not instruction.awaits >> board & 1]
            if len(left) < len(pending):
                at_waits.append(len(pending))
            pending = left + [instruction.sets] * ("LDG" in instruction.text)
    return Loads(at_waits, len(pending))


def product_loop(listing: str) -> str:
    """The shortest loop that loads 8 or 16 bytes at a time and multiplies."""
    loops = []
    for label in re.finditer(r"^(\.L_x_\d+):$", listing, flags=re.MULTILINE):
        if back := re.search(rf"BRA.*`\({label[1]}\).*\n.*\n", listing[label.end() :]):
            loops.append(listing[label.end() : label.end() + back.end()])
    return min((loop for loop in loops if "HMMA" in loop and re.search(r"LDG\.E\.(64|128)", loop)), key=len)


def figure(said: str, unit: str) -> int:
    match = re.search(rf"(\d+) {unit}", said)
    return int(match[1]) if match else 0


def check(architecture: str, ptx: pathlib.Path) -> list[str]:
    """Prints a line for each kernel, and returns what is wrong."""
    with tempfile.TemporaryDirectory() as folder:
        cubin = pathlib.Path(folder, "kernels.cubin")
        said, listings = compile_for(architecture, ptx, cubin), kernels(cubin)
    if ptx.parent.name == "sm_90a":
        architecture = "sm_90a"
    faults = []
    for part in said.split("Compiling entry function '")[1:]:
        name = part.partition("'")[0]
        spilled = figure(part, "bytes spill stores") + figure(part, "bytes spill loads")
        is_product = name.startswith("quantized_matmul")
        loads = count_loads(product_loop(listings[name]), turns=2) if is_product else count_loads(listings[name])
        waits, fewest = len(loads.at_waits), min(loads.at_waits, default=0)
        figures = [figure(part, "registers"), figure(part, "bytes smem"), spilled, waits, fewest, loads.at_end]
        print(f"{name:30} {architecture:6}", *(f"{number:9}" for number in figures))
        if spilled > MOST_SPILLED.get(name, 0):
            faults.append(f"{name} spills {spilled} bytes on {architecture}")
        if is_product and fewest < FEWEST_AT_WAITS:
            faults.append(f"{name} waits with {fewest} loads on their way on {architecture}")
        if is_product and loads.at_end < FEWEST_AHEAD:
            faults.append(f"{name} requests {loads.at_end} loads for its next turn on {architecture}")
        if waits > MOST_WAITS.get(name, waits):
            faults.append(f"{name} waits {waits} times on {architecture}")
    return faults


def report(architectures: list[str]) -> None:
    columns = ["registers", "shared", "spilled", "waits", "fewest", "ahead"]
    print(f"{'kernel':37}", *(f"{column:>9}" for column in columns))
    faults = [fault for architecture in architectures for ptx in modules(architecture) for fault in check(architecture, ptx)]
    if faults:
        sys.exit("\n".join(faults))


def write_cubins(prefix: pathlib.Path) -> None:
    """The names have the hash of the PTX, so that `tina` never loads the kernels of another build."""
    folder = prefix / "share/tina"
    folder.mkdir(parents=True, exist_ok=True)
    for architecture in ARCHITECTURES:
        for ptx in modules(architecture):
            digest = ptx.read_text().partition("\n")[0].split()[-1]
            compile_for(architecture, ptx, folder / f"{ptx.stem}-{digest[:16]}-{architecture}.cubin")


if __name__ == "__main__":
    if sys.argv[1] == "--report":
        report(sys.argv[2:] or ARCHITECTURES)
    else:
        write_cubins(pathlib.Path(sys.argv[2]) if sys.argv[2:] else ROOT / "target")
