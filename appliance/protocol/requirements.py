"""The Python packages of a study, from ``task.requirements`` and ``task.packages``.

Another member chooses these texts, and pip reads them. So they are allow-listed: none is a URL, a path or an option.
The state machine applies these rules when it replays a log, so they use no library, whose verdicts could change.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from appliance.common.errors import OperatorError
from appliance.protocol.settings import TaskSettings

MAX_REQUIREMENTS = 300
MAX_TEXT_LENGTH = 100
"""The longest name with its extras, and the longest version or range."""

_NAME = r"[A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?"
_NAME_WITH_EXTRAS = re.compile(rf"({_NAME})(?:\[({_NAME}(?:,{_NAME})*)\])?")
_EPOCH = r"(?:[0-9]+!)?"
_RELEASE = rf"{_EPOCH}[0-9]+(?:\.[0-9]+)*"
_SUFFIXES = r"(?:(?:a|b|rc)[0-9]+)?(?:\.post[0-9]+)?(?:\.dev[0-9]+)?"
PUBLIC_VERSION = _RELEASE + _SUFFIXES
"""The pattern of a normalized version without a local part, such as +cpu (PEP 440)."""
_CLAUSE = re.compile(
    rf"(?:==|!=|<=|>=|<|>){PUBLIC_VERSION}|(?:==|!=){_RELEASE}\.\*|~={_EPOCH}[0-9]+(?:\.[0-9]+)+{_SUFFIXES}"
)
PYTORCH_PART = re.compile(
    r"torch|torchvision|(pytorch-)?triton(-.+)?"
    r"|nvidia-(cublas|cuda-.+|cudnn|cufft|cufile|curand|cusolver|cusparse(lt)?|nccl|nvjitlink|nvshmem|nvtx)(-cu[0-9]+)?"
    r"|cuda-(bindings|pathfinder|toolkit)"
)
"""These packages must come from one build, which each site has chosen for its GPU."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Requirement:
    """A package that a study needs.

    Attributes:
        name: the distribution's normalized name. It has no dot, so pip can't take it for a file.
        specifier: such as ``==1.2`` or ``>=1,<2``; empty for any version.
        is_pin: whether it is in ``task.packages``, so that a site with another version refuses the study.
    """

    name: str
    extras: tuple[str, ...] = ()
    specifier: str = ""
    is_pin: bool = False

    @property
    def key(self) -> str:
        """The name with its extras."""
        if not self.extras:
            return self.name
        return f"{self.name}[{','.join(self.extras)}]"

    @property
    def is_exact(self) -> bool:
        return re.fullmatch(f"=={PUBLIC_VERSION}", self.specifier) is not None

    @property
    def version(self) -> str:
        """The version or the range, as a study file states it."""
        if self.is_exact:
            return self.specifier.removeprefix("==")
        return self.specifier

    @property
    def label(self) -> str:
        """The package with its version, for a message."""
        return f"{self.key} {self.version or '(any version)'}"

    @property
    def text(self) -> str:
        """The requirement as pip reads it."""
        return self.key + self.specifier


def normalize_name(name: str) -> str:
    """Return the form in which package indexes compare names (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()


def is_range(version: str) -> bool:
    """Return whether a text is a valid range of versions, such as ``>=1, <2``."""
    clauses = version.replace(" ", "").split(",")
    return len(version) <= MAX_TEXT_LENGTH and all(map(_CLAUSE.fullmatch, clauses))


def parse_requirement(key: str, version: str, *, is_pin: bool = False) -> Requirement:
    """Parse a name with optional extras, and a version, a range or "". Raise ValueError with the cause."""
    if len(key) > MAX_TEXT_LENGTH or len(version) > MAX_TEXT_LENGTH:
        raise ValueError(f"a name or a version has at most {MAX_TEXT_LENGTH} characters")
    match = _NAME_WITH_EXTRAS.fullmatch(key)
    if not match:
        raise ValueError("a study names a package only by its name in an index, and by no URL, path or option")

    if re.fullmatch(PUBLIC_VERSION, version):
        specifier = f"=={version}"
    elif not version or is_range(version):
        specifier = version.replace(" ", "")
    else:
        raise ValueError('the version must be like "1.2.3", without a suffix such as +cpu, or a range like ">=1.2,<2"')

    name, extra_list = match.groups(default="")
    extras = {normalize_name(extra) for extra in extra_list.split(",") if extra}
    return Requirement(name=normalize_name(name), extras=tuple(sorted(extras)), specifier=specifier, is_pin=is_pin)


def _parse_table(table: Mapping[str, str], *, is_pin: bool) -> dict[str, Requirement]:
    table_name = "task.packages" if is_pin else "task.requirements"
    if len(table) > MAX_REQUIREMENTS:
        raise OperatorError(f"{table_name}: has more than {MAX_REQUIREMENTS} packages")

    requirements: dict[str, Requirement] = {}
    for key, version in sorted(table.items()):
        try:
            requirement = parse_requirement(key, version, is_pin=is_pin)
        except ValueError as error:
            raise OperatorError(f"{table_name}: {key[:MAX_TEXT_LENGTH]!a}: {error}") from None
        if requirement.name in requirements:
            raise OperatorError(f"{table_name}: names {requirement.name} twice")
        requirements[requirement.name] = requirement
    return requirements


def find_requirements_error(task: TaskSettings) -> str:
    """Return the first error in ``task.requirements``; otherwise an empty string."""
    try:
        _parse_table(task.requirements or {}, is_pin=False)
    except OperatorError as error:
        return str(error)
    return ""


def study_requirements(task: TaskSettings) -> list[Requirement]:
    """Return a study's packages, sorted by name. A pin replaces the recorded version of the same package.

    Raises:
        OperatorError: if an entry is not allowed. ``task.packages`` may hold any text, because it always could.
    """
    requirements = _parse_table(task.requirements or {}, is_pin=False)
    for name, pin in _parse_table(task.packages, is_pin=True).items():
        extras = requirements.get(name, pin).extras
        requirements[name] = Requirement(name=name, extras=extras, specifier=pin.specifier, is_pin=True)
    return [requirements[name] for name in sorted(requirements)]


def recorded_requirements(task: TaskSettings) -> list[Requirement]:
    """Return the entries of ``task.requirements`` that no pin replaces; none if that table is invalid."""
    if find_requirements_error(task):
        return []

    pinned = {normalize_name(name) for name in task.packages}
    requirements = _parse_table(task.requirements or {}, is_pin=False)
    return [requirement for name, requirement in requirements.items() if name not in pinned]
