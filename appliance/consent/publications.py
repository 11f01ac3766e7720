"""The descriptions of datasets that a site publishes, stored as files that the operator can write but the node cannot.

The files are ``published/NAME.json``, next to the node's configuration. Backups leave them out, because a restore must
not publish a description that has been withdrawn since.
"""

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import DataName, Digest, compute_digest
from appliance.config.config import load
from appliance.consent.privacy_limit import data_paths, find_budget
from appliance.protocol.data_descriptions import (
    MAX_DATASETS,
    MAX_DESCRIPTIONS_BYTES,
    DataDescription,
    decode_descriptions,
    encode_descriptions,
)
from appliance.protocol.settings import Data
from appliance.system.files import remove_durably, write_atomically

PUBLICATIONS_DIR = "published"


class ColumnChoices(Struct, frozen=True, kw_only=True):
    """The columns that the operator has left out, and the columns that the operator says identify a person."""

    excluded: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()


class DescriptionDraft(Struct, frozen=True, kw_only=True):
    """A description, with what only its operator is told.

    Attributes:
        person, candidates: the identifier, which may be empty, and the other columns whose names suggest one.
        persons: the columns by which the persons behind a value were counted.
        doubtful: the columns with few values that count persons only if ``--group`` names no other column.
        unusable: the columns that are left out for their name or their format.
        few_persons: for each of ``persons``, the columns in which it has kept a value with enough rows unlisted.
        like_identifiers: the columns with a frequent value that is left out because it looks like an identifier.
        warnings: what was assumed in reading the file.
    """

    description: DataDescription
    person: str
    candidates: list[str]
    persons: list[str]
    doubtful: list[str]
    unusable: list[str]
    few_persons: dict[str, list[str]]
    like_identifiers: list[str]
    warnings: list[str]


class Publication(Struct, frozen=True, kw_only=True):
    """A description, with the configuration under which it was confirmed. Only ``description`` leaves the site.

    Attributes:
        settings: the digest of ``[data.NAME]``.
        budgets: the digest of each path that had a privacy budget.
    """

    description: DataDescription
    choices: ColumnChoices
    settings: Digest
    budgets: frozenset[Digest]

    @classmethod
    def of_dataset(
        cls, name: DataName, datasets: Mapping[DataName, Data], description: DataDescription, choices: ColumnChoices
    ) -> "Publication":
        settings = _digest(datasets[name].without_process_settings())
        return cls(description=description, choices=choices, settings=settings, budgets=_budget_digests(datasets))

    def find_conflict(self, name: DataName, datasets: Mapping[DataName, Data]) -> str:
        """Return why the description must be withheld under this configuration; otherwise an empty string."""
        if name not in datasets:
            return "node.toml no longer has the dataset"

        if not self.description.has_budget:
            if find_budget(name, datasets, lists_directories=False) is not None:
                return "its file has been given a privacy budget"
            # The node may not enter the trainer's directories, so it can't rule out a link between two files.
            if not _budget_digests(datasets) <= self.budgets:
                return "another dataset has been given a privacy budget, and may share its file"

        data = datasets[name].without_process_settings()
        accepted = [data]
        groups = [column.name for column in self.description.columns if column.is_group]
        if data.id is False or data.id in (*groups, *self.choices.groups):  # it would count the same persons
            accepted.append(msgspec.structs.replace(data, id=msgspec.UNSET))
        accepted += [msgspec.structs.replace(each, encoding=msgspec.UNSET) for each in accepted]
        if self.settings not in map(_digest, accepted):
            return f"[data.{name}] has changed in node.toml"
        return ""


class Published(Struct, frozen=True, kw_only=True):
    """The descriptions that other members may read, and the reason for each description that is withheld."""

    datasets: dict[DataName, DataDescription] = {}
    withheld: dict[DataName, str] = {}


_decoder = msgspec.json.Decoder(Publication)


class Publications:
    """The publications of the node with the configuration ``file``. All methods raise OperatorError."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._directory = file.parent / PUBLICATIONS_DIR

    def read_published(self) -> Published:
        published = Published()
        names = self.names()
        if not names:
            return published

        datasets = load(self._file).data  # from the file, so that a new budget applies even before a reload
        for name in names:
            try:
                publication = self.read(name)
            except OperatorError as error:
                published.withheld[name] = str(error)
                continue

            if conflict := publication.find_conflict(name, datasets):
                published.withheld[name] = conflict
            else:
                published.datasets[name] = publication.description
        return published

    def names(self) -> list[DataName]:
        try:
            return sorted(path.stem for path in self._directory.iterdir() if path.match("[!.]*.json"))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise OperatorError(f"{self._directory} can't be read: {error.strerror}") from None

    def read(self, name: DataName) -> Publication:
        path = self._path(name)
        try:
            return _decoder.decode(path.read_bytes())
        except OSError as error:
            raise OperatorError(f"{path} can't be read: {error.strerror}") from None
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise OperatorError(
                f"{path} is damaged", remedy=f"remove it with p2pfl-node data withdraw {name}"
            ) from None

    def require_write_access(self) -> None:
        directory = self._directory if self._directory.exists() else self._directory.parent
        if not os.access(directory, os.W_OK):
            raise OperatorError(
                f"{directory} can't be changed; only its owner may publish and withdraw: sudo p2pfl-node data"
            )

    def require_acceptable(self, name: DataName, description: DataDescription) -> None:
        """Check that peers would accept this description together with the others, including the withheld ones."""
        descriptions = {other: self.read(other).description for other in self.names() if other != name}
        descriptions[name] = description
        content = encode_descriptions(descriptions)
        if len(descriptions) > MAX_DATASETS or len(content) > MAX_DESCRIPTIONS_BYTES:
            raise OperatorError(
                f"a site can publish {MAX_DATASETS} descriptions of {MAX_DESCRIPTIONS_BYTES // 1024} KiB in total; "
                "leave out columns with --exclude, or withdraw another description"
            )

        try:
            decode_descriptions(content)
        except RemoteError as error:
            raise OperatorError(
                f"peers would reject the description ({error.reason})", remedy="use --exclude"
            ) from None

    def add(self, name: DataName, publication: Publication) -> None:
        with self._translate_os_errors():
            self._directory.mkdir(exist_ok=True)
            self._directory.chmod(0o755)  # readable by the node, regardless of the operator's umask
            write_atomically(self._path(name), msgspec.json.encode(publication), mode=0o644)

    def remove(self, name: DataName) -> None:
        names = self.names()
        if name not in names:
            available = ", ".join(names) or "nothing"
            raise OperatorError(f"there is no description of {name}; this site has published {available}")

        with self._translate_os_errors():
            remove_durably(self._path(name))

    def _path(self, name: DataName) -> Path:
        return self._directory / f"{name}.json"

    @contextlib.contextmanager
    def _translate_os_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
            raise OperatorError(f"{self._directory} can't be changed: {cause.strerror}") from None


def _digest(value: Data | Path) -> Digest:
    return compute_digest(msgspec.json.encode(value, enc_hook=str, order="sorted"))


def _budget_digests(datasets: Mapping[DataName, Data]) -> frozenset[Digest]:
    limited = [data for data in datasets.values() if data.epsilon is not None]
    return frozenset(_digest(path) for data in limited for path in data_paths(data))
