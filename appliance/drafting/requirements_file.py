"""Reads the requirements of ``--package`` and ``--requirements``, which are in pip's format."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from packaging.specifiers import Specifier
from packaging.version import Version

from appliance.common.errors import OperatorError
from appliance.common.text_decoding import DecodedText, decode_text
from appliance.drafting.imported_modules import OWN_PACKAGES
from appliance.protocol.requirements import PYTORCH_PART, Requirement, normalize_name, parse_requirement
from packaging import requirements as pep508

_COMMENT = re.compile(r"(^|\s)#.*")
_HASH = re.compile(r"\s--hash[=\s]\s*\S+")
_INCLUDE = re.compile(r"""(-r|--requirement|-c|--constraint)[=\s]*(["']?)(.+)\2""")
_SITE_OPTION = re.compile(
    r"-[efi]|--(editable|(extra-)?index-url|find-links|trusted-host|no-index|pre|prefer-binary|(no|only)-binary"
    r"|require-hashes|use-feature)\b"
)
_FILE_SUFFIXES = (".whl", ".zip", ".tar.gz", ".txt")
_LINUX = {"os_name": "posix", "sys_platform": "linux", "platform_system": "Linux"}
"""All sites run Linux. The other variables of a marker have this interpreter's values."""
_LOCATION_ERROR = "a study can't have a URL or a path; name a package of an index, such as peft==0.22.0"


@dataclass(slots=True)
class NamedPackages:
    """The packages that an author has named.

    Attributes:
        own: those that are left out because every site has its own version.
        excluded: those that are left out because their markers don't hold.
        options: the places of the lines that are left out because they are editable installs, or choose a source.
        encodings: the detected encoding of each file that is not Unicode.
    """

    requirements: dict[str, Requirement] = field(default_factory=dict)
    own: list[str] = field(default_factory=list)
    excluded: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    encodings: dict[Path, str] = field(default_factory=dict)
    runs_program: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _Line:
    text: str
    place: str
    is_constraint: bool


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
    constraints = NamedPackages(runs_program=runs_program)
    for file in files:
        for line in _read_with_includes(file, named):
            if _SITE_OPTION.match(line.text):
                named.options.append(line.place)
            elif line.is_constraint:
                _add(constraints, line.text, line.place)
            else:
                _add(named, line.text, line.place)
    for name in sorted(constraints.requirements.keys() & named.requirements.keys()):
        _add(named, constraints.requirements[name].text, "--requirements")

    given = NamedPackages(own=named.own, excluded=named.excluded, runs_program=runs_program)
    for text in packages:
        _add(given, text, "--package")
    named.requirements |= given.requirements
    return named


def _read_with_includes(
    file: Path, named: NamedPackages, parents: Sequence[Path] = (), *, is_constraint: bool = False
) -> Iterator[_Line]:
    """Yield the lines of a file, and of the files that it names with -r or -c. ``parents`` have included it."""
    content = _read_file(file)
    if not content.is_unicode:
        named.encodings[file] = content.encoding

    parents = [*parents, file.resolve()]
    for number, text in _join_lines(content.text.splitlines()):
        place = f"{file}, line {number}"
        include = _INCLUDE.fullmatch(text)
        if include is None:
            yield _Line(text=text, place=place, is_constraint=is_constraint)
            continue

        option, _, name = include.groups()
        if "://" in name:
            raise OperatorError(f"{place}: a URL is not fetched; download that file, and name its path")
        included = file.parent / name
        if included.resolve() in parents:
            raise OperatorError(f"{place}: {included} includes itself", remedy="remove this line")
        yield from _read_with_includes(included, named, parents, is_constraint=option in ("-c", "--constraint"))


def _read_file(file: Path) -> DecodedText:
    try:
        return decode_text(file.read_bytes())
    except OSError as error:
        raise OperatorError(f"--requirements: {file} can't be read ({error.strerror})") from None
    except UnicodeError:
        raise OperatorError(f"--requirements: {file} has an unknown encoding", remedy="save it as UTF-8") from None


def _join_lines(lines: Sequence[str]) -> Iterator[tuple[int, str]]:
    """Yield each requirement, without its comments and hashes, and the number of its first line."""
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
    parsed = _parse(line)
    name = normalize_name(parsed.name)
    if _is_left_to_sites(name, has_version=bool(parsed.specifier), runs_program=named.runs_program):
        named.own.append(name)
        return
    if parsed.marker is not None and not parsed.marker.evaluate(_LINUX):
        named.excluded.append(name)
        return
    # In a conda environment, pip freeze names the directory of a package's build. Its installed version is recorded.
    if parsed.url and not parsed.url.startswith("file:"):
        raise ValueError(_LOCATION_ERROR)

    key = Requirement(name=name, extras=tuple(parsed.extras)).key
    clauses = sorted(map(_normalize_clause, parsed.specifier), key=lambda clause: (clause.startswith("<"), clause))
    requirement = parse_requirement(key, ",".join(clauses))
    if earlier := named.requirements.get(requirement.name):  # pip also applies both
        requirement = _combine(earlier, requirement)
    named.requirements[requirement.name] = requirement


def _parse(line: str) -> pep508.Requirement:
    """Raises ValueError. The library's message is not passed on, because it quotes the line."""
    try:
        parsed = pep508.Requirement(line)
    except pep508.InvalidRequirement:
        raise ValueError(_explain_invalid(line)) from None
    if parsed.name.endswith(_FILE_SUFFIXES):
        raise ValueError(_LOCATION_ERROR)
    return parsed


def _explain_invalid(line: str) -> str:
    if re.search(r"(^|\s)-", line):
        return "a study can't have pip's options, because each site chooses its own index; remove the option"
    if re.search(r"[/@:\\]|^\.", line):
        return _LOCATION_ERROR
    return "it is not a valid requirement; write a name, a version and any marker as in peft==0.22.0; os_name=='posix'"


def _normalize_clause(clause: Specifier) -> str:
    """Return a clause as a study states it, without a suffix such as +cu121, which each site chooses."""
    operator = "==" if clause.operator == "===" else clause.operator
    text, wildcard, _ = clause.version.partition(".*")
    return f"{operator}{Version(text).public}{wildcard}"


def _combine(first: Requirement, second: Requirement) -> Requirement:
    if first.is_exact and second.is_exact and first.specifier != second.specifier:
        raise ValueError(f"{first.name} has two versions, {first.version} and {second.version}; remove one")

    both = Requirement(name=first.name, extras=(*first.extras, *second.extras))
    clauses = dict.fromkeys(filter(None, [first.specifier, second.specifier]))
    return parse_requirement(both.key, ",".join(clauses))
