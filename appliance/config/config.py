"""Node configuration: an immutable, typed object loaded from ``node.toml``."""

import datetime
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from appliance.common.errors import ConfigurationError, OperatorError
from appliance.common.ids import DataName, NodeName
from appliance.common.settings import (
    Cluster,
    Consensus,
    Data,
    Envelopes,
    Identity,
    Logging,
    Machine,
    Member,
    Models,
    Operator,
    Section,
    StudiesSettings,
)
from appliance.common.sizes import DEFAULT_MESSAGE_BYTES
from appliance.common.training_hours import Hours
from appliance.config.toml import parse_typed, read_config_text
from appliance.consensus.addresses import initial_membership
from appliance.raft.membership import check_size

DEFAULT_PATH = Path("/etc/p2pfl-node/node.toml")

MAX_PORT = 65535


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

    @property
    def me(self) -> Member:
        """This node's entry in ``cluster.members``."""
        return self.cluster.members[self.node]

    @property
    def peers(self) -> tuple[NodeName, ...]:
        """All other members, sorted by name."""
        return tuple(sorted(name for name in self.cluster.members if name != self.node))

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
    config: Config = _resolve_paths(parse_typed(text, Config, path), path.parent.resolve())
    studies = config.studies
    if studies.first_optional and studies.first is not None and not os.path.lexists(studies.first):
        config = msgspec.structs.replace(config, studies=msgspec.structs.replace(studies, first=None))
    _validate(config, path)
    return config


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
    _validate_data(config, reject)
    try:
        Hours(config.trainer.hours)
    except ValueError as error:
        reject("trainer.hours", str(error))
    _validate_ports(config, reject)


def _validate_data(config: Config, reject: Callable[[str, str], None]) -> None:
    for name, data in config.data.items():
        if data.shard >= data.shards:
            reject(f"data.{name}.shard", f"is {data.shard}, but must be less than shards ({data.shards})")
        if data.source == "mnist" and data.path is None:
            reject(f"data.{name}.path", "is missing; source mnist needs the directory that contains MNIST/raw")
        if data.source == "table" and data.path is None:
            reject(f"data.{name}.path", "is missing; source table needs the path of the file")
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


def _validate_ports(config: Config, reject: Callable[[str, str], None]) -> None:
    if config.operator.port == config.me.mesh_port:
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
    for port in ("mesh_port", "consensus_port") if engine == "raftos" else ("mesh_port",):
        owners: dict[tuple[str, int], NodeName] = {}
        for name, member in members.items():
            other = owners.setdefault((member.host, getattr(member, port)), name)
            if other != name:
                reject(
                    f"cluster.members.{name}.{port}",
                    f"{member.host}:{getattr(member, port)} is already used by {other}",
                )
