"""Loads a node's identity files: under a shared CA, under its own trust anchor, or both during a migration."""

import contextlib
import os
from dataclasses import dataclass

from appliance.cluster.pki.anchors import find_anchor_error
from appliance.cluster.pki.consensus_keys import ConsensusKeys, VoteVerifier
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.config.cluster_file import ClusterFile, read_cluster_file
from appliance.config.config import Config, consensus_key_path
from appliance.protocol.settings import Identity

_Fingerprint = tuple[tuple[int, int, int], ...]
"""The inode, the size and the modification time of each identity file that exists."""


class IdentityFiles:
    """An identity and its files, which may be replaced at any time. Raises OperatorError if they are unusable."""

    def __init__(self, files: Identity, node: NodeName, *, is_anchored: bool = False) -> None:
        self._files = files
        self._node = node
        self._is_anchored = is_anchored
        self._polled_fingerprint = self._fingerprint()
        self._handled_fingerprint = self._polled_fingerprint
        self.identity = NodeIdentity.load(files, node, is_anchored=is_anchored)

    def poll(self) -> NodeIdentity | None:
        """Return the identity in the files if they have changed, and two consecutive polls find them identical.

        Each poll returns the new identity until the caller calls ``accept``, and None from then on. Raises
        OperatorError, once, if the changed files are unusable.
        """
        fingerprint = self._fingerprint()
        is_stable = fingerprint == self._polled_fingerprint
        self._polled_fingerprint = fingerprint
        if not is_stable or fingerprint == self._handled_fingerprint:
            return None

        try:
            return NodeIdentity.load(self._files, self._node, is_anchored=self._is_anchored)
        except OperatorError:
            self._handled_fingerprint = fingerprint
            raise

    def accept(self) -> None:
        """Mark the files that ``poll`` has just loaded as handled."""
        self._handled_fingerprint = self._polled_fingerprint

    def _fingerprint(self) -> _Fingerprint:
        fingerprint = []
        for path in (self._files.ca, self._files.certificate, self._files.private_key):
            with contextlib.suppress(OSError):
                stat = os.stat(path)
                fingerprint.append((stat.st_ino, stat.st_size, stat.st_mtime_ns))
        return tuple(fingerprint)


@dataclass(frozen=True)
class Identities:
    """A node's identities. It has at least one.

    Attributes:
        shared: its identity under a shared CA.
        own: its identity under its own trust anchor.
        consensus_keys, cluster_file: the keys with which it signs votes, and the cluster file; None without ``own``.
        shared_error: why the configured identity under a shared CA is unusable. It is not needed after a migration.
    """

    shared: IdentityFiles | None
    own: IdentityFiles | None = None
    consensus_keys: ConsensusKeys | None = None
    cluster_file: ClusterFile | None = None
    shared_error: str = ""

    @property
    def is_migrating(self) -> bool:
        """Whether the node has both a shared CA and a founders' cluster file, with which it leaves the shared CA."""
        if self.cluster_file is None or self.cluster_file.is_export:
            return False
        return self.shared is not None or bool(self.shared_error)

    @property
    def history(self) -> VoterHistory | None:
        """The voter history from which consensus starts if the node has none."""
        if self.cluster_file is None or self.is_migrating:
            return None
        return self.cluster_file.history


def load_identities(config: Config) -> Identities:
    """Load and check the identities that a configuration names. Raises OperatorError."""
    path = config.cluster.file
    if path is None:
        return Identities(shared=IdentityFiles(config.identity, config.node))

    file = read_cluster_file(path)
    try:
        verify_cluster_file(file)
    except OperatorError as error:
        raise OperatorError(f"{path}: {error}") from None

    own = IdentityFiles(config.own_identity, config.node, is_anchored=True)
    shared = None
    shared_error = ""
    if config.shared_identity is not None and not file.is_export:
        try:
            shared = IdentityFiles(config.shared_identity, config.node)
        except OperatorError as error:
            shared_error = str(error)

    return Identities(
        shared=shared,
        own=own,
        consensus_keys=ConsensusKeys(consensus_key_path(path.parent)),
        cluster_file=file,
        shared_error=shared_error,
    )


def verify_cluster_file(file: ClusterFile) -> None:
    """Raise OperatorError unless the anchors are valid, and the founders' signatures lead to the latest members."""
    if problem := find_anchor_error(file.founders):
        raise OperatorError(problem)
    if problem := find_anchor_error(file.latest.anchored_records):
        raise OperatorError(problem)
    file.verify(VoteVerifier(file.name))
