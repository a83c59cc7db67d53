#!/usr/bin/env python3
"""Renders the tables and charts of the README, docs/benchmarks.md and bench/results. It measures nothing.

A result's table goes between `<!-- measured: NAME -->` and `<!-- end -->`. The README's summaries, the
sentence on the origin of the benchmarks and the tables of gpu_tables.py begin with `<!-- generated: NAME -->`.
"""

import argparse
import re
import sys
from pathlib import Path

import gpu_tables
from curve import svg
from experiments import ROOT
from readme_tables import SUMMARIES
from tables import RESULTS, Provenance, Result, load_all

BENCHMARKS = "docs/benchmarks.md"
# A block can't contain a comment, so a missing end mark doesn't swallow the text up to the next block's.
BLOCK = re.compile(r"<!-- (?P<mark>(?:measured|generated): \w+) -->(?:(?!<!--).)*(?P<end><!-- end -->)?", re.DOTALL)


def page_tables(root: Path) -> list[str]:
    """Returns the names of the tables that the benchmarks page shows."""
    return re.findall(r"<!-- measured: (\w+) -->", (root / BENCHMARKS).read_text("utf-8"))


def page_origins(root: Path) -> dict[str, Provenance]:
    results = load_all(root)
    return {name: results[name].provenance for name in page_tables(root) if name in results}


def has_one_origin(origins: dict[str, Provenance]) -> bool:
    """Whether all tables are from one known build, on one machine."""
    return len(set(map(str, origins.values()))) == 1 and all(origin.is_exact() for origin in origins.values())


def origin_sentence(origins: dict[str, Provenance]) -> str:
    if has_one_origin(origins):
        return f"All tables were measured on {next(iter(origins.values()))}."
    return "The tables come from different builds or machines, so compare figures only within a table."


def measured_block(name: str, result: Result, folder: Path, names_origin: bool) -> str:
    """Returns the table with its notes and its caption. `folder` leads from the page to the results."""
    link = f"[`{name}`]({(folder / f'{name}.json').as_posix()})"
    caption = f"{link}: {result.provenance}." if names_origin else f"Data: {link}"
    return "\n\n".join([result.table.markdown(), *map(str, result.table.notes), caption])


def fill_page(page: Path, blocks: dict[str, str]) -> str:
    """Returns the page's text with its blocks, and removes these from `blocks`, so that each is shown once."""
    text = page.read_text("utf-8")
    for found in reversed(list(BLOCK.finditer(text))):
        mark = found["mark"]
        if not found["end"]:
            raise ValueError(f"{page}: <!-- {mark} --> has no <!-- end -->; restore it")
        if mark not in blocks:
            raise ValueError(f"{page}: <!-- {mark} --> is repeated, or has no file in {RESULTS}; remove or measure it")
        text = f"{text[: found.start()]}<!-- {mark} -->\n\n{blocks.pop(mark)}\n\n{text[found.start('end') :]}"
    return text


def outdated_files(root: Path) -> dict[Path, str]:
    """Returns the new text of each page and chart that differs from its rendering."""
    results = load_all(root)
    origins = page_origins(root)
    blocks = {"generated: origin": origin_sentence(origins)}
    for name, result in results.items():
        folder = Path("..", RESULTS) if name in origins else Path()
        names_origin = name not in origins or not has_one_origin(origins)
        blocks[f"measured: {name}"] = measured_block(name, result, folder, names_origin)
    blocks |= {f"generated: {name}": summarize(results).markdown() for name, summarize in SUMMARIES.items()}
    blocks |= gpu_tables.blocks(root)

    pages = [root / "README.md", root / BENCHMARKS, *sorted((root / RESULTS).glob("*.md"))]
    files = {page: fill_page(page, blocks) for page in pages}
    if blocks:
        raise ValueError(f"no page has a block for {', '.join(blocks)}; add its marks, or delete the result")
    for result in results.values():
        files |= {root / f"docs/page/{chart.name}.svg": svg(chart) for chart in result.table.charts}

    return {path: text for path, text in files.items() if not path.exists() or path.read_text("utf-8") != text}


def update(root: Path) -> None:
    for path, text in outdated_files(root).items():
        path.write_text(text, "utf-8")


def check_one_commit(root: Path) -> None:
    origins = page_origins(root)
    if not has_one_origin(origins):
        lines = "".join(f"  {name}: {origin}\n" for name, origin in origins.items())
        sys.exit(f"{BENCHMARKS} isn't from one clean build and machine:\n{lines}Run bench/figures/measure.py --page")
    print(origin_sentence(origins))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file would change")
    parser.add_argument("--one-commit", action="store_true", help=f"also fail unless {BENCHMARKS} is from one build")
    options = parser.parse_args()

    try:
        if not options.check:
            update(ROOT)
        elif outdated := outdated_files(ROOT):
            names = ", ".join(str(path.relative_to(ROOT)) for path in outdated)
            sys.exit(f"these files differ from {RESULTS}: {names}. Run bench/figures/render.py")
        if options.one_commit:
            check_one_commit(ROOT)
    except ValueError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
