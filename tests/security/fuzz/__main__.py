"""Run targets under a coverage-guided fuzzer: python -m tests.security.fuzz TARGET --seconds N, or --all.

Only the package ``appliance`` is instrumented. The parsers of msgspec, cryptography and NumPy are native code, so the
fuzzer sees how our code handles their results but not their own branches. ``structure`` mutates msgpack by value.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

DIRECTORY = Path(__file__).parent
CORPUS = DIRECTORY / "corpus"
MAX_INPUT_BYTES = 4095
"""Keeps every corpus file under 4 KiB."""
MAX_CORPUS_FILES = 40
"""Maximum number of corpus files per target."""
_SUMMARY_LINE = re.compile(r"#(\d+)\s+DONE\s+cov: (\d+) ft: (\d+) corp: (\d+)/")


def main() -> int:
    """Run the command line; return 1 if there is a finding."""
    parser = argparse.ArgumentParser(prog="python -m tests.security.fuzz", description=__doc__)
    parser.add_argument("target", nargs="?", help="a name in tests/security/fuzz/targets.py")
    parser.add_argument("--all", action="store_true", help="run every target")
    parser.add_argument("--seconds", type=int, default=30, help="time per target")
    parser.add_argument("--at-once", type=int, default=1, help="number of targets to run in parallel")
    parser.add_argument("--log", type=Path, help="directory for findings and for one fuzzer log per target")
    parser.add_argument("--keep", action="store_true", help="add small inputs that found new branches to the corpus")
    parser.add_argument("--seeds", action="store_true", help="regenerate the seed inputs in the corpus")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.seeds:
        from tests.security.fuzz import seeds  # noqa: PLC0415 - under a fuzzer it must not be loaded uninstrumented

        seeds.write()
        return 0
    if options.inside is not None:
        _fuzz(options.target, options.seconds, options.inside)
    names = sorted(path.name for path in CORPUS.iterdir()) if options.all else [options.target]
    if not set(names) <= {path.name for path in CORPUS.iterdir()}:
        parser.error(f"the targets are {', '.join(sorted(path.name for path in CORPUS.iterdir()))}")
    log = options.log or Path(tempfile.mkdtemp(prefix="p2pfl-fuzz-log-"))
    log.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(options.at_once) as pool:
        results = list(pool.map(lambda name: _run(name, options.seconds, log, keep=options.keep), names))
    return 0 if all(results) else 1


def _fuzz(name: str, seconds: int, output_dir: Path) -> None:
    """Fuzz in this process, which exits afterwards. New inputs are written to ``output_dir``."""
    import atheris  # noqa: PLC0415 - not needed to replay the corpus

    with atheris.instrument_imports(include=["appliance"], enable_loader_override=False):
        from tests.security.fuzz.structure import MUTATORS  # noqa: PLC0415
        from tests.security.fuzz.targets import TARGETS  # noqa: PLC0415

    limits = [f"-max_total_time={seconds}", f"-max_len={MAX_INPUT_BYTES}", "-timeout=10", "-rss_limit_mb=2048"]
    findings = f"-artifact_prefix={output_dir.parent}/{name}-"
    arguments = [sys.argv[0], *limits, findings, str(output_dir), str(CORPUS / name)]
    if (mutator := MUTATORS.get(name)) is None:
        atheris.Setup(arguments, TARGETS[name])
    else:
        # The custom mutator still uses libFuzzer's: sometimes on the whole input, and on strings and byte strings.
        atheris.Setup(
            arguments,
            TARGETS[name],
            custom_mutator=lambda content, max_size, seed: mutator(content, max_size, seed, atheris.Mutate),
        )
    atheris.Fuzz()


def _run(name: str, seconds: int, log: Path, *, keep: bool) -> bool:
    """Fuzz in a child process and print a summary line. Return False if there is a finding."""
    output_dir = log / f"{name}.found"
    shutil.rmtree(output_dir, ignore_errors=True)
    output_dir.mkdir()
    command = [
        sys.executable,
        "-m",
        "tests.security.fuzz",
        name,
        "--seconds",
        str(seconds),
        "--inside",
        str(output_dir),
    ]
    with (log / f"{name}.log").open("wb") as log_file:
        status = subprocess.run(command, stdout=log_file, stderr=subprocess.STDOUT, check=False).returncode
    summary = _SUMMARY_LINE.search((log / f"{name}.log").read_text(errors="replace"))
    if keep and status == 0:
        _add_to_corpus(output_dir, CORPUS / name)
    executions, coverage, features, inputs = summary.groups() if summary else ("?",) * 4
    result = "nothing found" if status == 0 and summary else f"FOUND (status {status}), see {log / name}.log"
    print(
        f"{name:15} {executions:>9} executions  coverage {coverage:>5} (features {features:>5})  "
        f"corpus {inputs:>4}  {result}",
        flush=True,
    )
    return status == 0 and summary is not None


def _add_to_corpus(output_dir: Path, corpus: Path) -> None:
    """Copy the smallest new inputs into the corpus, up to its size limit."""
    capacity = MAX_CORPUS_FILES - len(list(corpus.iterdir()))
    smallest = sorted(output_dir.iterdir(), key=lambda path: (path.stat().st_size, path.name))
    for path in smallest[: max(0, capacity)]:
        shutil.copyfile(path, corpus / f"found-{path.name[:16]}")


if __name__ == "__main__":
    os.environ.setdefault("PYTHONUNBUFFERED", "1")
    sys.exit(main())
