"""Apply each mutation to a copy of the code, and check that a test or a simulator catches it.

``python -m tests.security.mutations [--only NAME] [--seeds N]`` prints a table (Markdown),
and exits with 1 if one survives.
With ``--fit`` it only lists the entries that do not match the code, which takes seconds.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.security.mutations.catalogue import MUTATIONS
from tests.security.mutations.checks import Caught, Checks, checks_for
from tests.security.mutations.mutation import Mutation

ROOT = Path(__file__).resolve().parents[3]
COPIED = ("appliance", "tests")
"""The rest of the checkout is only linked. Tests import benchmarks, and read examples and pages."""
WORKERS = 2


@contextmanager
def source_copy() -> Iterator[Path]:
    """Yield a temporary copy of the code, with its bytecode: most checks take less time than compiling it."""
    with tempfile.TemporaryDirectory(prefix="mutation-") as directory:
        for part in ROOT.glob("[!.]*"):
            target = Path(directory) / part.name
            if part.name in COPIED:
                shutil.copytree(part, target)
            else:
                target.symlink_to(part)
        yield Path(directory)


def run_mutation(mutation: Mutation, checks: Checks) -> tuple[Caught | None, float]:
    """Return the failure that caught the mutation, if any, and the elapsed seconds."""
    start = time.perf_counter()
    with source_copy() as root:
        mutation.apply(root)
        for check in checks_for(mutation.file):
            caught = checks.run(check, root)
            if caught is not None:
                break
    return caught, time.perf_counter() - start


def validate_catalogue() -> list[str]:
    """Return the catalogue's errors. Each entry must be unique, match exactly once, and compile."""
    names = Counter(mutation.name for mutation in MUTATIONS)
    changes = Counter((mutation.file, mutation.old, mutation.new) for mutation in MUTATIONS)
    errors = [f"{name}: duplicate name" for name, count in names.items() if count > 1]
    errors += [
        f"{file}: two entries change the same text: {old}" for (file, old, _), count in changes.items() if count > 1
    ]
    for mutation in MUTATIONS:
        try:
            compile(mutation.mutated_source(ROOT), mutation.file, "exec")
        except (OSError, SyntaxError, ValueError) as error:
            errors.append(str(error))
    return errors


def baseline_failures(selected: list[Mutation], checks: Checks) -> list[str]:
    """Return the checks that fail on the unmodified code, and so would catch every mutant."""
    with source_copy() as root:
        all_checks = dict.fromkeys(check for mutation in selected for check in checks_for(mutation.file))
        failed = [checks.run(check, root) for check in all_checks]
    return [f"{caught.by}: {caught.how}" for caught in failed if caught is not None]


def run_mutations(selected: list[Mutation], checks: Checks) -> list[Mutation]:
    """Run the mutations, print a table row for each, and return the survivors."""
    print("| mutation | file | caught by | how | s |\n|---|---|---|---|---|", flush=True)
    survivors: list[Mutation] = []
    pool = ThreadPoolExecutor(WORKERS)
    try:
        results = pool.map(lambda mutation: run_mutation(mutation, checks), selected)
        for mutation, (caught, seconds) in zip(selected, results, strict=True):
            by, how = ("NOTHING", mutation.why) if caught is None else (caught.by, caught.how)
            file = mutation.file.removeprefix("appliance/")
            print(f"| {mutation.name} | {file} | {by} | {how.replace('|', '/')[:140]} | {seconds:.0f} |", flush=True)
            survivors += [mutation] if caught is None else []
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    return survivors


def main() -> int:
    """Run the selected mutations, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", help="run only mutations whose name or file contains this")
    parser.add_argument(
        "--seeds", type=int, default=2000, help="seeds per mutation (default: 2000); a tenth with Byzantine nodes"
    )
    parser.add_argument("--fit", action="store_true", help="only check that each entry fits the code")
    options = parser.parse_args()
    if errors := validate_catalogue():
        print("the catalogue doesn't fit the code:", *errors, sep="\n", file=sys.stderr)
        return 2
    if options.fit:
        return 0
    selected = [m for m in MUTATIONS if options.only is None or options.only in m.name or options.only in m.file]
    if not selected:
        parser.error(f"no mutation is called {options.only}")
    os.nice(5)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    checks = Checks(options.seeds)
    try:
        if failures := baseline_failures(selected, checks):
            print("the checks fail on the unmodified code:", *failures, sep="\n", file=sys.stderr)
            return 2
        survivors = run_mutations(selected, checks)
    except BaseException:
        checks.stop()
        raise
    print(f"\n{len(selected)} mutations, {len(survivors)} of them not caught", flush=True)
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
