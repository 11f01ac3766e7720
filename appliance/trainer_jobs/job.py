"""The part of a command that is the trainer's work, and what it may ask of the command."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, ClassVar, Generic, Protocol, TypeVar

from msgspec import Struct

from appliance.common.ids import Digest
from appliance.consent.code_origins import sources_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Study

Result = TypeVar("Result")
Ask = Callable[[str, Sequence[str], str | None], str]
"""Asks the user a question, with the possible answers and their default."""


class Caller(Protocol):
    """The command that runs a job. It may be another process, of another user."""

    def progress(self, text: str, done: float = 0, total: float | None = None) -> None:
        """Update the progress bar."""

    def ask(self, question: str, answers: Sequence[str], default: str | None) -> str:
        """Return the answer that the user chooses."""

    def writing(self, target: Path) -> AbstractContextManager[Path]:
        """Yield the path to which the job writes ``target``, which must be its ``output``."""


class SilentCaller:
    """The ``Caller`` of a job that no user attends."""

    def progress(self, text: str, done: float = 0, total: float | None = None) -> None:
        pass

    def ask(self, question: str, answers: Sequence[str], default: str | None) -> str:
        raise NotImplementedError

    def writing(self, target: Path) -> AbstractContextManager[Path]:
        raise NotImplementedError


class Code(Struct, frozen=True):
    """The code that a job runs.

    Attributes:
        digest: the value of ``task.bundle`` or ``task.code``.
        study: the digest of the study for which the code runs; None if that is unknown.
        sources: the ``sources_digest`` of the code's bundle; None without a bundle.
        is_from_node: whether the node has supplied the files, rather than the user or the site.
    """

    digest: Digest
    study: Digest | None = None
    sources: Digest | None = None
    is_from_node: bool = False

    @classmethod
    def of_study(cls, study: Study, bundle: Bundle | None, *, is_from_node: bool = False) -> "Code | None":
        """Return the code that a study pins; None if it pins none, so that the trainer loads only a built-in task."""
        digest = study.task.code_digest
        if not digest:
            return None

        sources = None if bundle is None else sources_digest(bundle)
        return cls(digest=digest, study=study.digest, sources=sources, is_from_node=is_from_node)


class Inputs(Struct, frozen=True):
    """The paths that a user has given to a command. A job can read them even if the trainer service can't.

    Attributes:
        paths: files, and directories of data.
        code_dir: a directory of modules.
        python: an interpreter.
        site_pythons: the interpreters of other sites' configurations.
    """

    paths: tuple[Path, ...] = ()
    code_dir: Path | None = None
    python: Path | None = None
    site_pythons: tuple[Path, ...] = ()

    @classmethod
    def of_data(cls, datasets: Iterable[Data]) -> "Inputs":
        """Return the paths of these datasets, of their validation sets and of their links."""
        paths = []
        for data in datasets:
            paths += [*data.paths, *data.link_targets]
        return cls(paths=tuple(paths))

    @classmethod
    def of_task(cls, task: TaskSettings, code_dir: Path | None) -> "Inputs":
        """Return what a task needs from the directory of ``--code``."""
        if code_dir is None:
            return cls()

        pinned_files = []
        for name in task.files:
            path = Path(name)
            leaves_directory = path.is_absolute() or ".." in path.parts
            if not leaves_directory:
                pinned_files.append(code_dir / path)

        modules_dir = code_dir if task.code else None
        return cls(paths=tuple(pinned_files), code_dir=modules_dir)


class Job(Struct, Generic[Result], frozen=True):
    """A request that ``execute_job`` executes. Its fields and its result must be encodable with msgspec.

    A study's code can forge the result. A command therefore escapes its text, and takes no path from it.
    """

    result_type: ClassVar[Any]

    def run(self, caller: Caller, /) -> Result:
        """Do the work. Raises OperatorError."""
        raise NotImplementedError

    @property
    def code(self) -> Code | None:
        """The code that the job runs, or None if it runs only the product's own code. Each job must say which."""
        raise NotImplementedError

    @property
    def activity(self) -> str:
        """The first text of the progress bar; empty for no bar."""
        return ""

    @property
    def inputs(self) -> Inputs:
        return Inputs()

    @property
    def output(self) -> Path | None:
        """The one file that the job writes, through ``Caller.writing``; None if it writes no file."""
        return None

    @property
    def needs_site_python(self) -> bool:
        """Whether the job runs in ``P2PFL_PYTHON``, if that is set. That Python has only the trainer's libraries."""
        return False

    @property
    def dataset(self) -> Data | None:
        """The dataset with whose ``python`` and ``environment`` the job's process starts; see ``find_task_dataset``."""
        return None

    @property
    def confined_study(self) -> Study | None:
        """The study whose dataset the job's code may open; None if it may open no dataset."""
        return None

    @property
    def is_simulation(self) -> bool:
        """Whether the job's code also runs where nothing can confine it."""
        return False

    @property
    def can_debug(self) -> bool:
        """Whether the job's code gets the user's terminal. The command must write no file afterwards."""
        return False

    @property
    def is_read_only(self) -> bool:
        """Whether the sandbox lets the job write only temporary files and caches."""
        return False
