"""The sections of the node configuration and of study files, with their defaults."""

import ipaddress
import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from appliance.common.ids import DataName, Digest, NodeName
from appliance.common.small_counts import MIN_VALIDATION_SAMPLES
from appliance.protocol.metrics import BUILTIN_METRICS, REGRESSION_METRICS, MetricDirection, MetricSpec
from appliance.protocol.model_metadata import ENCODING_BITS, MAX_SAMPLES, Encoding, MetricName
from appliance.protocol.strategies import OPTIMIZER_KEYS, STRATEGIES, StrategySpec

if TYPE_CHECKING:
    StrategyName = str
else:  # msgspec accepts only the registered names
    StrategyName = Literal[tuple(STRATEGIES)]

Port = Annotated[int, Meta(ge=1, le=65535)]
MAX_NUMBER = 1e9
"""The largest number that round messages can carry (about thirty years, in seconds). It excludes TOML's ``inf``."""
Positive = Annotated[float, Meta(gt=0, le=MAX_NUMBER)]
NonNegative = Annotated[float, Meta(ge=0, le=MAX_NUMBER)]
AtLeastOne = Annotated[int, Meta(ge=1, le=2**63 - 1)]
"""Bounded to TOML's 64-bit integers. Python's are unbounded, but can't be printed beyond 4,300 digits."""
AtLeastZero = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Host = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:%-]{1,255}$")]
"""A host name or an IP address. An IPv6 address may include a zone."""
ClusterName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,64}$")]
OUTBOUND_ONLY_SUFFIX = ".invalid"
"""Ends the host of a member that accepts no connections. No such name resolves (RFC 6761, 6.4)."""
_HostPort = Annotated[str, Meta(pattern=r"^(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9.-]{1,255}):[0-9]{1,5}$")]
"""``host:port``, with an IPv6 address in brackets."""


class Section(Struct, frozen=True, forbid_unknown_fields=True):
    """A TOML table. Unknown keys are rejected."""


class Member(Section, frozen=True):
    """The network address of a cluster member."""

    host: Host
    mesh_port: Port = 7000
    consensus_port: Port = 7001

    @property
    def address(self) -> str:
        """The address in the format of the consensus log."""
        return f"{self.host} {self.mesh_port} {self.consensus_port}"

    @property
    def is_outbound_only(self) -> bool:
        """Whether the member has declared that it accepts no connections."""
        return self.host.lower().removesuffix(".").endswith(OUTBOUND_ONLY_SUFFIX)


class Cluster(Section, frozen=True):
    """The cluster's initial membership, including this node. It must be identical on all founding nodes.

    Attributes:
        join: this node joins an existing cluster, and waits until the leader adds it.
        protocol: ignored. Stored files have it, and a cluster has its version in its log.
        file: the cluster file, if each member has its own trust anchor. It provides the other keys.
    """

    name: ClusterName
    members: dict[NodeName, Member]
    join: bool = False
    protocol: AtLeastOne | UnsetType = UNSET
    file: Path | None = None


class Identity(Section, frozen=True):
    """This node's mTLS credentials. The private key must be readable by its owner only."""

    ca: Path
    certificate: Path
    private_key: Path


ALL_INTERFACES = "::"
"""The host of a listen address that covers IPv4 and IPv6."""
PROXY_FROM_ENVIRONMENT = "environment"
"""The value of ``network.proxy`` that selects ``HTTPS_PROXY`` and ``NO_PROXY``."""


class Network(Section, frozen=True):
    """How this site reaches the other members, and where it listens. Sites may differ in all keys.

    Attributes:
        proxy: the URL of an HTTP CONNECT proxy for every connection that the node opens, or ``environment``.
        proxy_credentials: a file with ``USER:PASSWORD`` for the proxy. It must be readable by its owner only.
        listen: the address to listen on, if it differs from the one that the other members connect to.
        addresses: the addresses at which this site reaches members. They override those in the consensus log.
    """

    proxy: str | None = None
    proxy_credentials: Path | None = None
    listen: _HostPort | None = None
    addresses: dict[NodeName, _HostPort] = {}


def split_host_port(address: str) -> tuple[str, int]:
    """Split ``host:port``, and remove the brackets of an IPv6 address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address; return None for a host name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback_host(host: str) -> bool:
    """Return whether a host is a loopback address or ``localhost``. No name is resolved."""
    if address := parse_ip(host):
        return address.is_loopback
    name = host.lower().removesuffix(".")
    return name == "localhost" or name.endswith(".localhost")


def join_host_port(host: str, port: int) -> str:
    """Return ``host:port``, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


EngineName = Literal["p2pfl", "raftos"]


class Consensus(Section, frozen=True):
    """The consensus engine and its election timing. The defaults suit a LAN.

    Attributes:
        engine: ``p2pfl`` is the built-in engine. ``raftos`` is the library of that name, which trusts every member.
        heartbeat_interval_s: the time between two heartbeats of the leader.
        election_timeout_s: a follower campaigns after a random time without heartbeats, between this and twice this.
        period_s: the time after which a leader resigns, so that leadership rotates (24 h in Behera et al.).
        raftos_secret: only for ``raftos``: the file with its encryption key. It holds 32 random bytes, is identical on
            all nodes, and must be readable by its owner only.
    """

    engine: EngineName = "p2pfl"
    heartbeat_interval_s: Positive = 0.1
    election_timeout_s: Positive = 0.5
    period_s: Positive = 86_400.0
    raftos_secret: Path | None = None


MAX_EXTENSION_S = 30 * 24 * 3600.0
MIN_PREPARATION_LIMIT_S = 540.0


class Rounds(Section, frozen=True):
    """Round timing and stopping criteria.

    Attributes:
        last: the number of training rounds; None trains until the study is stopped. With 0, the sites only evaluate
            the initial model.
        patience: early stopping: end the study when ``watch`` has not improved for this many rounds. None disables it.
        quorum: the number of updates needed to close a round at its deadline; None is a majority of the study's sites.
        deadline_s: the time after which a round closes with the updates received, if they reach the quorum.
        interval_s: the minimum time between the starts of two rounds.
        watch: the monitored metric, by which models are compared: a key of ``BUILTIN_METRICS``, or a custom metric.
            Use ``auroc`` for imbalanced classes: a model that never predicts the rare class has a high accuracy.
        better: the direction in which a custom metric improves. Not needed for ``REGRESSION_METRICS``.
        validation_only: the sites that evaluate each model, but never train.
        grace_s: the time for which a round waits for a site whose node or trainer is down; see ``grace_period_s``.
        rows: with ``last = 0``, ``unseen`` evaluates every row that is known not to have trained the initial model,
            instead of the validation split.
        max_training_s: for this long, a round's deadline is postponed while a site's work still advances.
    """

    last: AtLeastZero | None = None
    patience: AtLeastOne | None = None
    quorum: AtLeastOne | None = None
    deadline_s: Positive = 600.0
    interval_s: NonNegative = 60.0
    watch: MetricName = "accuracy"
    better: MetricDirection | UnsetType = UNSET
    validation_only: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=1000)] | UnsetType = UNSET
    grace_s: NonNegative | UnsetType = UNSET
    rows: Literal["unseen"] | UnsetType = UNSET
    max_training_s: Annotated[float, Meta(gt=0.0, le=MAX_EXTENSION_S)] | UnsetType = UNSET

    @property
    def uses_unseen_rows(self) -> bool:
        return self.rows == "unseen"

    @property
    def longest_wait_s(self) -> float:
        """The longest time for which a round waits for a site that is working."""
        return self.deadline_s + (self.max_training_s or 0.0)

    @property
    def preparation_limit_s(self) -> float:
        """The time in which the starting site's program must load its data, and submit the initial model."""
        return max(MIN_PREPARATION_LIMIT_S, self.longest_wait_s)

    @property
    def grace_period_s(self) -> float:
        """``grace_s``, which defaults to a fifth of the deadline."""
        return self.deadline_s / 5 if self.grace_s is UNSET else self.grace_s

    @property
    def monitored_metric(self) -> MetricSpec:
        """The monitored metric with its direction."""
        if self.watch in BUILTIN_METRICS:
            direction = BUILTIN_METRICS[self.watch]
        elif self.better:
            direction = self.better
        else:
            direction = REGRESSION_METRICS.get(self.watch, "higher")
        return MetricSpec(name=self.watch, better=direction)


class Aggregation(Section, frozen=True):
    """The aggregation strategy and its parameters.

    Attributes:
        strategy: ``mean`` is FedAvg, as in Behera et al. It and the server optimizers (``fedavgm``, ``fedadam``,
            ``fedyogi``) trust every update. The others tolerate up to ``attackers`` poisoned updates.
        attackers: the number of poisoned updates per round that a robust strategy or ``norm_limit`` tolerates.
        most_samples: an update that claims more training samples than this is rejected.
        server_learning_rate: the server optimizer's step size; None selects the strategy's default.
        momentum: the decay rate of the server optimizer's first moment (beta 1).
        second_momentum: the decay rate of the second moment in ``fedadam`` and ``fedyogi`` (beta 2).
        tau: added to the square root of the second moment. Smaller values make the per-parameter steps more adaptive.
        most_drop: the cluster rolls back to the best model if a new one is worse by more than this, in the metric
            ``rounds.watch``. 1 disables automatic rollback.
        norm_limit: whether a site scales down an update whose norm is far above the others', even if it is honest.
            It needs ``privacy.site_metrics``.
    """

    strategy: StrategyName = "mean"
    attackers: AtLeastZero = 1
    most_samples: Annotated[int, Meta(ge=1, le=MAX_SAMPLES)] = MAX_SAMPLES
    server_learning_rate: Positive | None = None
    momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.9
    second_momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.99
    tau: Annotated[float, Meta(ge=1e-9, le=1)] = 1e-3
    most_drop: Annotated[float, Meta(ge=0, le=1)] = 0.1
    norm_limit: bool | UnsetType = UNSET

    @property
    def spec(self) -> StrategySpec:
        return STRATEGIES[self.strategy]

    @property
    def tolerated_attackers(self) -> int:
        """The number of poisoned updates per round that the strategy tolerates."""
        return self.attackers if self.spec.is_robust else 0

    @property
    def min_updates(self) -> int:
        """The minimum number of updates that the strategy needs to tolerate its attackers. No round closes with fewer.

        A majority must be honest; Krum requires n >= 2f + 3 (Blanchard et al. 2017).
        """
        return 2 * self.tolerated_attackers + self.spec.extra_updates

    @property
    def effective_server_learning_rate(self) -> float:
        """The server learning rate. Defaults to 1 for FedAvgM (as originally published), and to 0.01 otherwise."""
        return self.server_learning_rate or self.spec.server_learning_rate

    @property
    def unused_keys(self) -> tuple[str, ...]:
        """The server optimizer keys that differ from their defaults, but that the strategy ignores."""
        ignored = [key for key in OPTIMIZER_KEYS if key not in self.spec.optimizer_keys]
        defaults = Aggregation()
        return tuple(key for key in ignored if getattr(self, key) != getattr(defaults, key))


class Models(Section, frozen=True):
    """The retention policy for each study's models on this node's disk.

    The best and the newest model are always retained. A rollback can only target a retained model.

    Attributes:
        keep: the number of most recent models to retain; at least 2, the newest model and one rollback target.
        hourly: retain one model per hour, for this many hours.
        daily: retain one model per day, for this many days.
    """

    keep: Annotated[int, Meta(ge=2, le=10_000)] = 8
    hourly: Annotated[int, Meta(ge=0, le=10_000)] = 24
    daily: Annotated[int, Meta(ge=0, le=10_000)] = 30


class Training(Section, frozen=True):
    """Hyperparameters of local training (Adam on mini-batches), the same at every site.

    Attributes:
        proximal: FedProx's mu, the weight of the penalty on the distance to the base model. 0 is FedAvg.
        steps: the number of mini-batches in a round, instead of ``epochs``. A small site repeats its samples, and a
            large one uses a random subset.
        weight_decay: each step shrinks the parameters by this fraction times the learning rate, as in AdamW.
        adam_epsilon: added to the root of Adam's second moment; 1e-8 if unset. Gradients below it take smaller steps.
        input_l1: after each step, the first layer's weights move towards 0 by this value times the learning rate. As in
            the lasso, the weights of useless inputs stay at 0.
        schedule: ``cosine`` lowers the learning rate from round to round, towards 0 after ``rounds.last``.
        warmup_rounds: the learning rate rises linearly, and is reached in this round.
    """

    learning_rate: Positive = 1e-3
    epochs: AtLeastOne = 1
    batch_size: AtLeastOne = 64
    proximal: NonNegative = 0.0
    seed: AtLeastZero = 0
    steps: Annotated[int, Meta(ge=1, le=1_000_000)] | UnsetType = UNSET
    weight_decay: NonNegative | UnsetType = UNSET
    adam_epsilon: Annotated[float, Meta(ge=1e-12, le=1)] | UnsetType = UNSET
    input_l1: NonNegative | UnsetType = UNSET
    schedule: Literal["cosine"] | UnsetType = UNSET
    warmup_rounds: AtLeastOne | UnsetType = UNSET


LOOP_KEYS: tuple[str, ...] = ("steps", "schedule", "warmup_rounds")
"""The optional keys of ``Training`` that the built-in training loop applies, with any optimizer."""
ADAM_KEYS: tuple[str, ...] = ("weight_decay", "adam_epsilon", "input_l1")
"""The optional keys of ``Training`` that the built-in Adam applies."""


class Machine(Section, frozen=True):
    """The resources that training may use on this machine.

    Attributes:
        device: ``auto`` selects the first CUDA device if there is one.
        checkpoint_s: the minimum time between checkpoints, from which training resumes after a restart. 0 disables
            checkpoints.
        hours: the windows of local time in which this site may train, such as ``22:00-06:00`` or
            ``Sat-Sun 00:00-24:00`` (``appliance.common.training_hours``). Empty means always.
        personalization: whether the built-in trainer also trains a local model for each study.
        python: the interpreter for the scripts and Flower apps of bundles; None is the trainer's own.
        workers: the number of threads that decode image files ahead of training and evaluation. With 0, the thread
            that trains decodes them.
        restart_hung: whether the trainer restarts a script or a Flower app that hangs, once for each work.
        allow_unconfined_code: whether a study's code runs at a site with several datasets if nothing can confine it.
    """

    threads: AtLeastOne = 1
    device: Literal["auto", "cpu", "cuda"] = "auto"
    checkpoint_s: NonNegative = 300.0
    hours: tuple[str, ...] = ()
    personalization: bool = True
    python: Path | None = None
    workers: Annotated[int, Meta(ge=0, le=256)] = 0
    restart_hung: bool = True
    allow_unconfined_code: bool = False


SCRIPT_TASK = "script"
"""The task name of a study that each site trains with its own program, through the site API."""
FLOWER_TASK = "flower"
"""The task name of a bundle with a Flower app."""
IMAGE_TASK = "image-classification"
"""The name of the built-in task for a directory of images."""
_DIGITS_TASKS = ("ann", "cnn")
BUILT_IN_TRAINING_TASKS = (*_DIGITS_TASKS, "tabular", IMAGE_TASK)
STATISTICS_TASK = "statistics"
"""The name of the built-in analysis. An installed training task may have the same name."""
SourceName = Literal["digits", "mnist", "table", "images"]
DIRECTORY_DATASET = "directory"
"""The name that commands give a dataset that is a plain directory."""


class TaskSettings(Section, frozen=True):
    """The learning task of a study.

    Attributes:
        name: ``ann`` (the network of Behera et al.), ``cnn``, ``tabular``, ``image-classification``, an installed
            plug-in's name, or ``module:factory``.
        data: the dataset's name, which each site maps to its own data in ``node.toml`` (``[data.NAME]``).
        code: the SHA-256 of a plug-in's source. A site's trainer runs no other code. Built-in tasks need none.
        packages: the required versions of the Python packages that affect the result, by name.
        files: the SHA-256 of each file that the task reads, such as pretrained weights, by its name in the task's
            code directory.
        options: task-specific settings.
        kind: ``analysis`` if the task computes statistics from sums, rather than training a model.
        bundle: the digest of the code that the study carries (``appliance.protocol.bundle``), instead of ``code``.
        requirements: the packages that the code needs, each with the author's version, a range, or "" for any. Unlike
            with ``packages``, a site that has another version still takes part.
        sums: true if the script calls ``federated_sum``, so that the study sums before it trains.
    """

    name: Annotated[str, Meta(min_length=1, max_length=200)] = "ann"
    data: DataName = "digits"
    code: Digest | None = None
    packages: dict[str, str] = {}
    files: dict[str, Digest] = {}
    options: dict[str, Any] = {}
    kind: Literal["analysis"] | UnsetType = UNSET
    bundle: Digest | UnsetType = UNSET
    requirements: dict[str, str] | UnsetType = UNSET
    sums: bool | UnsetType = UNSET

    @property
    def is_built_in(self) -> bool:
        """Whether the task runs only this package's code: no plug-in, bundle or script."""
        if self.code or self.bundle:
            return False
        if self.kind == "analysis":
            return self.name == STATISTICS_TASK
        return self.name in BUILT_IN_TRAINING_TASKS

    @property
    def code_digest(self) -> Digest | None:
        """The digest of the code that the study carries or pins; None if it does neither."""
        return self.bundle or self.code

    @property
    def reads_public_digits(self) -> bool:
        """Whether the task is a built-in one that reads only MNIST or the bundled digits."""
        return self.is_built_in and self.name in _DIGITS_TASKS

    @property
    def has_trees(self) -> bool:
        """Whether the options select gradient-boosted trees. It decides the task's type and the study's kind."""
        return self.name == "tabular" and self.options.get("model") == "trees"

    @property
    def has_lda_layer(self) -> bool:
        return self.name == IMAGE_TASK and self.options.get("last_layer") in ("computed", "lda")

    @property
    def threshold(self) -> float | None:
        """The decision threshold of a built-in classifier; None if it states no valid one."""
        if self.name not in ("tabular", IMAGE_TASK):
            return None  # other code gives its options their meaning
        value = self.options.get("threshold")
        if isinstance(value, float) and 0 < value < 1:
            return value
        return None

    @property
    def has_logarithm_columns(self) -> bool:
        """Whether the column statistics describe the numeric features, and then their signed logarithms."""
        return self.name == "tabular"

    def is_served_by_program(self, fingerprint: str) -> bool:
        """Return whether the task is a script, or an initial model's fingerprint is not the built-in trainer's."""
        return self.name == SCRIPT_TASK or re.search(r" \([0-9a-f]{12}\)$", fingerprint) is None

    def may_know_persons(self, fingerprint: str) -> bool:
        """Return whether the built-in trainer runs the task, and its samples can name their persons."""
        return self.name not in _DIGITS_TASKS and not self.is_served_by_program(fingerprint)

    def has_built_in_fingerprint(self, fingerprint: str) -> bool:
        """Return whether the task is built in, and an initial model's fingerprint has a built-in task's form."""
        # The form is the task's name, one word, and twelve hexadecimal digits in parentheses.
        pattern = re.escape(self.name) + r" \S+ \([0-9a-f]{12}\)"
        return self.is_built_in and re.fullmatch(pattern, fingerprint) is not None


ScriptUnit = Literal["row", "file", "subdirectory", "index"]


class Data(Section, frozen=True):
    """This site's source for a named dataset.

    Attributes:
        source: ``digits`` (bundled), ``mnist`` (a directory with the IDX files in ``MNIST/raw``), ``table`` (CSV,
            Parquet or .xlsx) or ``images`` (a subdirectory for each class). A plug-in may read other formats.
        path: the directory for ``mnist`` and ``images``, the file for ``table``.
        held_out: a separate table or directory of images with the validation set. None holds out some of ``path``.
        shard: the zero-based index of this node's partition, out of ``shards``.
        alpha: the concentration of the Dirichlet distribution over labels for non-IID shards (smaller is more skewed).
            None gives IID shards.
        seed: the seed of the partitioning; must be the same on every node.
        epsilon: the dataset's total privacy budget across all studies; None is unlimited.
        columns: for ``table``, maps a study's column to its name in the file, or to false if the site lacks it.
        values: for ``table``, maps the file's codes in a column to the study's values. For ``images``, the column
            ``class`` maps the names of subdirectories.
        decimal: for ``table``, the decimal mark in columns whose values allow either, such as 38.000. In a study with
            differential privacy, it is the decimal mark of all columns.
        date_format: for ``table``, the ``strptime`` format of dates that are ambiguous or look like numbers.
        sheet: for ``table``, the sheet of a workbook.
        encoding: for ``table``, Python's name of the encoding of CSV files that are not Unicode, such as ``cp1252``.
        scale, offset: for ``table``, by a study's column and then by a unit. A study that expects the column in that
            unit reads ``value * scale + offset``.
        node_config: a Flower app's ``context.node_config``. None of it leaves the site.
        labels: for ``images``, a table with the columns ``file``, ``class`` and optionally ``group``, to which
            ``columns``, ``values``, ``sheet`` and ``encoding`` apply. It replaces the class directories.
        held_out_labels: the table of labels for the directory ``held_out``.
        python: the interpreter of the studies on this dataset. It takes precedence over ``trainer.python``.
        environment: environment variables for the code of those studies. The values may be secrets.
        links: symbolic links in that code's working directory, from a relative name to its target.
        id: the column of the table or of ``labels``, or the array, that identifies the person in every export; false
            if there is none. A private study then protects each person.
        privacy_unit: what a private script protects if no ``id`` names persons: each ``row`` of a table, each ``file``
            or ``subdirectory`` of a directory, or each ``index`` along the first axis of arrays.
    """

    source: SourceName = "digits"
    path: Path | None = None
    held_out: Path | None = None
    shard: AtLeastZero = 0
    shards: AtLeastOne = 1
    alpha: Positive | None = None
    seed: AtLeastZero = 0
    epsilon: Positive | None = None
    columns: dict[str, str | bool] | UnsetType = UNSET
    values: dict[str, dict[str, str | int | float | bool]] | UnsetType = UNSET
    decimal: Literal[".", ","] | UnsetType = UNSET
    date_format: str | UnsetType = UNSET
    node_config: dict[str, str | int | float | bool] | UnsetType = UNSET
    sheet: str | UnsetType = UNSET
    scale: dict[str, dict[str, float]] | UnsetType = UNSET
    offset: dict[str, dict[str, float]] | UnsetType = UNSET
    labels: Path | UnsetType = UNSET
    held_out_labels: Path | UnsetType = UNSET
    python: Path | UnsetType = UNSET
    environment: dict[str, str] | UnsetType = UNSET
    links: dict[str, Path] | UnsetType = UNSET
    id: str | bool | UnsetType = UNSET
    encoding: str | UnsetType = UNSET
    privacy_unit: ScriptUnit | UnsetType = UNSET

    @property
    def paths(self) -> list[Path]:
        """The configured files and directories: the data, its validation set, and their tables of labels."""
        paths = (self.path, self.held_out, self.labels, self.held_out_labels)
        return [path for path in paths if isinstance(path, Path)]

    @property
    def is_plain_directory(self) -> bool:
        """Whether the dataset has a path but no source that reads it, so that only a study's own code can."""
        return self.source == "digits" and self.path is not None

    @property
    def is_bundled(self) -> bool:
        """Whether the dataset is only the public digits of this package, and points a study's code to nothing else."""
        if self.source != "digits" or self.paths:
            return False
        return not (self.links or self.environment or self.node_config)

    @property
    def default_name(self) -> str:
        """The name that ``init`` gives the dataset."""
        return DIRECTORY_DATASET if self.is_plain_directory else self.source

    @property
    def link_targets(self) -> list[Path]:
        return list((self.links or {}).values())

    @property
    def needs_own_process(self) -> bool:
        """Whether a task needs a process that starts with these settings. Libraries read variables only once."""
        return bool(self.python or self.environment)

    def without_process_settings(self) -> "Data":
        """Return these settings without the interpreter and the variables, which don't count as a change of rows."""
        return replace(self, python=UNSET, environment=UNSET)


class Envelopes(Section, frozen=True):
    """Settings for envelopes: messages encrypted with a content key, which is wrapped for one recipient's public key.

    Attributes:
        seal: the scheme that wraps an envelope's content key; must be the same on every node. The hybrid
            ``rsa+mlkem768`` is secure unless both RSA and ML-KEM-768 are broken, which protects traffic recorded today
            against future quantum computers.
        rsa_bits: the size of the leader's RSA key, to which updates are encrypted. The single-use keys for replies and
            the per-round keys that sign blind tokens have 2048 bits.
        key_rounds: the number of rounds after which the leader rotates its key.
        pool: the number of reply keys and token keys that are generated in advance.
        max_message_mib: the size limit for models and mesh messages. None accepts what the studies' models need.
    """

    seal: Literal["rsa", "rsa+mlkem768"] = "rsa"
    rsa_bits: Literal[2048, 3072, 4096] = 3072
    key_rounds: AtLeastOne = 16
    pool: AtLeastOne = 8
    max_message_mib: AtLeastOne | None = None


class Delivery(Section, frozen=True):
    """The delivery of updates. ``mode`` and ``window_s`` hide from the leader which site sent which sealed update.

    Attributes:
        mode: the last peer on the anonymous route sends the envelope to the leader only (``direct``), or to all nodes
            (``broadcast``, as in Behera et al.).
        window_s: once all nodes have finished training, or shortly before the deadline, each update is sent at a random
            time within this window. With 0, it is sent when the round opens, and its timing may reveal its sender.
        compression: the encoding of updates. ``float32`` is lossless. The others quantize the difference to the base
            model: sealed updates with error feedback in the next round, and masked ones with stochastic rounding.
    """

    mode: Literal["direct", "broadcast"] = "direct"
    window_s: NonNegative = 2.0
    compression: Encoding = "float32"

    @property
    def max_summed_sites(self) -> int:
        """The largest number of updates in a secure sum.

        Each update may round up by one step. Together, these steps may take a quarter of the encoding's positive range.
        """
        magnitude_bits = ENCODING_BITS[self.compression] - 1
        return int(2**magnitude_bits) // 4


ExchangeName = Literal["sealed", "sum"]
MIN_UPDATES = 3
"""If a model aggregates only two updates, each of the two sites can derive the other's."""


class Privacy(Section, frozen=True):
    """Secure aggregation and differential privacy settings.

    Attributes:
        exchange: ``sum``: secure aggregation, which hides an update within one sum (docs/concepts/privacy.md).
            ``sealed``: the leader decrypts each update. Every stored study has this key.
        trusted_sites: the sites trust each other, so a round may close with one or two updates.
        colluding: with ``sum``, the number of members that may collude to recover another member's update. One of them
            may be the leader, and may equivocate.
        lying: an obsolete count of Byzantine members, ignored because ``colluding`` covers them. It occurs in studies
            stored by earlier releases.
        epsilon: the differential privacy budget of each privacy unit, for all models of the study; None disables it.
        delta: the delta of (epsilon, delta)-differential privacy.
        site_metrics: with ``sum``, ``shared`` publishes each site's row count, validation metrics and update norm to
            the members, by name. That permits exact weights, norm limits and a vote on the best model.
        sites: the members that take part in the study, and control it; any member if unset.
        site_calibration: with ``site_metrics``, ``shared`` adds each site's calibration and the standard error of its
            AUROC, if the task has two classes.
        min_validation_samples: lowers the number of validation samples that a site needs to share its metrics.
        mechanism: ``dp-sgd`` if a bundled script trains with ``train_private``, and the site's ledger counts its
            ``epsilon``. Without it, a program's epsilon is only what the program reports.
        site_gains: with ``shared``, each site also trains the study's script by itself after the study. It publishes
            the metrics of that model, the global model and its personalized model to the members, by name.
    """

    exchange: ExchangeName = "sum"
    trusted_sites: bool = False
    colluding: Annotated[int, Meta(ge=1, le=1000)] = 1
    lying: Annotated[int, Meta(ge=0, le=1000)] = 0
    epsilon: Positive | None = None
    delta: Annotated[float, Meta(gt=0, lt=1)] = 1e-5
    site_metrics: Literal["shared"] | UnsetType = UNSET
    sites: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=1000)] | UnsetType = UNSET
    site_calibration: Literal["shared"] | UnsetType = UNSET
    min_validation_samples: Annotated[int, Meta(ge=1, le=MIN_VALIDATION_SAMPLES - 1)] | UnsetType = UNSET
    mechanism: Literal["dp-sgd"] | UnsetType = UNSET
    site_gains: Literal["shared"] | UnsetType = UNSET

    @property
    def lowers_validation_minimum(self) -> bool:
        return self.min_validation_samples is not UNSET

    @property
    def validation_minimum(self) -> int:
        """The fewest validation samples whose statistics a site shares."""
        return self.min_validation_samples or MIN_VALIDATION_SAMPLES

    @property
    def shares_site_metrics(self) -> bool:
        return self.site_metrics == "shared"

    @property
    def shares_site_calibration(self) -> bool:
        return self.site_calibration == "shared" and self.shares_site_metrics and self.epsilon is None

    @property
    def shares_site_gains(self) -> bool:
        return self.site_gains == "shared"

    @property
    def hides_row_counts(self) -> bool:
        return self.exchange == "sum" and not self.shares_site_metrics

    @property
    def min_updates(self) -> int:
        """The minimum number of updates that privacy requires. No round closes with fewer."""
        return 1 if self.trusted_sites else max(MIN_UPDATES, self.colluding + 2)

    def threshold(self, members: int, byzantine: int = 0) -> int:
        """Return the Shamir threshold: the number of members needed to unmask a sum. Fewer learn nothing.

        Only one sum per round may be unmasked, because the difference of two sums over different cohorts reveals a
        single update. If consensus tolerates at least ``colluding`` Byzantine nodes, it commits one sum per round, and
        honest members unmask no other. Otherwise an equivocating leader can show different sums to different members,
        and the colluders help to unmask all of them. The threshold then counts the colluders plus a majority of the
        other members, unless every sum includes all updates.
        """
        if self.colluding <= byzantine:
            return self.colluding + 1

        includes_all_updates = self.trusted_sites or self.min_updates >= members
        if includes_all_updates:
            needed = members // 2 + 1
        else:
            needed = (members + self.colluding) // 2 + 1  # the colluders, plus a majority of the other members
        return max(self.colluding + 1, needed)


AcceptPolicy = Literal["ask", "public", "all"]


class StudiesSettings(Section, frozen=True):
    """This site's policy for taking part in studies.

    Attributes:
        accept: ``ask``: only studies that the operator approves. ``all``: every study that a member starts, unless
            it has a bundle. ``public``: like ``all``, but the site may then have only the bundled public data.
        accept_code: whether ``all`` includes studies with a bundle, so that any member can run code at this site.
        code: the directory with the modules of tasks that are not installed as packages.
        first: a study file, which is started automatically if the cluster has never had a study.
        first_optional: whether ``first`` may be missing when the node starts. No study then starts automatically.
    """

    accept: AcceptPolicy = "ask"
    code: Path | None = None
    first: Path | None = None
    first_optional: bool = False
    accept_code: bool = False


class Operator(Section, frozen=True):
    """The endpoints for operators and monitoring.

    Attributes:
        port: the loopback port for the console and the read-only API.
        metrics: an address such as ``0.0.0.0:9464``, which serves only /metrics and /healthz.
    """

    port: Port = 7002
    metrics: _HostPort | None = None


class Logging(Section, frozen=True):
    """Settings for logging to standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
