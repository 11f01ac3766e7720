"""Configures a node with a cluster file: as a founder, a new member, in a migration, or with a newer export.

``Join`` checks everything before it writes anything. What it replaces is kept under a name with ``former``.
"""

import contextlib
import os
import stat
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from appliance.cluster.pki.anchors import find_anchor_error
from appliance.cluster.pki.consensus_keys import read_consensus_keys
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.absence_reasons import format_names
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import NodeName
from appliance.common.toml_text import Value
from appliance.config.cluster_file import ClusterFile, encode_file, read_cluster_file, read_member_file
from appliance.config.config import DEFAULT_PATH, load, parse_config
from appliance.config.toml import parse_toml, read_config_text
from appliance.node.membership.disaster_recovery import open_for_recovery
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.node.membership.member_addresses import find_address_error, is_loopback
from appliance.node.membership.member_config import KeyPath, edit_document, render_document, with_values
from appliance.node.membership.member_identity import PUBLIC_MODE, MemberIdentity, find_own_name, make_directory
from appliance.protocol.members import MemberRecord, parse_address
from appliance.protocol.settings import Operator
from appliance.sdk.client import NodeApi
from appliance.system.files import fsync_directory, lock_directory, replace_durably, unused_path, write_atomically

CLUSTER_FILE = "cluster.json"
_OPERATOR_PORT_OFFSET = 2  # offset from the mesh port
_PACKAGED_STATE = "/var/lib/p2pfl-node"
_SITE_STATE_PREFIXES = ("lock", "site", "trainer", "lost+found", "former")
"""Prefixes of what belongs to the site and not to its cluster. The trainer's directory has the spent privacy budget."""


class Join:
    """The planned changes to a node's files. Raises OperatorError if the node can't join with this file.

    Args:
        path: the node's ``node.toml``, which may be missing.
        file: a verified cluster file.
        values: further keys to set.

    Attributes:
        has_known_fingerprint: the node has joined with a file of this fingerprint before, which needs no new
            confirmation.
        is_migration: the node is a member of this cluster under a shared CA.
        writes_new_config: the node gets a new configuration; otherwise the existing one is edited.
        abandons_log: the node's consensus log belongs to another cluster, or to the time before a recovery.
    """

    def __init__(self, path: Path, file: ClusterFile, values: Mapping[KeyPath, Value]) -> None:
        self._config_path = path
        self._cluster_file = file
        self._old_config_text = read_config_text(path) if path.exists() else ""
        self._old_config: dict[str, Any] = parse_toml(self._old_config_text, path)
        cluster = self._old_config.get("cluster")
        self._old_cluster_table: dict[str, Any] = cluster if isinstance(cluster, dict) else {}
        file_name = self._old_cluster_table.get("file", CLUSTER_FILE)
        self._cluster_file_path = path.parent / str(file_name)

        self.identity = self._select_identity()
        self.own_member_file = read_member_file(self.identity.member_file)
        self._check_own_entry()

        configured_state = self._configured_state()
        state = str(values.get(("state",), configured_state))
        self.state_dir = path.parent / state
        self._has_log = (self.state_dir / "consensus" / "log").exists()
        if self._old_cluster_table and not self._has_log:
            current = path.parent / configured_state
            if (current / "consensus" / "log").exists():
                raise OperatorError(f"this node's log is in {current}; leave out --state, or move the directory first")

        self.has_known_fingerprint = False
        self.is_migration = False
        self.writes_new_config = False
        self.abandons_log = False
        if "file" in self._old_cluster_table:
            self._plan_update()
        else:
            self._plan_first_join()

        if self.writes_new_config:
            content = with_values(self._new_config(state), values)
            self._new_config_text = render_document(content)
        else:
            self._new_config_text = edit_document(
                self._old_config_text, {("cluster", "file"): file_name, **values}, path
            )
        self._check_config()

    def _configured_state(self) -> str:
        """Return the state directory that the existing configuration names, or else the default directory."""
        is_packaged = self._config_path.parent.resolve() == DEFAULT_PATH.parent or "node" in self._old_config
        if state := self._old_config.get("state"):
            return str(state)
        return _PACKAGED_STATE if is_packaged else "state"

    def _select_identity(self) -> MemberIdentity:
        directory = self._cluster_file_path.parent
        if name := find_own_name(directory, is_replacement=True):
            replacement = MemberIdentity(directory=directory, name=name, is_replacement=True)
            record = self._cluster_file.latest.anchored_records.get(name)
            # A node that is not a member is admitted with its newest identity.
            if record is None or record.consensus_key in read_consensus_keys(replacement.consensus_key):
                return replacement

        if name := find_own_name(directory):
            return MemberIdentity(directory=directory, name=name)
        raise OperatorError(
            f"{directory} has no member's certificate with its NAME.member.json",
            remedy="run p2pfl-node member create first, or give the same --config as then",
        )

    def _check_own_entry(self) -> None:
        """Raise OperatorError unless the cluster file lists this node's identity, or the node could be added."""
        name = self.own_member_file.name
        records = self._cluster_file.latest.anchored_records
        NodeIdentity.load(self.identity.files, name, is_anchored=True)  # raises if the files are unusable
        keys = read_consensus_keys(self.identity.consensus_key)

        record = records.get(name)
        if record is None:
            self._check_addition(records)
            return

        if not self._cluster_file.is_export:
            if record.digest != self.own_member_file.record.digest or record.consensus_key not in keys:
                raise OperatorError(
                    f"the entry of {name} is not this node's member file, {self.identity.member_file}: it is outdated "
                    "or was altered. Send that file again, and ask for a new cluster file or, if the cluster is "
                    "running, for p2pfl-node member export"
                )

        if not self.identity.is_certified_by(record):
            raise OperatorError(
                f"the cluster has another trust anchor for {name} than this node. A majority can replace it "
                f"(p2pfl-node member add --replace {self.identity.member_file.name}); then ask for a new export"
            )

    def _check_addition(self, records: Mapping[NodeName, MemberRecord]) -> None:
        """Raise OperatorError unless the cluster is running, and this node could be added to its members."""
        name = self.own_member_file.name
        if not self._cluster_file.is_export:
            raise OperatorError(
                f"{name} is not among the founders, {format_names(records)}. Ask for a cluster file with "
                f"{self.identity.member_file.name} or, if the cluster is running, for p2pfl-node member export"
            )

        extended = {**records, name: self.own_member_file.record}
        addresses = {member: parse_address(record.address) for member, record in extended.items()}
        problem = find_anchor_error(extended) or find_address_error(addresses)
        if problem:
            raise OperatorError(f"{name} can't be added: {problem}")

    def _plan_update(self) -> None:
        """Plan the join of a node whose configuration already names a cluster file."""
        file = self._cluster_file
        name = self.own_member_file.name
        if self._old_config.get("node") != name:
            raise OperatorError(f"{self._config_path}: node is not {name}, whose keys are in {self.identity.pki}")

        try:
            previous = read_cluster_file(self._cluster_file_path)
        except OperatorError:
            return  # a damaged file says nothing about the log

        self.has_known_fingerprint = previous.fingerprint == file.fingerprint
        reverts_to_founding = previous.is_export and not file.is_export
        if self.has_known_fingerprint:
            if len(file.changes) < len(previous.changes) or reverts_to_founding:
                raise OperatorError(
                    f"it is older than {self._cluster_file_path}", remedy="ask for a new one: p2pfl-node member export"
                )
            return
        if not self._has_log:
            return

        if previous.name != file.name or reverts_to_founding:
            raise OperatorError(self._other_cluster_text(previous.name))
        if file.is_export and file.recovery < previous.recovery:
            raise OperatorError(
                f"it predates the recovery in {self._cluster_file_path}",
                remedy="ask for a new one: p2pfl-node member export",
            )

        are_founding_files = not previous.is_export and not file.is_export
        if "members" in self._old_cluster_table and are_founding_files:
            self._plan_migration()
        else:
            is_sole_founder = file.founders.keys() == {name}
            self.abandons_log = not is_sole_founder

    def _plan_first_join(self) -> None:
        """Plan the join of a node that has no cluster file yet: a new node, or a node under a shared CA."""
        if self._has_log and not self._old_cluster_table:
            raise OperatorError(
                f"{self.state_dir} has the state of a cluster that {self._config_path} does not describe",
                remedy="restore that configuration, move the state away, or choose another directory with --state",
            )
        if not self._has_log:
            self.writes_new_config = True
            return

        members = self._current_members()
        name = str(self._old_cluster_table.get("name"))
        is_other_cluster = members != self._cluster_file.founders.keys() or name != self._cluster_file.name
        if len(members) == 1 and is_other_cluster:
            self.writes_new_config = True
            self.abandons_log = True
        elif name != self._cluster_file.name:
            raise OperatorError(
                f"{self._other_cluster_text(name)}. To migrate it instead, the cluster file must have its name"
            )
        else:
            self._plan_migration()

    def _plan_migration(self) -> None:
        self.is_migration = True
        founders = self._cluster_file.founders.keys()
        node = self._old_config.get("node")
        if node != self.own_member_file.name:
            raise OperatorError(f"this node is {node}, but its member file is for {self.own_member_file.name}")
        if self._cluster_file.is_export:
            return

        members = self._current_members()
        if members != founders:
            raise OperatorError(
                f"it lists {format_names(founders)}, but the members are {format_names(members)}; a migration needs "
                "the member files of exactly these"
            )

    def _current_members(self) -> frozenset[NodeName]:
        """Return the committed members, from the running node or from its log; without any, the configured members."""
        config = load(self._config_path)
        with contextlib.suppress(NodeGoneError):
            view = NodeApi(config.state).members()
            committed = frozenset([*view.voters, *view.learners])
            return committed or frozenset(config.cluster.members)

        with open_for_recovery(config) as stopped:
            return stopped.recoverable.members.names or frozenset(config.cluster.members)

    def _other_cluster_text(self, name: str) -> str:
        return (
            f"this node is a member of the cluster {name}. To leave it, remove the node, stop it, and move the "
            f"contents of {self.state_dir} away"
        )

    def _new_config(self, state: str) -> dict[str, Any]:
        """Return a new configuration, which keeps the existing settings that do not belong to a cluster."""
        kept = {key: value for key, value in self._old_config.items() if key not in {"node", "cluster", "identity"}}

        # Whoever accepted all studies of a trial has not decided that for the other organizations' studies.
        former_studies = kept.pop("studies", {})
        code_setting = {key: value for key, value in former_studies.items() if key == "code"}
        studies = {"accept": "ask", **code_setting}
        content = {
            "node": self.own_member_file.name,
            "cluster": {"file": CLUSTER_FILE},
            "studies": studies,
            **kept,
            "state": state,
        }

        address = parse_address(self.own_member_file.record.address)
        uses_default_operator_port = address.mesh_port == Operator().port
        if is_loopback(address.host) or uses_default_operator_port:
            # As with ``init``, so that several nodes can share a machine. A configured port takes precedence.
            configured = content.get("operator", {})
            content["operator"] = {"port": address.mesh_port + _OPERATOR_PORT_OFFSET, **configured}
        return content

    def _check_config(self) -> None:
        """Load the planned configuration in a temporary directory, and set ``has_data``. Raises OperatorError."""
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            content = parse_toml(self._new_config_text, self._config_path)
            content = with_values(content, {("cluster", "file"): CLUSTER_FILE})
            (directory / CLUSTER_FILE).write_bytes(encode_file(self._cluster_file))
            MemberIdentity(directory=directory, name=self.own_member_file.name).save_record(self.own_member_file.record)

            config = parse_config(render_document(content), self._config_path, directory.resolve())
            self.has_data = bool(config.data)

    def apply(self) -> list[str]:
        """Write the files, and return lines that describe the changes."""
        lines = []
        with self._lock_state():
            if self.abandons_log:
                former_state = self._move_state()
                lines.append(f"{former_state}: has the former cluster's state")

            # An export comes from a running cluster, where a listed voter may have voted already. Without its log, the
            # node has forgotten those votes, so it must abstain like a restored node.
            is_voter = self._cluster_file.is_export and self.own_member_file.name in self._cluster_file.latest.voters
            starts_without_log = self.abandons_log or not self._has_log
            if is_voter and starts_without_log:
                make_directory(self.state_dir)
                write_atomically(self.state_dir / RESTORED_MARKER, b"")
                lines.append(f"{self.state_dir}: has no log, so the node catches up before it votes again")

            if self.identity.is_replacement:
                former_identity = self.identity.activate()
                lines.append(f"{former_identity}: has the former identity; the new one is in use")

            if self._cluster_file_path.exists() and not self.has_known_fingerprint:
                former_file = keep_copy(self._cluster_file_path)
                lines.append(f"{former_file}: has the former cluster file")
            write_atomically(self._cluster_file_path, encode_file(self._cluster_file), PUBLIC_MODE)
            written = str(self._cluster_file_path)

            if self.writes_new_config and self._old_config_text:
                former_config = keep_copy(self._config_path)
                lines.append(f"{former_config}: has the former configuration")
            if self._new_config_text != self._old_config_text:
                _rewrite(self._config_path, self._new_config_text)
                written += f" and {self._config_path}"
            lines.append(f"Wrote {written}.")
        return lines

    @contextlib.contextmanager
    def _lock_state(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            if self.abandons_log:
                try:
                    lock = lock_directory(self.state_dir)
                    stack.callback(os.close, lock)
                except OperatorError as error:
                    raise OperatorError(f"stop the node first; nothing was changed ({error})") from None
            yield

    def _move_state(self) -> Path:
        """Move the former cluster's state aside, and return the directory that then has it."""
        if not self.writes_new_config:  # after a recovery, the stored models and the site's secrets are still of use
            former = unused_path(self.state_dir / "consensus.former")
            replace_durably(self.state_dir / "consensus", former)
            return former

        former = unused_path(self.state_dir / "former")
        make_directory(former)
        # The log goes last, so that an interrupted command can be repeated.
        for path in sorted(self.state_dir.iterdir(), key=lambda path: path.name == "consensus"):
            # "locks" has the cluster's self-mask seeds, and only shares its prefix with the lock file.
            belongs_to_site = path.name.startswith(_SITE_STATE_PREFIXES) and path.name != "locks"
            if not belongs_to_site:
                replace_durably(path, former / path.name)
        fsync_directory(self.state_dir)
        return former


def keep_copy(path: Path) -> Path:
    """Copy a file to an unused name beside it, and return the copy's path. Raises OperatorError."""
    copy = unused_path(path.with_name(f"{path.name}.former"))
    content = path.read_bytes()
    mode = stat.S_IMODE(path.stat().st_mode)
    write_atomically(copy, content, mode, overwrite=False)
    return copy


def _rewrite(path: Path, text: str) -> None:
    """Replace a file's content, and keep its mode and owner: the node and the trainer read it as different users."""
    path = path.resolve()
    if not path.exists():
        write_atomically(path, text.encode(), PUBLIC_MODE)
        return

    before = path.stat()
    write_atomically(path, text.encode(), stat.S_IMODE(before.st_mode))
    if os.geteuid() == 0:
        os.chown(path, before.st_uid, before.st_gid)
