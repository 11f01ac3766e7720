"""Node configuration: an immutable, typed object loaded from ``node.toml``."""

import datetime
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
from appliance.common.training_hours import Hours
from appliance.config.cluster_file import member_file_path, read_cluster_file, read_member_file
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

MAX_PORT = 65535
MEMBER_PKI = Path("pki/member")
"""The directory with a member's keys and certificates under its own trust anchor, relative to the cluster file's."""


def member_identity(directory: Path) -> Identity:
    """Return the identity files of a member whose cluster file is in ``directory``."""
    pki = directory / MEMBER_PKI
    return Identity(pki / "ca.pem", pki / "node.pem", pki / "node.key")


def consensus_key_path(directory: Path) -> Path:
    """Return the consensus key file of a member whose cluster file is in ``directory``."""
    return directory / MEMBER_PKI / "consensus.key"


class Config(Section, frozen=True):
    """Contents of ``node.toml``. Relative paths are resolved against the file's directory."""

    node: NodeName
    cluster: Cluster
    identity: Identity
    state: Path = Path("/var/lib/p2pfl-node")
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
        return self.identity if self.cluster.file is None else member_identity(self.cluster.file.parent)

    @property
    def shared_identity(self) -> Identity | None:
        """The files of this node's certificate from a shared CA. A node has both identities during a migration."""
        return None if self.cluster.file is not None and self.identity == self.own_identity else self.identity

    @property
    def peers(self) -> tuple[NodeName, ...]:
        """All other members, sorted by name."""
        return tuple(sorted(name for name in self.cluster.members if name != self.node))

    @property
    def trainer_paths(self) -> list[Path]:
        """The data, the task code and the interpreter."""
        paths = [path for data in self.data.values() for path in (data.path, data.held_out)]
        paths += [self.studies.code, self.trainer.python]
        return list(dict.fromkeys(path for path in paths if path is not None))

    @property
    def max_model_bytes(self) -> int | None:
        """The operator's size limit for models and messages; None if there is none."""
        return None if self.envelopes.max_message_mib is None else self.envelopes.max_message_mib * 2**20

    @property
    def max_message_bytes(self) -> int:
        """The largest mesh message that is pushed, as all are in protocol 1."""
        return self.max_model_bytes or DEFAULT_MESSAGE_BYTES


def load(path: Path) -> Config:
    """Read and validate a configuration file, and resolve its paths.

    Raises:
        ConfigurationError: the message names the file, the key and the allowed values.
    """
    text = read_config_text(path, "; specify the file with --config or P2PFL_CONFIG")
    return parse_config(text, path, path.parent.resolve())


def parse_config(text: str, path: Path, base_dir: Path) -> Config:
    """Like ``load``, for a text whose paths are relative to ``base_dir``. ``path`` is only used in error messages."""
    content = parse_toml(text, path)
    _add_cluster_file(content, base_dir, path)
    config: Config = _resolve_paths(convert_typed(content, Config, path), base_dir)
    studies = config.studies
    if studies.first_optional and studies.first is not None and not os.path.lexists(studies.first):
        config = msgspec.structs.replace(config, studies=msgspec.structs.replace(studies, first=None))
    _validate(config, path)
    return config


def _add_cluster_file(content: dict[str, Any], base_dir: Path, path: Path) -> None:
    """Fill in the keys that follow from ``cluster.file``. Values of a wrong type are left to the conversion."""
    cluster, node = content.get("cluster"), content.get("node")
    if not (isinstance(cluster, dict) and isinstance(cluster.get("file"), str) and isinstance(node, str)):
        return
    file_path = base_dir / cluster["file"]
    file, own = read_cluster_file(file_path), read_member_file(member_file_path(file_path.parent, node))
    if cluster.setdefault("name", file.name) != file.name:
        raise ConfigurationError(f"{path}: cluster.name: differs from the name in {file_path}, which is {file.name}")
    latest = file.latest
    if file.is_export or "members" not in cluster:
        cluster.update(join=node not in latest.voters, protocol=file.protocol or 2)
    records = {name: record for name, record in latest.anchored_records.items() if name in latest.voters}
    members = {name: parse_address(record.address) for name, record in {**records, node: own.record}.items()}
    if isinstance(configured := cluster.get("members", {}), dict):
        # After a migration, only the node's own entry still has a use: it is the address to listen on.
        kept = {name: each for name, each in configured.items() if name == node or not file.is_export}
        cluster["members"] = {**msgspec.to_builtins(members), **kept}
        me, network = members[node], content.setdefault("network", {})
        if isinstance(network, dict) and not (node in kept or me.is_outbound_only or is_loopback_host(me.host)):
            network.setdefault("listen", join_host_port(ALL_INTERFACES, me.mesh_port))
    content.setdefault("identity", msgspec.to_builtins(member_identity(file_path.parent), enc_hook=str))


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
    members = config.cluster.members

    def reject(key: str, problem: str) -> None:
        raise ConfigurationError(f"{path}: {key}: {problem}")

    if config.node not in members:
        reject("node", f"{config.node} is not in cluster.members ({', '.join(sorted(members))})")
    if config.cluster.join and len(members) == 1:
        reject("cluster.join", "is true, but cluster.members has no other node: list the running cluster's members")
    if config.cluster.join and config.consensus.engine == "raftos":
        reject("cluster.join", "is true, but the raftos engine does not support adding nodes")
    if config.cluster.file is not None and config.consensus.engine == "raftos":
        reject("cluster.file", "needs the built-in consensus engine: raftos signs nothing")
    if config.consensus.engine == "raftos" and config.consensus.raftos_secret is None:
        reject("consensus.raftos_secret", "is missing: raftos needs a file of 32 random bytes, the same on all nodes")
    _validate_addresses(config.cluster, config.consensus.engine, reject)
    timing = config.consensus
    if timing.election_timeout_s < 3 * timing.heartbeat_interval_s:
        reject(
            "consensus.election_timeout_s",
            f"is {timing.election_timeout_s} s, but must be at least three heartbeats "
            f"({3 * timing.heartbeat_interval_s:g} s), so that one lost heartbeat does not trigger an election",
        )
    if timing.period_s < 10 * timing.election_timeout_s:
        reject("consensus.period_s", f"must be at least ten election timeouts ({10 * timing.election_timeout_s:g} s)")
    if config.studies.first is not None and config.studies.accept == "ask":
        reject("studies.first", 'needs studies.accept = "all"; or start it yourself: p2pfl-node study start FILE')
    if config.studies.accept_code and config.studies.accept == "ask":
        reject("studies.accept_code", 'has no effect without studies.accept = "all"')
    _validate_data(config, reject)
    try:
        Hours(config.trainer.hours)
    except ValueError as error:
        reject("trainer.hours", str(error))
    _validate_network(config, reject)
    _validate_ports(config, reject)


def _validate_data(config: Config, reject: Callable[[str, str], None]) -> None:
    for name, data in config.data.items():
        if data.shard >= data.shards:
            reject(f"data.{name}.shard", f"is {data.shard}, but must be less than shards ({data.shards})")
        if data.source == "mnist" and data.path is None:
            reject(f"data.{name}.path", "is missing; source mnist needs the directory that contains MNIST/raw")
        if data.source == "table" and data.path is None:
            reject(f"data.{name}.path", "is missing; source table needs the path of the file")
        if data.source == "images" and data.path is None:
            reject(f"data.{name}.path", "is missing; source images needs the directory with the classes")
        if data.date_format is not msgspec.UNSET and not _is_date_format(data.date_format):
            reject(f"data.{name}.date_format", 'must be a strptime format with a year, such as "%d/%m/%Y"')
        for column, local_name in () if data.columns is msgspec.UNSET else data.columns.items():
            if local_name is True or local_name == "":
                reject(f"data.{name}.columns.{column}", "must be the column's name at this site, or false if absent")


def _is_date_format(text: str) -> bool:
    example = datetime.datetime(2001, 2, 3, tzinfo=datetime.UTC)
    try:
        return "%y" in text.lower() and datetime.datetime.strptime(example.strftime(text), text).year == example.year
    except (ValueError, re.error):
        return False


def _validate_network(config: Config, reject: Callable[[str, str], None]) -> None:
    network = config.network
    if network.proxy is None and network.proxy_credentials is not None:
        reject("network.proxy_credentials", "has no effect without network.proxy")
    if config.consensus.engine == "raftos" and network != Network():
        reject("network", "needs the built-in consensus engine: raftos sends UDP to the members' addresses")
    if network.listen is not None and config.me.is_outbound_only:
        reject("network.listen", f"has no effect, because {config.node} is outbound only")
    if config.node in network.addresses:
        reject(f"network.addresses.{config.node}", "is this node; network.listen sets the address to listen on")
    addresses = {f"addresses.{name}": address for name, address in network.addresses.items()}
    for key, address in {"listen": network.listen, **addresses}.items():
        if address is not None and not 1 <= split_host_port(address)[1] <= MAX_PORT:
            reject(f"network.{key}", f"is {address}, but the port must be 1 to {MAX_PORT}")


def _validate_ports(config: Config, reject: Callable[[str, str], None]) -> None:
    listen = config.network.listen
    if config.operator.port == (config.me.mesh_port if listen is None else split_host_port(listen)[1]):
        reject("operator.port", f"is {config.operator.port}, the same as this node's mesh port")
    metrics = config.operator.metrics
    if metrics is not None and not 1 <= int(metrics.rpartition(":")[2]) <= MAX_PORT:
        reject("operator.metrics", f"is {metrics}, but the port must be 1 to {MAX_PORT}")


def _validate_addresses(cluster: Cluster, engine: str, reject: Callable[[str, str], None]) -> None:
    """Reject duplicate member addresses (usually a copied table), and more members than consensus can store."""
    members = cluster.members
    try:
        check_size(initial_membership(cluster))
    except OperatorError as error:
        reject("cluster.members", str(error))
    if cluster.file is not None:
        return  # the log has the current addresses
    for port in ("mesh_port", "consensus_port") if engine == "raftos" else ("mesh_port",):
        owners: dict[tuple[str, int], NodeName] = {}
        for name, member in members.items():
            other = owners.setdefault((member.host, getattr(member, port)), name)
            if other != name:
                reject(
                    f"cluster.members.{name}.{port}",
                    f"{member.host}:{getattr(member, port)} is already used by {other}",
                )
