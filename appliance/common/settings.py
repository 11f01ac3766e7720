"""The sections of a node's configuration and of a study file, each with its defaults."""

from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.common import metrics as amounts
from appliance.common.ids import DataName, Digest, NodeName
from appliance.common.metrics import KNOWN, Better, MetricSpec
from appliance.common.model_metadata import MOST_SAMPLES, Encoding, MetricName

Port = Annotated[int, Meta(ge=1, le=65535)]
LARGEST = 1e9
"""The largest number that the messages of a round can carry; as seconds, thirty years. TOML knows ``inf``."""
Positive = Annotated[float, Meta(gt=0, le=LARGEST)]
NonNegative = Annotated[float, Meta(ge=0, le=LARGEST)]
AtLeastOne = Annotated[int, Meta(ge=1, le=2**63 - 1)]
"""TOML's whole numbers have 64 bits. Python's have no limit, but can't be printed beyond 4,300 digits."""
AtLeastZero = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Host = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:%-]{1,255}$")]
"""An IP address (IPv6 with its zone, if it needs one) or a host's name."""
_Place = Annotated[str, Meta(pattern=r"^(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9.-]{1,255}):[0-9]{1,5}$")]
"""An address and a port; an IPv6 address stands in brackets."""


class Section(Struct, frozen=True, forbid_unknown_fields=True):
    """A table of the file; an unknown key in it is an error."""


class Member(Section, frozen=True):
    """Where one member of the cluster is reached."""

    host: Host
    mesh_port: Port = 7000
    consensus_port: Port = 7001

    @property
    def place(self) -> str:
        """The address as the log has it."""
        return f"{self.host} {self.mesh_port} {self.consensus_port}"


class Cluster(Section, frozen=True):
    """The whole cluster, this node included; the same on every node when it begins.

    Attributes:
        join: this node is new in a cluster that is there already, and waits until its leader lets it in.
        protocol: the protocol whose rules a new cluster has from its start. A running cluster's is in its log.
    """

    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,64}$")]
    members: dict[NodeName, Member]
    join: bool = False
    protocol: Literal[1, 2] = 1

    @property
    def founding_protocol(self) -> int:
        """``protocol``, if this node is a founder."""
        return 1 if self.join else self.protocol


class Identity(Section, frozen=True):
    """Files of this node's identity. The private key must be readable by its owner only."""

    ca: Path
    certificate: Path
    private_key: Path


class Consensus(Section, frozen=True):
    """The consensus engine, and the timing of elections. Defaults suit a LAN.

    Attributes:
        engine: ``p2pfl`` is this project's own; ``raftos`` is the upstream package, unsafe and installed by hand.
        heartbeat_interval_s: between two heartbeats of the leader.
        election_timeout_s: a follower that hears nothing for this long, plus up to as much again, stands for election.
        period_s: how long one node may lead before it resigns (24 h in the paper).
        raftos_secret: for the engine ``raftos`` alone, whose own cipher wants it: 32 random bytes, the same on every
            node, readable by their owner only.
    """

    engine: Literal["p2pfl", "raftos"] = "p2pfl"
    heartbeat_interval_s: Positive = 0.1
    election_timeout_s: Positive = 0.5
    period_s: Positive = 86_400.0
    raftos_secret: Path | None = None


class Rounds(Section, frozen=True):
    """When a round opens and closes, and how many there are.

    Attributes:
        last: the study ends after this round; None: it goes on until somebody stops it. 0: nothing is trained, and the
            sites only judge the model that the study begins with.
        patience: the study ends when ``watch`` has not improved for this many rounds; None: never for that reason.
        quorum: updates needed to close at the deadline; None is a majority of the members.
        deadline_s: after this long a round closes with what it has, if that is a quorum.
        interval_s: from the opening of a round to the opening of the next, at least.
        watch: the metric by which one model is better than another: one of ``measures.KNOWN``, or the task's own. For a
            rare class take ``auroc``: a model that never finds it has a high accuracy.
        better: for a metric of the task's own, whether a higher or a lower value is better; for those in
            ``amounts.TOLD`` it is known.
    """

    last: AtLeastZero | None = None
    patience: AtLeastOne | None = None
    quorum: AtLeastOne | None = None
    deadline_s: Positive = 600.0
    interval_s: NonNegative = 60.0
    watch: MetricName = "accuracy"
    better: Better | UnsetType = UNSET

    @property
    def measure(self) -> MetricSpec:
        """The measure that compares the study's models."""
        better = KNOWN.get(self.watch) or self.better or amounts.TOLD.get(self.watch, "higher")
        return MetricSpec(self.watch, better)


StrategyName = Literal["mean", "median", "trimmed-mean", "krum", "norm-clipping", "fedavgm", "fedadam", "fedyogi"]
SERVER_OPTIMIZERS = ("fedavgm", "fedadam", "fedyogi")


class Aggregation(Section, frozen=True):
    """What turns the updates of a round into a global model.

    Attributes:
        strategy: ``mean`` is the paper's FedAvg; it and the server optimizers (``fedavgm``, ``fedadam``, ``fedyogi``)
            trust every update. The others bear some hostile ones.
        attackers: how many hostile updates a round may hold; those that trust bear none, whatever this says.
        most_samples: an update that claims to stand for more training samples is refused.
        server_learning_rate: a server optimizer's step; None is what suits it (``server_step``).
        momentum: the share of a server optimizer's first moment that stays from round to round (beta 1).
        second_momentum: the same of the second moment, of ``fedadam`` and ``fedyogi`` (beta 2).
        tau: what these two add to the second moment's root: the smaller, the more each number has a pace of its own.
        most_drop: if a model is worse than the best one by more than this, in the metric that ``rounds.watch`` names,
            the cluster goes back to the best one; 1: never.
    """

    strategy: StrategyName = "mean"
    attackers: AtLeastOne = 1
    most_samples: Annotated[int, Meta(ge=1, le=MOST_SAMPLES)] = MOST_SAMPLES
    server_learning_rate: Positive | None = None
    momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.9
    second_momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.99
    tau: Annotated[float, Meta(ge=1e-9, le=1)] = 1e-3
    most_drop: Annotated[float, Meta(ge=0, le=1)] = 0.1

    @property
    def bears(self) -> int:
        """How many hostile updates of a round the strategy bears."""
        return 0 if self.strategy in ("mean", *SERVER_OPTIMIZERS) else self.attackers

    @property
    def least_updates(self) -> int:
        """With fewer updates the strategy can't bear its attackers: no round closes with fewer.

        More than half must be honest; Krum wants n >= 2f + 3 (Blanchard et al. 2017).
        """
        return 2 * self.bears + (3 if self.strategy == "krum" else 1)

    @property
    def server_step(self) -> float:
        """The server learning rate. Without one: 1 for FedAvgM, whose paper has none, and 0.01 for the adaptive two."""
        return self.server_learning_rate or (1.0 if self.strategy == "fedavgm" else 0.01)

    @property
    def unused(self) -> tuple[str, ...]:
        """The server optimizers' keys that are set, and that the strategy does not use."""
        keys = ("server_learning_rate", "momentum", "second_momentum", "tau")
        used = {"fedavgm": keys[:2], "fedadam": keys, "fedyogi": keys}.get(self.strategy, ())
        defaults = Aggregation()
        return tuple(key for key in keys if key not in used and getattr(self, key) != getattr(defaults, key))


class Models(Section, frozen=True):
    """Which models of each study stay on this node's disk; the best and the newest always do. A rollback can only go to
    one that is there.

    Attributes:
        keep: how many of the newest models; at least the head, and one to go back to.
        hourly: one model an hour, for this many hours.
        daily: one model a day, for this many days.
    """

    keep: Annotated[int, Meta(ge=2, le=10_000)] = 8
    hourly: Annotated[int, Meta(ge=0, le=10_000)] = 24
    daily: Annotated[int, Meta(ge=0, le=10_000)] = 30


class Training(Section, frozen=True):
    """How every site trains: Adam on mini-batches.

    Attributes:
        proximal: mu of FedProx: how strongly the weights are held near the base model's; 0 is FedAvg.
    """

    learning_rate: Positive = 1e-3
    epochs: AtLeastOne = 1
    batch_size: AtLeastOne = 64
    proximal: NonNegative = 0.0
    seed: AtLeastZero = 0


class Machine(Section, frozen=True):
    """What training may take of this machine.

    Attributes:
        device: ``auto`` takes the first CUDA device if there is one.
        checkpoint_s: the least time between two checkpoints, from which a training goes on after a restart; 0: no
            checkpoints.
        hours: when this site may train, such as ``22:00-06:00`` or ``Sat-Sun 00:00-24:00`` (``words.hours``), by the
            machine's local time; empty: always.
    """

    threads: AtLeastOne = 1
    device: Literal["auto", "cpu", "cuda"] = "auto"
    checkpoint_s: NonNegative = 300.0
    hours: tuple[str, ...] = ()


class TaskSettings(Section, frozen=True):
    """What is learned.

    Attributes:
        name: ``ann`` (the paper's network), ``cnn`` or ``tabular``; what an installed plug-in is called; or
            ``module:factory``.
        data: each site says in its ``node.toml`` what this name means there (``[data.NAME]``).
        code: the SHA-256 of a plug-in's source: a site's trainer runs no other code. Built-in tasks need none.
        packages: the versions of Python packages on which the result depends, by name.
        files: the SHA-256 of files that the task reads, such as pretrained weights, by their names in the folder of
            the task's code.
        options: settings for the task itself.
    """

    name: Annotated[str, Meta(min_length=1, max_length=200)] = "ann"
    data: DataName = "digits"
    code: Digest | None = None
    packages: dict[str, str] = {}
    files: dict[str, Digest] = {}
    options: dict[str, Any] = {}


class Data(Section, frozen=True):
    """What a data set's name means at this site.

    Attributes:
        source: ``digits`` (ships with the package), ``mnist`` (a folder with the IDX files in ``MNIST/raw``) or
            ``table`` (a CSV or Parquet file); a plug-in may read something else.
        path: the folder of ``mnist``, the file of ``table``.
        held_out: another file of ``table``, with the rows that models are judged by; None: some rows of ``path``.
        shard: which of ``shards`` parts is this node's, from 0.
        alpha: None for IID shards; else the concentration of a Dirichlet distribution over labels (small: very skewed).
        seed: of the split; the same on every node.
        epsilon: how much all studies together may tell of any single row; None: there is no such limit.
        columns: of ``table``: what the file calls a study's column; false: this site has no such column.
        values: of ``table``: what the file's codes in a study's column mean.
    """

    source: Literal["digits", "mnist", "table"] = "digits"
    path: Path | None = None
    held_out: Path | None = None
    shard: AtLeastZero = 0
    shards: AtLeastOne = 1
    alpha: Positive | None = None
    seed: AtLeastZero = 0
    epsilon: Positive | None = None
    columns: dict[str, str | bool] | UnsetType = UNSET
    values: dict[str, dict[str, str | int]] | UnsetType = UNSET


class Envelopes(Section, frozen=True):
    """Sealing of messages.

    Attributes:
        seal: what wraps an envelope's content key; the same on every node. ``rsa+mlkem768`` stays closed until both RSA
            and ML-KEM-768 are broken, so that messages recorded today stay sealed against quantum computers.
        rsa_bits: size of a leader's key. Keys that live for one answer or for one round's tokens have 2048.
        key_rounds: a leader takes a fresh key after this many rounds.
        pool: how many keys for answers and tokens are made ahead.
        max_message_mib: the largest mesh message that is accepted or sent.
    """

    seal: Literal["rsa", "rsa+mlkem768"] = "rsa"
    rsa_bits: Literal[2048, 3072, 4096] = 3072
    key_rounds: AtLeastOne = 16
    pool: AtLeastOne = 8
    max_message_mib: AtLeastOne = 64


class Delivery(Section, frozen=True):
    """How an update gets to the leader, which must not learn whose it is.

    Attributes:
        mode: at the end of its way along some peers an envelope goes to the leader alone (``direct``), or to every
            node (``broadcast``, as in the paper).
        window_s: when all nodes have finished training, or shortly before the deadline, each update is sent at a random
            moment within this time. 0: each is sent when it is finished, and its time may tell the leader whose it is.
        compression: how updates are encoded. ``float32`` is exact; the others round the difference to the base model,
            and make up for it in the next round.
    """

    mode: Literal["direct", "broadcast"] = "direct"
    window_s: NonNegative = 2.0
    compression: Encoding = "float32"


ExchangeName = Literal["sealed", "sum"]
LEAST_UPDATES = 3
"""With two updates in a model, the author of each can calculate the other one."""


class Privacy(Section, frozen=True):
    """What others may learn about a site's rows.

    Attributes:
        exchange: ``sealed``: the leader opens each site's update. ``sum``: nobody sees a single update, only the sum
            of a round's (docs/privacy.md).
        trusted_sites: the sites trust each other, so a round may close with one or two updates.
        colluding: how many members may work together to read another one's update, with ``sum``. One of them may lead,
            and say different things to different members.
        lying: has no effect: ``colluding`` covers it. Studies stored by earlier versions have it.
        epsilon: how much all models of the study together may tell of any single row; None: there is no such limit.
        delta: the chance that they tell more than that.
    """

    exchange: ExchangeName = "sealed"
    trusted_sites: bool = False
    colluding: Annotated[int, Meta(ge=1, le=1000)] = 1
    lying: Annotated[int, Meta(ge=0, le=1000)] = 0
    epsilon: Positive | None = None
    delta: Annotated[float, Meta(gt=0, lt=1)] = 1e-5

    @property
    def least_updates(self) -> int:
        """No round closes with fewer."""
        return 1 if self.trusted_sites else max(LEAST_UPDATES, self.colluding + 2)

    def threshold(self, members: int, liars: int = 0) -> int:
        """Return how many of ``members`` must help to open a sum; fewer learn nothing.

        Only one sum of each round may be opened: two sums of different sites tell what a single site has. If consensus
        bears as many ``liars`` as may collude, it commits one sum of a round, and honest members open no other. Else a
        lying leader can name different sums to different members, and its accomplices help to open all. So an opening
        takes these and more than half of all others, unless every sum has all updates.
        """
        if self.colluding <= liars:
            return self.colluding + 1
        has_all = self.trusted_sites or self.least_updates >= members
        return max(self.colluding + 1, (members + (0 if has_all else self.colluding)) // 2 + 1)


class StudiesSettings(Section, frozen=True):
    """What this site takes part in.

    Attributes:
        accept: ``ask``: in the studies that its operator approves; ``all``: in every study that a member starts.
        code: the folder with the modules of tasks that are not installed as packages.
        first: a study file. A cluster that never had a study starts this one by itself.
    """

    accept: Literal["ask", "all"] = "ask"
    code: Path | None = None
    first: Path | None = None


class Operator(Section, frozen=True):
    """How people and monitoring reach this node.

    Attributes:
        port: on loopback, for the console and all that may be read.
        metrics: address and port, such as ``0.0.0.0:9464``, that serve /metrics and /healthz, and nothing else.
    """

    port: Port = 7002
    metrics: _Place | None = None


class Logging(Section, frozen=True):
    """What is logged to standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
