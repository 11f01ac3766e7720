"""Creates a cluster on disk: a CA, and each node's configuration, TLS identity and state directory.

    DIR/ca/ca.pem, ca.key, issued/
    DIR/node0/node.toml, study.toml, tls/ca.pem, tls/node.pem, tls/node.key, state/

The tree is built in a hidden sibling of DIR and then renamed, so DIR is never incomplete.
"""

import ipaddress
import os
import re
import shutil
import tempfile
from collections import Counter
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.settings import (
    LEAST_UPDATES,
    Aggregation,
    Cluster,
    Consensus,
    Data,
    Delivery,
    Envelopes,
    Identity,
    Machine,
    Member,
    Operator,
    Privacy,
    Rounds,
    StudiesSettings,
    TaskSettings,
    Training,
)
from appliance.common.study import Study, problem_of
from appliance.config import config, template
from appliance.config.config import Config
from appliance.config.study_file import parse_study, render_study
from appliance.pki.authority import Authority, certificate_pem, key_pem, new_key
from appliance.pki.ca_store import CaStore
from appliance.pki.trust_store import TrustStore
from appliance.storage.files import fsync_folder, write_atomically

_PORTS_PER_NODE = 10
_OPERATOR = 2  # offset from a node's first port
_LAST_PORT = 65535
STUDY = "study.toml"
_PUBLIC, _PRIVATE = 0o644, 0o600
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")


def privacy_for(nodes: int) -> Privacy:
    """Return the privacy settings for a new cluster's first study: secure aggregation if there are enough nodes.

    The sites are marked as trusted, because one person creates this cluster and holds the keys of all nodes.
    """
    return Privacy("sum" if nodes >= LEAST_UPDATES else "sealed", trusted_sites=True)


class ClusterPlan(Struct, frozen=True, kw_only=True):
    """Specification of a cluster to create.

    Attributes:
        nodes: the number of nodes, which are named node0, node1 and so on.
        hosts: one address for all nodes, or one per node.
        base_port: the mesh port. The next port is for consensus, the one after for the operator API. Each further
            node on the same host adds 10 to all three.
        name: the cluster name.
        protocol: the protocol version that the cluster starts with.
        data: the nodes' data source. Node i gets shard ``data.shard`` + i. The number of shards is ``data.shards``,
            or the number of nodes if that is larger.
        each: per-node data settings, used instead of sharding one dataset. All must have the same source.
        consensus, envelopes, machine, code: settings shared by all nodes.
        task, training, rounds, aggregation, delivery, privacy, initial: settings of the first study, which starts
            automatically. ``privacy`` defaults to the paper's sealed exchange; new clusters use ``default_privacy``.
    """

    nodes: int = 5
    hosts: tuple[str, ...] = ("127.0.0.1",)
    base_port: int = 7000
    name: str = "p2pfl"
    protocol: Literal[1, 2] = 2
    data: Data = Data()
    each: tuple[Data, ...] = ()
    consensus: Consensus = Consensus()
    rounds: Rounds = Rounds()
    aggregation: Aggregation = Aggregation()
    task: TaskSettings = TaskSettings()
    training: Training = Training()
    envelopes: Envelopes = Envelopes()
    delivery: Delivery = Delivery()
    privacy: Privacy = Privacy(trusted_sites=True)
    initial: Path | None = None
    machine: Machine = Machine()
    code: Path | None = None

    @property
    def study(self) -> Study:
        """The first study."""
        return Study(
            name=self.task.name.partition(":")[0].lower().replace("_", "-"),
            initial=None if self.initial is None else str(self.initial.absolute()),
            task=msgspec.structs.replace(self.task, data=self.data.source),
            training=self.training,
            rounds=self.rounds,
            aggregation=self.aggregation,
            delivery=self.delivery,
            privacy=self.privacy,
        )


def create_cluster(folder: Path, plan: ClusterPlan) -> list[Path]:
    """Create a cluster and return the path of each node's configuration file.

    Raises:
        OperatorError: the plan is invalid, or the directory is not empty. Nothing is written in that case.
    """
    _check(plan)
    folder = folder.absolute()
    if folder.is_symlink() or (folder.exists() and not (folder.is_dir() and not any(folder.iterdir()))):
        what = "already contains a cluster" if (folder / "ca").exists() else "exists and is not an empty directory"
        raise OperatorError(f"{folder}: {what}; nothing was changed, choose another directory")
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        draft = Path(tempfile.mkdtemp(prefix=f".{folder.name}.", dir=folder.parent))
    except OSError as error:
        raise OperatorError(f"{folder.parent}: can't be written ({error.strerror}); choose another directory") from None
    try:
        _build(draft, plan)
        # rename() only replaces an empty directory, so concurrent commands can't mix their files.
        os.rename(draft, folder)
        fsync_folder(folder.parent)
    except OSError as error:
        raise OperatorError(f"{folder}: can't be created ({error.strerror or error}); no files were left") from None
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return [folder / node / "node.toml" for node in _members(plan)]


def _check(plan: ClusterPlan) -> None:
    if plan.nodes < 1:
        raise OperatorError("a cluster needs at least one node")
    if len(plan.hosts) not in {1, plan.nodes}:
        raise OperatorError(f"{len(plan.hosts)} hosts given for {plan.nodes} nodes; give one for all, or one per node")
    for host in plan.hosts:
        if not host or host.split() != [host] or host in {"0.0.0.0", "::"}:  # noqa: S104 - rejected, not bound
            raise OperatorError(f"the host {host!r} must be an address or hostname that the other nodes can reach")
    last = max(member.mesh_port for member in _members(plan).values()) + _OPERATOR
    if plan.base_port < 1 or last > _LAST_PORT:
        raise OperatorError(f"base port {plan.base_port} would need ports up to {last}; they must be 1 to {_LAST_PORT}")
    if problem := problem_of(plan.study, plan.nodes):
        raise OperatorError(problem)
    if not _NAME.fullmatch(plan.name):
        raise OperatorError(
            f"the cluster name {plan.name!r} must be 1 to 64 letters, digits, dots, hyphens or underscores"
        )


def _members(plan: ClusterPlan) -> dict[NodeName, Member]:
    members, taken = {}, Counter[str]()
    for number in range(plan.nodes):
        host = plan.hosts[number % len(plan.hosts)]
        port = plan.base_port + _PORTS_PER_NODE * taken[_machine(host)]
        taken[_machine(host)] += 1
        # Only raftos uses a separate consensus port.
        own = {"consensus_port": port + 1} if plan.consensus.engine == "raftos" else {}
        members[f"node{number}"] = Member(host, port, **own)
    return members


def _machine(host: str) -> str:
    """Normalize a host name, mapping every loopback address to "localhost". Does not query DNS."""
    try:
        is_here = ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_here = host.lower() == "localhost"
    return "localhost" if is_here else host.lower()


def _build(draft: Path, plan: ClusterPlan) -> None:
    authority = Authority.create(plan.name)
    ca = TrustStore.of(authority).pem
    home = _folder(draft / "ca")
    write_atomically(home / "ca.key", key_pem(authority.key), _PRIVATE)
    write_atomically(home / "ca.pem", ca, _PUBLIC)
    registry = CaStore(home, authority)
    members = _members(plan)
    for number, (node, member) in enumerate(members.items()):
        home = _folder(draft / node)
        _folder(home / "state")
        tls = _folder(home / "tls")
        key = new_key()
        write_atomically(tls / "ca.pem", ca, _PUBLIC)
        write_atomically(tls / "node.key", key_pem(key), _PRIVATE)
        certificate = authority.issue(node, key.public_key(), host=member.host)
        registry.record(certificate)
        write_atomically(tls / "node.pem", certificate_pem(certificate), _PUBLIC)
        file = home / "node.toml"
        write_atomically(file, template.render(_config(plan, members, node, number)).encode(), _PUBLIC)
        write_atomically(home / STUDY, render_study(plan.study).encode(), _PUBLIC)
        config.load(file)
        parse_study((home / STUDY).read_text(encoding="utf-8"), home / STUDY)  # tabular options are added later
        fsync_folder(home)
    fsync_folder(draft)


def _folder(path: Path) -> Path:
    path.mkdir(mode=0o700)
    return path


def _config(plan: ClusterPlan, members: dict[NodeName, Member], node: NodeName, number: int) -> Config:
    return Config(
        node=node,
        cluster=Cluster(name=plan.name, members=members, protocol=plan.protocol),
        identity=Identity(
            ca=Path("tls/ca.pem"),
            certificate=Path("tls/node.pem"),
            private_key=Path("tls/node.key"),
        ),
        state=Path("state"),
        consensus=plan.consensus,
        studies=StudiesSettings(accept="all", code=plan.code, first=Path(STUDY)),
        data={plan.data.source: _data_of(plan, number)},
        trainer=plan.machine,
        envelopes=plan.envelopes,
        operator=Operator(port=members[node].mesh_port + _OPERATOR),
    )


def _data_of(plan: ClusterPlan, number: int) -> Data:
    if plan.each:
        return plan.each[number]
    path = None if plan.data.path is None else plan.data.path.absolute()
    shard, shards = plan.data.shard + number, max(plan.data.shards, plan.nodes)
    return msgspec.structs.replace(plan.data, path=path, shard=shard, shards=shards)
