"""Virtual environments for the other frameworks, in the git-ignored directory ``.bench/``."""

import subprocess
import sys
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from appliance.common.errors import OperatorError

REPOSITORY = Path(__file__).parents[2]
CACHE = REPOSITORY / ".bench"
TORCH = f"torch=={metadata.version('torch').partition('+')[0]}"
"""The version that p2pfl-node uses, pinned for all frameworks. Installed first, so that none pulls in another build."""
_COMMAND_TIMEOUT_S = 1800.0
_TAIL_LINES = 5


@dataclass(frozen=True, slots=True)
class Environment:
    """A virtual environment. It is reused as long as its requirements stay the same.

    Attributes:
        name: the name of its directory.
        requirements: pip requirements, in addition to PyTorch.
        check: Python code that must run without error after the installation.
        has_torch: whether PyTorch is installed.
    """

    name: str
    requirements: tuple[str, ...]
    check: str
    has_torch: bool = True

    @property
    def directory(self) -> Path:
        """The path of the environment."""
        return CACHE / self.name

    def program(self, name: str) -> str:
        """Return the path of a program in the environment."""
        return str(self.directory / "bin" / name)

    def create(self) -> None:
        """Create the environment unless it is up to date. Raises OperatorError with the tail of pip's output."""
        torch = (TORCH,) if self.has_torch else ()
        spec = "\n".join((*torch, *self.requirements, sys.version))
        marker = self.directory / ".made-for"
        if marker.is_file() and marker.read_text() == spec:
            return
        CACHE.mkdir(exist_ok=True)
        print(f"{self.name}: creating {self.directory}; this takes a few minutes", file=sys.stderr, flush=True)
        self._run(sys.executable, "-m", "venv", "--clear", str(self.directory))
        install = (self.program("python"), "-m", "pip", "install", "--quiet")
        if torch:
            self._run(*install, *torch)
        self._run(*install, *torch, *self.requirements)
        self._run(self.program("python"), "-c", self.check)
        marker.write_text(spec)

    def _run(self, *command: str) -> None:
        try:
            result = subprocess.run(
                command,
                check=False,
                cwd=CACHE,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=_COMMAND_TIMEOUT_S,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise OperatorError(f"can't create the environment {self.directory}: {error}") from None
        if result.returncode != 0:
            tail = "\n".join((result.stdout + result.stderr).strip().splitlines()[-_TAIL_LINES:])
            raise OperatorError(f"can't create the environment {self.directory}: {' '.join(command)} failed:\n{tail}")
