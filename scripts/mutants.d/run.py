"""Builds the simulation and some tests with all mutants of testing/sim/mutants.toml, and tries each."""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

REPO = Path(__file__).resolve().parents[2]
CATALOG = REPO / "testing" / "sim" / "mutants.toml"
# A Rust expression that is true if the environment selects this mutant. A search for rare worlds is
# faster with several mutants at once, so the variable is a list with commas.
SWITCH = (
    "{{ static ON: std::sync::LazyLock<bool> = std::sync::LazyLock::new("
    '|| std::env::var("HOLDFAST_MUTANT")'
    '.is_ok_and(|names| names.split(",").any(|name| name == "{name}"))); *ON }}'
)
# The Cargo arguments for the test programs that a mutant's `test` can name.
TESTS = [
    "--lib -p quorum -p replication",
    "--test cluster --test pair --test voters -p controlplane -p quorum -p worker",
]
FAILURE = re.compile(r"^seed (.+?) fails after [^:]*: (.*)", re.MULTILINE)


@dataclass(frozen=True)
class Edit:
    mutant: str
    file: str
    old: str
    new: str
    after: str = ""

    def span(self, source: str) -> tuple[int, int]:
        """Returns the offsets of the code that this edit replaces."""
        anchor = source.find(self.after)
        start = source.find(self.old, anchor + len(self.after))
        if anchor < 0 or start < 0 or not self.after and source.count(self.old) > 1:
            sys.exit(
                f"mutant {self.mutant} does not apply: expected one match of {self.old!r} "
                f"in {self.file}; update it in {CATALOG.relative_to(REPO)}"
            )
        return start, start + len(self.old)

    def wrap(self, otherwise: str) -> str:
        """Returns code that runs the mutant if it is selected."""
        switch = SWITCH.format(name=self.mutant)
        new = self.new.replace("$old", self.old)
        code = f"if {switch} {{ {new} }} else {{ {otherwise} }}"
        return code if self.old.endswith(";") else f"({code})"


def mutate(file: str, edits: list[Edit]) -> str:
    """Returns a source file with all its edits. Edits of the same code are nested."""
    source = (REPO / file).read_text()
    spans: dict[tuple[int, int], str] = {}
    for edit in edits:
        span = edit.span(source)
        spans[span] = edit.wrap(spans.get(span, edit.old))
    limit = len(source)
    for (start, end), code in sorted(spans.items(), reverse=True):
        if end > limit:
            sys.exit(f"two mutants overlap in {file}: their spans must be identical or disjoint")
        source, limit = source[:start] + code + source[end:], start
    return f"#![allow(warnings)] {source}"


def copy_tree(work: Path, mutated: dict[str, str]) -> None:
    """Copies the working tree. Preserves mtimes for incremental builds."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    files = subprocess.check_output(listing, cwd=REPO, text=True).split("\0")
    tree = work / "source"
    wanted = {tree / file: file for file in files if (REPO / file).is_file()}
    for stale in tree.rglob("*"):
        if stale.is_file() and stale not in wanted:
            stale.unlink()
    for copy, file in wanted.items():
        content = mutated[file].encode() if file in mutated else (REPO / file).read_bytes()
        if not copy.exists() or copy.read_bytes() != content:
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(content)
            shutil.copymode(REPO / file, copy)


def build(work: Path, arguments: list[str]) -> dict[str, Path]:
    """Builds the copy of the working tree, and returns the programs by the names of their targets."""
    options = ["--locked", "-q", "--message-format=json-render-diagnostics"]
    cargo = ["cargo", *arguments, *options, "--target-dir", str(work / "target")]
    run = subprocess.run(cargo, cwd=work / "source", stdout=subprocess.PIPE, check=False)
    if run.returncode != 0:
        sys.exit("cannot build the mutants: see the errors above")

    artifacts = filter(lambda line: line.get("executable"), map(json.loads, run.stdout.splitlines()))
    return {artifact["target"]["name"]: Path(artifact["executable"]) for artifact in artifacts}


def fails_test(programs: dict[str, Path], mutant: str, test: str) -> bool:
    """Runs a test, which is given as its program and its name."""
    program, name = test.split()
    environment = os.environ | {"HOLDFAST_MUTANT": mutant, "HOLDFAST_ALL_SEEDS": "1"}
    command = [str(programs[program]), "--exact", name]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return run.returncode != 0


def is_caught_by_test(programs: dict[str, Path], mutant: str, test: str) -> bool:
    if not fails_test(programs, mutant, test):
        print(f"{mutant:32} SURVIVED", flush=True)
        return False
    if fails_test(programs, "", test):
        sys.exit(f"{test} fails even without a mutant; fix that failure first")
    print(f"{mutant:32} {'':28} {test}", flush=True)
    return True


def failure(sim: Path, mutant: str, arguments: list[str], check: str) -> tuple[str, str] | None:
    """Returns the seed and the message of the first failure whose message contains `check`."""
    environment = os.environ | {"HOLDFAST_MUTANT": mutant}
    # A search must continue past other failures. Otherwise skip the shrinking, which is slow.
    is_search = check and "--seeds" in arguments
    command = [str(sim), *([] if is_search else ["--fail-fast"]), *arguments]
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return next((found for found in FAILURE.findall(run.stdout) if check in found[1]), None)


def is_caught(sim: Path, mutant: str, entry: dict[str, str], worlds: int) -> bool:
    """Tries the recorded seed first, then the seeds of scripts/test --lab."""
    check = entry.get("check", "")
    found = failure(sim, mutant, ["--seed", *entry["seed"].split()], check)
    found = found or failure(sim, mutant, ["--seeds", str(worlds)], check)
    if found is None:
        print(f"{mutant:32} SURVIVED", flush=True)
        return False
    world, message = found
    if failure(sim, "", ["--seed", *world.split()], ""):
        sys.exit(f"seed {world} fails even without a mutant; fix that failure first")
    print(f"{mutant:32} {world:28} {message[:100]}", flush=True)
    return True


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/mutants", description=__doc__)
    parser.add_argument("--work", type=Path, required=True, help="build directory")
    parser.add_argument("--worlds", type=int, required=True, help="number of seeds to search")
    parser.add_argument("--check", action="store_true", help="only check that the edits apply")
    parser.add_argument("names", nargs="*", help="mutants to run (default: all)")
    args = parser.parse_args()

    catalog = tomllib.loads(CATALOG.read_text())
    for name in args.names:
        if name not in catalog:
            parser.error(f"unknown mutant {name!r}: see {CATALOG.relative_to(REPO)}")
    edits: dict[str, list[Edit]] = defaultdict(list)
    for name, mutant in catalog.items():
        for edit in mutant["edit"]:
            edits[edit["file"]].append(Edit(name, **edit))
    mutated = {file: mutate(file, of_file) for file, of_file in edits.items()}
    if args.check:
        print(f"all {len(catalog)} mutants apply")
        return

    work = args.work.resolve()
    copy_tree(work, mutated)
    programs = build(work, ["build", "-p", "sim"])
    for arguments in TESTS:
        programs |= build(work, ["test", "--no-run", *arguments.split()])

    names = args.names or list(catalog)
    print(f"{'mutant':32} {'seed':28} caught by")
    caught = sum(
        is_caught_by_test(programs, name, catalog[name]["test"])
        if "test" in catalog[name]
        else is_caught(programs["sim"], name, catalog[name], args.worlds)
        for name in names
    )
    print(f"{caught} of {len(names)} mutants were caught")
    sys.exit(caught != len(names))


if __name__ == "__main__":
    main()
