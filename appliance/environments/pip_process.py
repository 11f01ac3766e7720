"""Resolves and unpacks wheels with pip. It runs in the base interpreter, which never imports what it unpacks."""

import functools
import os
import pwd
import re
import shutil
import subprocess
import zipfile
import zlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import OperatorError
from appliance.environments import pip_main
from appliance.environments.pinned_pip import PIP_SHA256, PIP_VERSION, find_installed_pip
from appliance.protocol.requirements import normalize_name
from appliance.study_setup.prepared_environment import InstalledPackage

OWN_DISTRIBUTION = "p2pfl-node"
PIP_TIMEOUT_S = 3600.0
_MAX_ERROR_LINES = 10
_MAX_LINE_LENGTH = 400
_URL_SECRETS = re.compile(r"(?<=://)[^/\s]*@|\?[^\s'\"]+")
_NO_CAUSE = re.compile(
    r"Requirement already|Collecting|Processing|Downloading|Using cached|Looking in links|INFO:"  # progress
    r"|Ignored the following yanked|Please use pip<|~*\^$"
    r"|The conflict is|To fix this|[12]\. |ResolutionImpossible"  # advice for a project's author
)
_REJECTION = re.compile(r"Requested .* has ((?:invalid metadata|inconsistent \w+): .*(?:\n    .*)?)")
_TRACEBACK = "Traceback (most recent call last):"
_WHEELS_REMEDY = (
    "Only wheels count. If the index has only a package's source, build it on another machine with "
    "pip wheel -w DIR PACKAGE..., which runs its code, and pass --wheels DIR"
)
_PIP_OPTIONS = ("--only-binary=:all:", "--no-input", "--disable-pip-version-check", "--progress-bar=off")


class PipError(OperatorError):
    """pip has failed. ``output`` may hold a password, so only its summary is shown."""

    def __init__(self, failure: str, output: str) -> None:
        message = f"{failure}: {_summarize(output)}"
        if "No matching distribution" in output and not find_rejection(output):
            message += f". {_WHEELS_REMEDY}"
        super().__init__(message)
        self.output = output


@dataclass(frozen=True, slots=True)
class PackageSource:
    """A directory of wheels, or else the result of ``index_variables``."""

    wheels: Path | None = None
    variables: dict[str, str] = field(default_factory=dict, repr=False)


class Interpreter(Struct, frozen=True):
    """A base interpreter.

    Attributes:
        executable: its file, without links.
        site_directories: its ``site-packages``.
        libraries: all directories with its packages, also those that a .pth file adds.
        versions: the version of each of its packages.
        venv_libraries: the path of ``site-packages`` inside a virtual environment of it.
    """

    executable: str
    version: tuple[int, int]
    site_directories: list[str]
    libraries: list[str]
    versions: dict[str, str]
    venv_libraries: Annotated[str, Meta(pattern=r"^lib/python[0-9]+\.[0-9]+t?/site-packages\Z")]


class _Metadata(Struct):
    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*\Z")]
    version: Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9.!+_-]*\Z")]


class _Archive(Struct):
    hash: str = ""
    hashes: dict[str, str] = {}


class _Download(Struct):
    archive_info: _Archive


class _Candidate(Struct):
    metadata: _Metadata
    download_info: _Download
    is_direct: bool


class _Report(Struct):
    """The parts of pip's installation report that are used."""

    install: list[_Candidate]


class Pip:
    """The pinned pip, in one interpreter. All methods raise OperatorError and OSError."""

    def __init__(self, python: str, source: PackageSource, staging: Path, user: pwd.struct_passwd | None) -> None:
        """``staging`` is an empty directory. With ``user``, pip runs as that user, and can write only inside it."""
        self._python = python
        self._source = source
        self._user = user
        self._staging = staging
        self._work = staging / "pip"
        self._wheels = source.wheels and source.wheels.absolute()

        self._work.mkdir(mode=0o700)
        if user is not None:
            os.chown(self._work, user.pw_uid, user.pw_gid)

    def describe(self) -> Interpreter:
        output = self._run("describe", failure=f"{self._python} can't be run")
        try:
            interpreter = msgspec.json.decode(output.rpartition(b"\n")[2], type=Interpreter)
        except msgspec.MsgspecError:
            raise OperatorError(f"{self._python} is not Python 3.11 or later") from None

        versions = {normalize_name(name): version for name, version in reversed(interpreter.versions.items())}
        return msgspec.structs.replace(interpreter, versions=versions)

    def resolve(self, requirements: Sequence[str], kept: dict[str, str]) -> list[InstalledPackage]:
        """Return the wheels that the interpreter lacks. The packages in ``kept`` stay at these versions."""
        self._provide_wheels(exclude=kept)
        constraints = self._write("constraints.txt", [f"{name}=={version}" for name, version in kept.items()])
        report_file = self._work / "report.json"
        self._install("--dry-run", f"--report={report_file}", f"--constraint={constraints}", "--", *requirements)
        try:
            report = msgspec.json.decode(report_file.read_bytes(), type=_Report)
        except msgspec.MsgspecError as error:
            raise OperatorError(f"pip has chosen something other than a wheel from the index: {error}") from None

        packages = sorted(map(_read_candidate, report.install), key=lambda package: package.name)
        for package in packages:
            if package.name in kept or package.name == OWN_DISTRIBUTION:
                raise OperatorError(f"a package requires another {package.name}, which is never installed")
        return packages

    def unpack(self, packages: Sequence[InstalledPackage]) -> Path:
        """Install exactly these wheels, and return their directory. From then on, pip's user can't reach it."""
        lines = [f"{package.name}=={package.version} --hash=sha256:{package.sha256}" for package in packages]
        listing = self._write("wheels.txt", lines)
        target = self._work / "packages"
        # Bytecode would double the size, and a script imports few of these modules.
        self._install("--no-deps", "--no-compile", "--require-hashes", f"--target={target}", f"--requirement={listing}")

        os.chown(self._work, os.geteuid(), os.getegid())
        self._work.chmod(0o700)
        return target

    def _provide_wheels(self, exclude: Collection[str]) -> None:
        """Copy the administrator's wheels, because they may be in a directory that only root can enter."""
        if self._user is None or self._source.wheels is None:
            return

        self._wheels = self._staging / "wheels"
        if self._wheels.exists():  # from an earlier attempt to resolve
            return
        self._wheels.mkdir()
        self._wheels.chmod(0o755)
        for wheel in filter(Path.is_file, self._source.wheels.glob("*.whl")):
            name, _, _ = wheel.name.partition("-")
            if normalize_name(name) not in exclude:
                shutil.copyfile(wheel, self._wheels / wheel.name)
                (self._wheels / wheel.name).chmod(0o644)

    def _write(self, name: str, lines: Sequence[str]) -> Path:
        path = self._staging / name
        path.write_text("".join(f"{line}\n" for line in lines))
        path.chmod(0o644)
        return path

    def _install(self, *arguments: str) -> None:
        self._run(
            str(self._pip_location), "install", *_PIP_OPTIONS, *arguments, failure="pip can't install the packages"
        )

    @functools.cached_property
    def _pip_location(self) -> Path:
        """The directory or the wheel of the pinned pip. Another installed release only downloads that wheel."""
        installed = find_installed_pip()
        if installed.version == PIP_VERSION:
            return installed.directory

        listing = self._write("pip.txt", [f"pip=={PIP_VERSION} --hash=sha256:{PIP_SHA256}"])
        target = self._work / "pip-wheel"
        download = ["download", *_PIP_OPTIONS, "--no-deps", f"--dest={target}", f"--requirement={listing}"]
        failure = f"study prepare runs pip {PIP_VERSION}, which the installed pip {installed.version} can't fetch"
        try:
            self._run(str(installed.directory), *download, failure=failure)
        except PipError as error:  # not passed on as such, because no other version of a study's package helps
            raise OperatorError(
                f"{failure}: {_summarize(error.output)}",
                remedy="install that release beside p2pfl-node, or add its wheel to the directory of --wheels",
                command=["pip", "download", "--dest", "DIR", f"pip=={PIP_VERSION}"],
            ) from None
        return next(target.glob("pip-*.whl"))

    def _variables(self) -> dict[str, str]:
        work = str(self._work)
        variables = {"PATH": os.defpath, "LANG": "C.UTF-8", "HOME": work, "TMPDIR": work, "PIP_CONFIG_FILE": os.devnull}
        if self._wheels is None:
            return variables | self._source.variables
        return variables | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": self._wheels.as_uri()}

    def _run(self, *arguments: str, failure: str) -> bytes:
        identity: dict[str, Any] = {}
        if user := self._user:
            identity = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            failure += f" (as the user {user.pw_name})"

        read_fd, write_fd = os.pipe()
        try:
            result: subprocess.CompletedProcess[bytes] = subprocess.run(  # noqa: S603 - allow-listed arguments
                [self._python, "-I", pip_main.__file__, *arguments],
                cwd=self._work,
                env=self._variables(),
                umask=0o022,
                stdin=read_fd,
                capture_output=True,
                start_new_session=True,  # without the administrator's terminal
                timeout=PIP_TIMEOUT_S,
                check=False,
                **identity,
            )
        except subprocess.TimeoutExpired:
            raise OperatorError(f"{failure}: it took more than {PIP_TIMEOUT_S / 60:g} minutes") from None
        except OSError as error:
            raise OperatorError(f"{failure}: {error.strerror}") from None
        finally:
            os.close(read_fd)
            os.close(write_fd)

        if result.returncode != 0:
            output = (result.stdout + result.stderr).decode(errors="replace")
            self._reject_damaged_wheel(output)
            raise PipError(failure, output)
        return result.stdout

    def _reject_damaged_wheel(self, output: str) -> None:
        """Name the wheel on which pip has crashed. Its traceback names only a file inside it."""
        if _TRACEBACK not in output or self._source.wheels is None:
            return

        for wheel in sorted(self._source.wheels.glob("*.whl")):
            if wheel.name in output and not _is_intact(wheel):
                raise OperatorError(f"{wheel} is damaged ({_summarize(output)})", remedy="download it again")


def _read_candidate(candidate: _Candidate) -> InstalledPackage:
    name = normalize_name(candidate.metadata.name)
    if candidate.is_direct:
        raise OperatorError(f"a package requires {name} from a URL, which is never installed")

    archive = candidate.download_info.archive_info
    sha256 = archive.hashes.get("sha256") or archive.hash.removeprefix("sha256=")
    if not re.fullmatch("[0-9a-f]{64}", sha256):
        raise OperatorError(f"the index gives no SHA-256 for {name}; download the wheels, and pass --wheels")
    return InstalledPackage(name=name, version=candidate.metadata.version, sha256=sha256)


def _shorten(line: str) -> str:
    """Keep both ends of a long line, because a list of versions ends with the newest."""
    if len(line) <= _MAX_LINE_LENGTH:
        return line
    half = _MAX_LINE_LENGTH // 2
    return f"{line[:half]} ... {line[-half:]}"


def _summarize(output: str) -> str:
    """Return the last lines that pip has printed about a failure, as one line and without passwords."""
    text = _URL_SECRETS.sub("", output)
    if _TRACEBACK in text:
        return _summarize_crash(text)

    lines = [line.strip().removeprefix("ERROR: ") for line in text.splitlines()]
    causes = [_shorten(line) for line in lines if line and not _NO_CAUSE.match(line)]
    summary = "; ".join(causes[-_MAX_ERROR_LINES:])
    return summary.replace("The user requested (constraint)", "this site keeps its own")


def _summarize_crash(text: str) -> str:
    """Return the exception of the last traceback."""
    _, _, traceback = text.rpartition(_TRACEBACK)
    unindented = [line for line in traceback.splitlines() if line and not line[0].isspace()]
    return _shorten(unindented[0]) if unindented else "it has crashed"


def _is_intact(wheel: Path) -> bool:
    try:
        with zipfile.ZipFile(wheel) as archive:
            return archive.testzip() is None
    except (zipfile.BadZipFile, zlib.error, EOFError):
        return False


def find_rejection(output: str) -> str:
    """Return why pip has discarded a wheel that the index lists; otherwise an empty string."""
    rejection = _REJECTION.search(output)
    if rejection is None:
        return ""
    return _summarize(rejection[1])
