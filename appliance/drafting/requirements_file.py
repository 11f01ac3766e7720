"""Reads the requirements of ``--package`` and ``--requirements``, which are in pip's format."""

import ast
import codecs
import platform
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.drafting.imported_modules import OWN_PACKAGES
from appliance.protocol.requirements import PYTORCH_PART, Requirement, normalize_name, parse_requirement
from appliance.trainer.programs.probe import satisfies

_COMMENT = re.compile(r"(^|\s)#.*")
_HASH = re.compile(r"\s--hash[=\s]\s*\S+")
_PARTS = re.compile(r"([\w.-]+)\s*(\[[^]]*\])?\s*\(?(.*?)\)?", re.DOTALL)
_LOCAL_VERSION = re.compile(r"(?<=\d)\+[\w.]+")
_SITE_OPTION = re.compile(
    r"(-[efi]|--(editable|(extra-)?index-url|find-links|trusted-host|no-index|pre|prefer-binary|(no|only)-binary))\b"
)
_FILE_SUFFIXES = (".whl", ".zip", ".tar.gz", ".txt")
_PLATFORM = {
    "os_name": "posix",
    "sys_platform": "linux",
    "platform_system": "Linux",
    "platform_machine": platform.machine(),
    "implementation_name": "cpython",
    "platform_python_implementation": "CPython",
    "python_version": ".".join(platform.python_version_tuple()[:2]),
    "python_full_version": platform.python_version(),
}
"""What markers are compared with. All sites run Linux."""
_RELATIONS = {ast.Eq: "==", ast.NotEq: "!=", ast.Lt: "<", ast.LtE: "<=", ast.Gt: ">", ast.GtE: ">="}
_MARKER_ERROR = "its marker is not supported; remove the part from the semicolon on"


@dataclass(slots=True)
class NamedPackages:
    """The packages that an author has named.

    Attributes:
        own: those that are left out because every site has its own version.
        excluded: those that are left out because their markers don't hold.
        options: the places of the lines that are left out because they are editable installs, or choose a source.
    """

    requirements: dict[str, Requirement] = field(default_factory=dict)
    own: list[str] = field(default_factory=list)
    excluded: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    runs_program: bool = False


def is_own_package(name: str) -> bool:
    return name in OWN_PACKAGES or PYTORCH_PART.fullmatch(name) is not None


def _is_left_to_sites(name: str, *, has_version: bool, runs_program: bool) -> bool:
    """A program has its own process, so it can have the NumPy for which its other packages were built."""
    if PYTORCH_PART.fullmatch(name) or name.startswith("p2pfl-node"):
        return True
    return name in OWN_PACKAGES and not (runs_program and has_version)


def read_named_packages(packages: Sequence[str], files: Sequence[Path], *, runs_program: bool = False) -> NamedPackages:
    """Read the files, and then ``packages``, which replace the files' versions. Raises OperatorError."""
    named = NamedPackages(runs_program=runs_program)
    for file in files:
        for number, line in _read_lines(file):
            place = f"{file}, line {number}"
            if _SITE_OPTION.match(line):
                named.options.append(place)
            else:
                _add(named, line, place)

    given = NamedPackages(own=named.own, excluded=named.excluded, runs_program=runs_program)
    for text in packages:
        _add(given, text, "--package")
    named.requirements |= given.requirements
    return named


def _read_lines(file: Path) -> Iterator[tuple[int, str]]:
    """Yield each requirement, without its comments and hashes, and the number of its first line."""
    try:
        content = file.read_bytes()
    except OSError as error:
        raise OperatorError(f"--requirements: {file} can't be read ({error.strerror})") from None

    encoding = "utf-8-sig"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # PowerShell's redirection writes this
        encoding = "utf-16"
    lines = content.decode(encoding, errors="replace").splitlines()  # a comment may have any encoding

    pending: list[str] = []
    for number, line in enumerate([*lines, ""], start=1):
        text = _COMMENT.sub("", line).rstrip()
        pending.append(text.removesuffix("\\"))
        if text.endswith("\\"):
            continue
        if requirement := _HASH.sub("", "".join(pending)).strip():
            yield number - len(pending) + 1, requirement
        pending = []


def _add(named: NamedPackages, line: str, place: str) -> None:
    try:
        _add_requirement(named, line.strip())
    except ValueError as error:  # the line is not quoted, because a URL may have a password
        raise OperatorError(f"{place}: {error}") from None


def _add_requirement(named: NamedPackages, line: str) -> None:
    text, _, marker = line.partition(";")
    if text.startswith(("-r", "--requirement")):
        raise ValueError("-r is not followed; remove it, and repeat --requirements for each file")
    if re.search(r"(^|\s)-", text):
        raise ValueError("a study can't have pip's options, because each site chooses its own index; remove the option")

    parts = _PARTS.fullmatch(text.strip())
    has_location = re.search(r"[/@:\\]", text) is not None
    if parts is not None:
        has_version = bool(parts[3]) and not has_location
        if _is_left_to_sites(normalize_name(parts[1]), has_version=has_version, runs_program=named.runs_program):
            named.own.append(normalize_name(parts[1]))
            return
    if parts is None or has_location or parts[1].endswith(_FILE_SUFFIXES):
        raise ValueError("a study can't have a URL or a path; name a package of an index, such as peft==0.22.0")

    name, extras, version = (re.sub(r"\s", "", part) for part in parts.groups(default=""))
    if marker and not _marker_holds(marker):
        named.excluded.append(normalize_name(name))
        return
    if version[:1].isdigit():
        raise ValueError(f"write {name}=={version}")

    version = _LOCAL_VERSION.sub("", version)  # such as +cu121, which each site chooses
    requirement = parse_requirement(name + extras, version)
    if earlier := named.requirements.get(requirement.name):  # pip also applies both
        requirement = _combine(earlier, requirement)
    named.requirements[requirement.name] = requirement


def _combine(first: Requirement, second: Requirement) -> Requirement:
    if first.is_exact and second.is_exact and first.specifier != second.specifier:
        raise ValueError(f"{first.name} has two versions, {first.version} and {second.version}; remove one")

    both = Requirement(name=first.name, extras=(*first.extras, *second.extras))
    clauses = dict.fromkeys(filter(None, [first.specifier, second.specifier]))
    return parse_requirement(both.key, ",".join(clauses))


def _marker_holds(marker: str) -> bool:
    """Evaluate an environment marker (PEP 508), whose syntax is a subset of Python's. Raises ValueError."""
    try:
        return _evaluate(ast.parse(marker.strip(), mode="eval").body)
    except SyntaxError:
        raise ValueError(_MARKER_ERROR) from None


def _evaluate(node: ast.expr) -> bool:
    match node:
        case ast.BoolOp(op=ast.And(), values=values):
            return all(map(_evaluate, values))
        case ast.BoolOp(op=ast.Or(), values=values):
            return any(map(_evaluate, values))
        case ast.Compare(left=ast.Name(id=name), ops=[operator], comparators=[ast.Constant(value=str(value))]):
            relation = _RELATIONS.get(type(operator))
            if name in _PLATFORM and name.endswith("_version") and relation:
                return satisfies(_PLATFORM[name], relation + value)
            if name in _PLATFORM and relation in ("==", "!="):
                return (_PLATFORM[name] == value) == (relation == "==")
    raise ValueError(_MARKER_ERROR)
