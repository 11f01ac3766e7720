"""A site's study approvals, stored as files that the operator can write but the node cannot.

    approved/<64 hex digits>          named by the study's digest; contains its name, the approver and the time
    approved/<64 hex digits>.refused  excludes the study from automatic approval, and from a restore
    approved/<64 hex digits>.variants extends the approval to variants; contains a ``VariantApproval`` as JSON
    approved/<64 hex digits>.repeat   exists while the operator tells the cluster that a sum may differ by this site
    approved/<64 hex digits>.differ   lets one start of an analysis differ from earlier ones in a few persons

The directory is next to the node's configuration, which is read-only for the services. A node therefore can't approve a
study on the operator's behalf. It can repeat an approved one, even after its deletion, for as long as the file exists.
"""

import contextlib
import os
import pwd
import re
import secrets
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName
from appliance.protocol.approval_terms import AllowedArguments, VariantCount
from appliance.protocol.settings import AcceptPolicy, StudiesSettings
from appliance.protocol.study import Study
from appliance.system.files import fsync_directory, read_if_exists, remove_durably, write_atomically

APPROVALS_DIR = "approved"
_FORMAT_SUFFIX = ", format 2"
"""Marks a study first approved with release 0.5 or later. See ``Approvals.predates_shared_budgets``."""
_FILE_NAME = re.compile("[0-9a-f]{64}")
_VARIANTS_SUFFIX = ".variants"
_REFUSAL_SUFFIX = ".refused"
_REPEAT_SUFFIX = ".repeat"
_DIFFERENCE_SUFFIX = ".differ"


class VariantApproval(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A site's approval of ``count`` variants of one start of a study.

    Only a script's approval has ``allowed_arguments``.
    """

    study: Study
    proposer: NodeName
    started_at: float
    initial_model: Digest | None
    count: VariantCount
    allowed_arguments: AllowedArguments = {}


_variants_decoder = msgspec.json.Decoder(VariantApproval)


class Approvals:
    """The studies that a site's operator has approved for its data."""

    def __init__(self, directory: Path, accept: AcceptPolicy, *, accept_code: bool = False) -> None:
        """``directory`` contains node.toml. ``accept`` and ``accept_code`` are the keys of its ``[studies]``."""
        self._directory = directory / APPROVALS_DIR
        self._settings = StudiesSettings(accept=accept, accept_code=accept_code)

    @classmethod
    def of_node(cls, file: Path, settings: StudiesSettings) -> "Approvals":
        """Return the approvals of the node with this configuration file."""
        return cls(file.parent, settings.accept, accept_code=settings.accept_code)

    def is_automatic(self, study: Study) -> bool:
        """Return whether the configuration approves a study."""
        return is_automatic(study, self._settings)

    def can_approve_automatically(self) -> bool:
        """Return whether any study can be approved without an operator: by the configuration, or as a variant."""
        return self._settings.accept != "ask" or any(self._directory.glob(f"*{_VARIANTS_SUFFIX}"))

    def is_approved_by_operator(self, study: Study) -> bool:
        """Return whether an operator has approved the study. False if this user can't tell."""
        return os.access(self._path(study.digest), os.F_OK)

    def is_refused(self, study: Digest) -> bool:
        """Return whether an operator has refused the study with this digest. False if this user can't tell."""
        return os.access(self._refusal_path(study), os.F_OK)

    def predates_shared_budgets(self, study: Study) -> bool:
        """Return whether an operator approved the study with release 0.4 or earlier, by the stored approval.

        Such an approval has shown neither another dataset's budget, nor the totals that an analysis declares.
        """
        try:
            content = self._path(study.digest).read_bytes()
        except OSError:
            return False
        return content.endswith(b"+00:00\n")  # the time of the approval, with no ``_FORMAT_SUFFIX`` after it

    def covers_study(self, study: Study) -> bool:
        """Return whether the configuration or an operator has approved the study."""
        lowers_minimum = study.privacy.lowers_validation_minimum
        return self.covers(study.digest, has_bundle=bool(study.task.bundle), lowers_minimum=lowers_minimum)

    def covers(self, study: Digest, *, has_bundle: bool, lowers_minimum: bool) -> bool:
        """Return whether the configuration or an operator has approved the study with this digest."""
        is_accepted = _accepts(self._settings, has_bundle=has_bundle, lowers_minimum=lowers_minimum)
        if is_accepted and not self.is_refused(study):
            return True
        return self._path(study).is_file()

    def require(self, study: Study) -> None:
        """Raise OperatorError unless the study is approved with exactly these settings."""
        if not self.covers_study(study):
            name = study.name
            raise OperatorError(
                f"this site has not approved the study {name}",
                remedy=f"review it (p2pfl-node study show {name}), then p2pfl-node study approve {name}",
            )

    def add(self, study: Study, approved_by: str, note: str = "") -> None:
        """Approve a study, ending its refusal. An automatic approval needs no file. Raises OperatorError."""
        if self.is_refused(study.digest):
            with self._translate_os_errors():
                remove_durably(self._refusal_path(study.digest))

        if not self.is_automatic(study):
            suffix = "" if self.predates_shared_budgets(study) else _FORMAT_SUFFIX
            self._write(self._path(study.digest), f"{study.name}, approved by {approved_by}", note, suffix)

    @contextlib.contextmanager
    def allowing_repeat(self, study: Study, allowed_by: str) -> Iterator[None]:
        """Let the node sign ``SetApproval.allows_repeat`` for a study within this context. Raises OperatorError."""
        path = self._path(study.digest).with_suffix(_REPEAT_SUFFIX)
        self._write(path, f"{study.name}, allowed by {allowed_by}", note="")
        try:
            yield
        finally:
            with self._translate_os_errors():
                remove_durably(path)

    def is_repeat_allowed(self, study: Digest) -> bool:
        """Return whether an operator is within ``allowing_repeat`` for the study with this digest."""
        return os.access(self._path(study).with_suffix(_REPEAT_SUFFIX), os.F_OK)

    def allow_difference(self, study: Study, allowed_by: str) -> None:
        """Let a study's exact sums differ from earlier ones in a few persons, once. Raises OperatorError."""
        path = self._path(study.digest).with_suffix(_DIFFERENCE_SUFFIX)
        self._write(path, f"{study.name}, allowed by {allowed_by} as {secrets.token_hex(8)}", note="")

    def read_allowed_difference(self, study: Study) -> str:
        """Return a text that identifies the latest ``allow_difference``; empty if this user can read none."""
        try:
            return self._path(study.digest).with_suffix(_DIFFERENCE_SUFFIX).read_text(errors="replace")
        except OSError:
            return ""

    def add_variants(self, approval: VariantApproval) -> None:
        """Extend a study's approval to its variants. Raises OperatorError."""
        with self._translate_os_errors():
            write_atomically(self._variants_path(approval.study.digest), msgspec.json.encode(approval), mode=0o644)

    def read_variants(self, study: Digest) -> VariantApproval | None:
        """Return the approval of a study's variants; None if there is none. Raises OperatorError."""
        path = self._variants_path(study)
        content = read_if_exists(path)
        if content is None or not self._path(study).is_file():
            return None

        with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):
            approval = _variants_decoder.decode(content)
            if approval.study.digest == study:
                return approval
        raise OperatorError(f"{path} is damaged", remedy="approve the variants again")

    def remove_variants(self, name: str) -> int:
        """Revoke the approvals of variants of all studies with this name, and count them. Raises OperatorError."""
        count = 0
        with self._translate_os_errors():
            for approval in self._find_named(name):
                path = approval.with_suffix(_VARIANTS_SUFFIX)
                if path.exists():
                    remove_durably(path)
                    count += 1
        return count

    def add_refusal(self, study: Study, refused_by: str, note: str = "") -> None:
        """Exclude a study from automatic approval until ``add``. Raises OperatorError."""
        self.add_refusal_by_digest(study.digest, study.name, refused_by, note)

    def add_refusal_by_digest(self, study: Digest, name: str, refused_by: str, note: str = "") -> None:
        """Like ``add_refusal``, for a study whose settings are unknown."""
        if note or not self.is_refused(study):
            self._write(self._refusal_path(study), f"{name}, refused by {refused_by}", note)

    def remove(self, study: Study) -> None:
        """Revoke a study's approval, if it has one. Raises OperatorError."""
        with self._translate_os_errors():
            for suffix in (_VARIANTS_SUFFIX, _DIFFERENCE_SUFFIX):
                if (path := self._path(study.digest).with_suffix(suffix)).exists():
                    remove_durably(path)
            if self._path(study.digest).exists():
                remove_durably(self._path(study.digest))
            elif self._directory.is_dir():
                fsync_directory(self._directory)  # an earlier removal may not have reached the disk

    def remove_named(self, name: str) -> list[Digest]:
        """Revoke the approvals of all studies that have had this name; return their digests. Raises OperatorError."""
        self.remove_variants(name)

        digests = []
        with self._translate_os_errors():
            for path in self._find_named(name):
                remove_durably(path)
                path.with_suffix(_DIFFERENCE_SUFFIX).unlink(missing_ok=True)
                digests.append(f"sha256:{path.name}")
        return digests

    def _find_named(self, name: str) -> Iterator[Path]:
        """Yield the approval file of each study that has had this name."""
        if not self._directory.is_dir():
            return

        prefix = f"{name}, approved by ".encode()
        for path in sorted(self._directory.iterdir()):
            is_approval = _FILE_NAME.fullmatch(path.name) is not None and path.is_file()
            if is_approval and path.read_bytes().startswith(prefix):
                yield path

    def _write(self, path: Path, decision: str, note: str, suffix: str = "") -> None:
        if note:
            decision += f" ({note})"
        now = datetime.now(UTC).isoformat(timespec="seconds")
        with self._translate_os_errors():
            self._directory.mkdir(exist_ok=True)
            self._directory.chmod(0o755)  # readable by the trainer, regardless of the operator's umask
            write_atomically(path, f"{decision}, {now}{suffix}\n".encode(), mode=0o644)

    @contextlib.contextmanager
    def _translate_os_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
            message = f"{self._directory} can't be changed: {cause.strerror}"
            if isinstance(cause, PermissionError):
                message += "; only root may approve and refuse: sudo p2pfl-node study"
                message += "; without root, use study propose instead of study start"
            raise OperatorError(message) from None

    def _path(self, study: Digest) -> Path:
        return self._directory / study.removeprefix("sha256:")

    def _variants_path(self, study: Digest) -> Path:
        return self._path(study).with_suffix(_VARIANTS_SUFFIX)

    def _refusal_path(self, study: Digest) -> Path:
        return self._path(study).with_suffix(_REFUSAL_SUFFIX)


def is_superseded(directory: Path, relative: str) -> bool:
    """Return whether a backup's file must yield to a decision on its study. ``directory`` holds node.toml."""
    path = directory / relative
    if path.parent != directory / APPROVALS_DIR:
        return False
    if path.with_suffix(_REFUSAL_SUFFIX).is_file():
        return True
    # The site may have lowered or withdrawn its approval of variants since the backup.
    return path.suffix != _REFUSAL_SUFFIX and path.with_suffix("").is_file()


def is_automatic(study: Study, settings: StudiesSettings) -> bool:
    """Return whether these settings approve a study without an operator."""
    lowers_minimum = study.privacy.lowers_validation_minimum
    return _accepts(settings, has_bundle=bool(study.task.bundle), lowers_minimum=lowers_minimum)


def _accepts(settings: StudiesSettings, *, has_bundle: bool, lowers_minimum: bool) -> bool:
    if settings.accept == "ask" or lowers_minimum:
        return False
    return settings.accept_code or not has_bundle


def current_user() -> str:
    """Return the name of the invoking user (the original user under sudo), for the approval record."""
    try:
        return os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"uid {os.getuid()}"
