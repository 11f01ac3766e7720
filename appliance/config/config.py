"""Node configuration: an immutable, typed object loaded from ``node.toml``."""

import datetime
import math
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from appliance.cluster.consensus.addresses import initial_membership
from appliance.cluster.raft.membership import check_size
from appliance.common.errors import ConfigurationError, OperatorError
from appliance.common.ids import DataName, NodeName
from appliance.common.sizes import DEFAULT_MESSAGE_BYTES
from appliance.common.text_decoding import is_supported_encoding
from appliance.common.training_hours import Hours
from appliance.config.cluster_file import member_file_path, read_cluster_file, read_member_file
from appliance.config.dataset_environment import find_environment_errors
from appliance.config.toml import convert_typed, parse_toml, read_config_text
from appliance.protocol.members import parse_address
from appliance.protocol.settings import (
    ALL_INTERFACES,
    Cluster,
    Consensus,
    Data,
    Envelopes,
    Identity,
    Logging,
    Machine,
    Member,
    Models,
    Network,
    Operator,
    Section,
    StudiesSettings,
    is_loopback_host,
    join_host_port,
    split_host_port,
)

DEFAULT_PATH = Path("/etc/p2pfl-node/node.toml")
INSTALLED_CODE_DIR = Path("/etc/p2pfl-node/tasks")
"""The default of ``studies.code`` on an installed node."""
INSTALLED_STATE_DIR = Path("/var/lib/p2pfl-node")

MAX_PORT = 65535
MEMBER_PKI = Path("pki/member")
"""The directory with a member's keys and certificates under its own trust anchor. It is beside the cluster file."""

_Reject = Callable[[str, str], None]
"""Raises ConfigurationError, given a key and its problem."""


def member_identity(directory: Path) -> Identity:
    """Return the identity files of a member whose cluster file is in ``directory``."""
    pki = directory / MEMBER_PKI
    return Identity(ca=pki / "ca.pem", certificate=pki / "node.pem", private_key=pki / "node.key")


def consensus_key_path(directory: Path) -> Path:
    """Return the consensus key file of a member whose cluster file is in ``directory``."""
    return directory / MEMBER_PKI / "consensus.key"


class Config(Section, frozen=True):
    """Contents of ``node.toml``. Relative paths are resolved against the file's directory."""

    node: NodeName
    cluster: Cluster
    identity: Identity
    state: Path = INSTALLED_STATE_DIR
    consensus: Consensus = Consensus()
    studies: StudiesSettings = StudiesSettings()
    data: dict[DataName, Data] = msgspec.field(default_factory=dict)
    trainer: Machine = Machine()
    models: Models = Models()
    envelopes: Envelopes = Envelopes()
    operator: Operator = Operator()
    logging: Logging = Logging()
    network: Network = Network()

    @property
    def me(self) -> Member:
        """This node's entry in ``cluster.members``."""
        return self.cluster.members[self.node]

    @property
    def own_identity(self) -> Identity:
        """The files of this node's certificate: under its own trust anchor if it has one, or else the shared CA."""
        if self.cluster.file is None:
            return self.identity
        return member_identity(self.cluster.file.parent)

    @property
    def shared_identity(self) -> Identity | None:
        """The files of this node's certificate from a shared CA; None if the node has only its own trust anchor.

        A node has both identities during a migration.
        """
        if self.cluster.file is not None and self.identity == self.own_identity:
            return None
        return self.identity

    @property
    def peers(self) -> tuple[NodeName, ...]:
        """All other members, sorted by name."""
        return tuple(sorted(name for name in self.cluster.members if name != self.node))

    @property
    def trainer_paths(self) -> list[Path]:
        """The paths of the data, the task code and the interpreters, without duplicates."""
        paths: list[Path | None] = []
        for data in self.data.values():
            paths += [*data.paths, *data.link_targets, data.python or None]
        paths += [self.studies.code, self.trainer.python]

        configured = [path for path in paths if path is not None]
        return list(dict.fromkeys(configured))

    @property
    def max_model_bytes(self) -> int | None:
        """The operator's size limit for models and messages; None if there is none."""
        if self.envelopes.max_message_mib is None:
            return None
        return self.envelopes.max_message_mib * 2**20

    @property
    def max_message_bytes(self) -> int:
        """The size limit for a mesh message that is pushed."""
        return self.max_model_bytes or DEFAULT_MESSAGE_BYTES


def load(path: Path) -> Config:
    """Read and validate a configuration file, and resolve its paths.

    Raises:
        ConfigurationError: the message names the file, the key and the allowed values.
    """
    text = read_config_text(path, hint="; specify the file with --config or P2PFL_CONFIG")
    return parse_config(text, path, path.parent.resolve())


def parse_config(text: str, path: Path, base_dir: Path) -> Config:
    """Like ``load``, for a text whose paths are relative to ``base_dir``. ``path`` is only used in error messages."""
    content = parse_toml(text, path)
    _add_cluster_file(content, base_dir, path)
    config = convert_typed(content, Config, path)
    config = _resolve_paths(config, base_dir)
    config = _without_missing_first_study(config)
    studies = msgspec.structs.replace(config.studies, code=find_code_directory(config))
    config = msgspec.structs.replace(config, studies=studies)

    _validate(config, path)
    return config


def find_code_directory(config: Config) -> Path | None:
    """Return ``studies.code`` or its default, which a running trainer looks for again.

    The default applies only once it has files. Without ``studies.code``, commands use the working directory, and that
    must not change for a site that has never used the default.
    """
    if config.studies.code is not None or config.state != INSTALLED_STATE_DIR:
        return config.studies.code

    try:
        has_files = bool(os.listdir(INSTALLED_CODE_DIR))
    except OSError:
        return None
    return INSTALLED_CODE_DIR if has_files else None


def _without_missing_first_study(config: Config) -> Config:
    """Return the configuration with ``studies.first`` unset if that file is optional and does not exist."""
    studies = config.studies
    if not studies.first_optional:
        return config
    if studies.first is None or os.path.lexists(studies.first):
        return config

    studies = msgspec.structs.replace(studies, first=None)
    return msgspec.structs.replace(config, studies=studies)


def _add_cluster_file(content: dict[str, Any], base_dir: Path, path: Path) -> None:
    """Fill in the keys that follow from ``cluster.file``. Values of a wrong type are left to the conversion."""
    cluster = content.get("cluster")
    node = content.get("node")
    if not isinstance(cluster, dict) or not isinstance(node, str):
        return
    if not isinstance(cluster.get("file"), str):
        return

    file_path = base_dir / cluster["file"]
    file = read_cluster_file(file_path)
    member_file = read_member_file(member_file_path(file_path.parent, node))

    cluster.setdefault("name", file.name)
    if cluster["name"] != file.name:
        raise ConfigurationError(f"{path}: cluster.name: differs from the name in {file_path}, which is {file.name}")

    latest = file.latest
    if file.is_export or "members" not in cluster:
        cluster["join"] = node not in latest.voters

    records = {name: record for name, record in latest.anchored_records.items() if name in latest.voters}
    records[node] = member_file.record
    members = {name: parse_address(record.address) for name, record in records.items()}
    _add_members(content, members, node, is_export=file.is_export)

    identity = member_identity(file_path.parent)
    content.setdefault("identity", msgspec.to_builtins(identity, enc_hook=str))


def _add_members(content: dict[str, Any], members: dict[NodeName, Member], node: NodeName, *, is_export: bool) -> None:
    """Fill in ``cluster.members`` and ``network.listen`` from the members of the cluster file."""
    cluster = content["cluster"]
    configured = cluster.get("members", {})
    if not isinstance(configured, dict):
        return

    if is_export:
        # After a migration, only the node's own entry still has a use: it is the address to listen on.
        configured = {name: entry for name, entry in configured.items() if name == node}
    cluster["members"] = {**msgspec.to_builtins(members), **configured}

    network = content.setdefault("network", {})
    if not isinstance(network, dict) or node in configured:
        return

    me = members[node]
    if me.is_outbound_only or is_loopback_host(me.host):
        return
    network.setdefault("listen", join_host_port(ALL_INTERFACES, me.mesh_port))


def _resolve_paths(value: Any, base_dir: Path) -> Any:
    """Return a copy of ``value`` with every path made absolute, recursively."""
    if isinstance(value, Path):
        return base_dir / value
    if isinstance(value, dict):
        return {key: _resolve_paths(item, base_dir) for key, item in value.items()}
    if isinstance(value, Section):
        fields = {name: _resolve_paths(getattr(value, name), base_dir) for name in value.__struct_fields__}
        return msgspec.structs.replace(value, **fields)
    return value


def _validate(config: Config, path: Path) -> None:
    """Reject a configuration that has valid types but is inconsistent."""

    def reject(key: str, problem: str) -> None:
        raise ConfigurationError(f"{path}: {key}: {problem}")

    _validate_members(config, reject)
    if config.consensus.engine == "raftos":
        _validate_raftos(config, reject)
    _validate_addresses(config.cluster, config.consensus.engine, reject)
    _validate_timing(config.consensus, reject)

    _validate_studies(config.studies, reject)
    _validate_data(config, reject)
    try:
        Hours(config.trainer.hours)
    except ValueError as error:
        reject("trainer.hours", str(error))

    _validate_network(config, reject)
    _validate_ports(config, reject)


def _validate_members(config: Config, reject: _Reject) -> None:
    members = config.cluster.members
    if config.node not in members:
        names = ", ".join(sorted(members))
        reject("node", f"{config.node} is not in cluster.members ({names})")
    if config.cluster.join and len(members) == 1:
        reject("cluster.join", "is true, but cluster.members has no other node: list the running cluster's members")


def _validate_raftos(config: Config, reject: _Reject) -> None:
    if config.cluster.join:
        reject("cluster.join", "is true, but the raftos engine does not support adding nodes")
    if config.cluster.file is not None:
        reject("cluster.file", "needs the built-in consensus engine: raftos signs nothing")
    if len(config.cluster.members) == 1:
        reject("cluster.members", "has one node, but raftos elects a leader only among two or more")
    for name, member in config.cluster.members.items():
        if not re.fullmatch(r"[0-9]+(\.[0-9]+){3}", member.host):
            reject(f"cluster.members.{name}.host", f"is {member.host}, but raftos needs an IPv4 address")
    if config.consensus.raftos_secret is None:
        reject("consensus.raftos_secret", "is missing: raftos needs a file of 32 random bytes, the same on all nodes")


def _validate_timing(consensus: Consensus, reject: _Reject) -> None:
    min_election_timeout_s = 3 * consensus.heartbeat_interval_s
    if consensus.election_timeout_s < min_election_timeout_s:
        reject(
            "consensus.election_timeout_s",
            f"is {consensus.election_timeout_s} s, but must be at least three heartbeats "
            f"({min_election_timeout_s:g} s), so that one lost heartbeat does not trigger an election",
        )

    min_period_s = 10 * consensus.election_timeout_s
    if consensus.period_s < min_period_s:
        reject("consensus.period_s", f"must be at least ten election timeouts ({min_period_s:g} s)")


def _validate_studies(studies: StudiesSettings, reject: _Reject) -> None:
    if studies.first is not None and studies.accept == "ask":
        reject("studies.first", 'needs studies.accept = "all"; or start it yourself: p2pfl-node study start FILE')
    if studies.accept_code and studies.accept == "ask":
        reject("studies.accept_code", 'has no effect without studies.accept = "all"')


def _validate_data(config: Config, reject: _Reject) -> None:
    for name, data in config.data.items():
        if config.studies.accept == "public" and not data.is_bundled:
            reject(
                "studies.accept",
                f'is "public", but data.{name} is not the bundled public data. Set accept = "ask", and remove '
                'studies.first, so that a person approves each study. With "all", every member may use that data',
            )
        if data.shard >= data.shards:
            reject(f"data.{name}.shard", f"is {data.shard}, but must be less than shards ({data.shards})")

        if data.source == "mnist" and data.path is None:
            reject(f"data.{name}.path", "is missing; source mnist needs the directory that contains MNIST/raw")
        if data.source == "table" and data.path is None:
            reject(f"data.{name}.path", "is missing; source table needs the path of the file")
        if data.source == "images" and data.path is None:
            reject(f"data.{name}.path", "is missing; source images needs the directory with the classes")
        _validate_labels(name, data, reject)
        _validate_id(name, data, reject)

        if data.date_format is not msgspec.UNSET and not _is_date_format(data.date_format):
            reject(f"data.{name}.date_format", 'must be a strptime format with a year, such as "%d/%m/%Y"')
        if data.encoding is not msgspec.UNSET and not is_supported_encoding(data.encoding):
            reject(f"data.{name}.encoding", 'must be the name of an encoding, such as "cp1252" or "shift_jis"')

        _validate_conversions(name, data, reject)
        for key, problem in find_environment_errors(data, config.trainer):
            reject(f"data.{name}.{key}", problem)

        if data.columns is msgspec.UNSET:
            continue
        for column, local_name in data.columns.items():
            if local_name is True or local_name == "":
                reject(f"data.{name}.columns.{column}", "must be the column's name at this site, or false if absent")


def _validate_id(name: DataName, data: Data, reject: _Reject) -> None:
    if data.id is True or data.id == "":
        reject(f"data.{name}.id", "must be the column that identifies a person, or false if there is none")
    has_columns = data.source == "table" or data.labels or data.privacy_unit == "index"
    if data.id and not has_columns:
        reject(f"data.{name}.id", 'names a column, so it needs a table, images with labels, or privacy_unit = "index"')
    if data.id and data.privacy_unit and data.privacy_unit != "index":
        reject(f"data.{name}.privacy_unit", "has no effect, because id makes each person a unit; remove it")


def _validate_labels(name: DataName, data: Data, reject: _Reject) -> None:
    if data.labels and data.source != "images":
        reject(f"data.{name}.labels", 'has no effect without source = "images"')

    needs_second_table = data.labels and data.held_out
    if data.held_out_labels and not needs_second_table:
        reject(f"data.{name}.held_out_labels", "needs labels, and the directory of its images as held_out")


def _validate_conversions(name: str, data: Data, reject: _Reject) -> None:
    scales = data.scale or {}
    offsets = data.offset or {}
    if scales and data.source != "table":
        reject(f"data.{name}.scale", "has no effect, because the source is not a table")

    for column, by_unit in scales.items():
        for unit, scale in by_unit.items():
            if scale == 0 or not math.isfinite(scale):
                reject(f"data.{name}.scale.{column}.{unit}", "must be a finite number other than 0")

    for column, by_unit in offsets.items():
        for unit, offset in by_unit.items():
            key = f"data.{name}.offset.{column}.{unit}"
            if not math.isfinite(offset):
                reject(key, "must be a finite number")
            if unit not in scales.get(column, {}):
                reject(key, f"needs scale.{column}.{unit}, which may be 1")


def _is_date_format(text: str) -> bool:
    """Return whether the text is a ``strptime`` format that preserves a date's year."""
    if "%y" not in text.lower():
        return False

    example = datetime.datetime(2001, 2, 3, tzinfo=datetime.UTC)
    try:
        parsed = datetime.datetime.strptime(example.strftime(text), text)
    except (ValueError, re.error):
        return False
    return parsed.year == example.year


def _validate_network(config: Config, reject: _Reject) -> None:
    network = config.network
    if network.proxy is None and network.proxy_credentials is not None:
        reject("network.proxy_credentials", "has no effect without network.proxy")
    if config.consensus.engine == "raftos" and network != Network():
        reject("network", "needs the built-in consensus engine: raftos sends UDP to the members' addresses")
    if network.listen is not None and config.me.is_outbound_only:
        reject("network.listen", f"has no effect, because {config.node} is outbound only")
    if config.node in network.addresses:
        reject(f"network.addresses.{config.node}", "is this node; network.listen sets the address to listen on")

    if network.listen is not None:
        _validate_port_range("network.listen", network.listen, reject)
    for name, address in network.addresses.items():
        _validate_port_range(f"network.addresses.{name}", address, reject)


def _validate_port_range(key: str, address: str, reject: _Reject) -> None:
    _, port = split_host_port(address)
    if not 1 <= port <= MAX_PORT:
        reject(key, f"is {address}, but the port must be 1 to {MAX_PORT}")


def _validate_ports(config: Config, reject: _Reject) -> None:
    if config.network.listen is None:
        mesh_port = config.me.mesh_port
    else:
        _, mesh_port = split_host_port(config.network.listen)
    if config.operator.port == mesh_port:
        reject("operator.port", f"is {config.operator.port}, the same as this node's mesh port")

    if config.operator.metrics is not None:
        _validate_port_range("operator.metrics", config.operator.metrics, reject)


def _validate_addresses(cluster: Cluster, engine: str, reject: _Reject) -> None:
    """Reject duplicate member addresses (usually a copied table), and more members than consensus can store."""
    try:
        check_size(initial_membership(cluster))
    except OperatorError as error:
        reject("cluster.members", str(error))

    if cluster.file is not None:
        return  # the file's addresses may be outdated: the consensus log has the current ones

    mesh_addresses = {name: (member.host, member.mesh_port) for name, member in cluster.members.items()}
    _validate_distinct("mesh_port", mesh_addresses, reject)
    if engine == "raftos":
        raftos_addresses = {name: (member.host, member.consensus_port) for name, member in cluster.members.items()}
        _validate_distinct("consensus_port", raftos_addresses, reject)


def _validate_distinct(port_key: str, addresses: dict[NodeName, tuple[str, int]], reject: _Reject) -> None:
    """Reject the first member that has the host and port of an earlier member."""
    owners: dict[tuple[str, int], NodeName] = {}
    for name, address in addresses.items():
        if address in owners:
            host, port = address
            reject(f"cluster.members.{name}.{port_key}", f"{host}:{port} is already used by {owners[address]}")
        owners[address] = name
