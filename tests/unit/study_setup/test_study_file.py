"""Parsing and rendering study files: an error is one line with the file, the key and the allowed values."""

import contextlib
import tomllib
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from appliance.common.errors import ConfigurationError, OperatorError
from appliance.protocol.settings import Aggregation, Delivery, Privacy, Rounds, StrategyName, TaskSettings, Training
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.study_validation import find_initial_error, find_study_error
from appliance.study_setup.start_rules import ANY_CLUSTER, validate_initial_model, validate_start
from appliance.study_setup.study_file import (
    load_study,
    parse_study,
    read_initial_model,
    render_study,
    study_from_mapping,
)

OPTIONS_ERROR = "task.options: must hold "


def _aggregation(text: str) -> Aggregation:
    return parse_study(f'name = "s"\n[aggregation]\n{text}', "").aggregation


def test_omitted_keys_take_their_defaults() -> None:
    assert parse_study('name = "digits"', "s.toml") == Study("digits")
    study = parse_study(
        """
name = "mortgages"
description = "Which applications will be refused?"
[task]
name = "tabular"
data = "mortgages"
options = { label = "refused" }
[rounds]
last = 50
patience = 5
watch = "auroc"
""",
        "s.toml",
    )
    assert study.task == TaskSettings("tabular", "mortgages", options={"label": "refused", "calibrate": True})
    assert study.rounds == Rounds(last=50, patience=5, watch="auroc")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "name: is missing"),
        ('name = "Two words"', "name: a name is 1 to 63 lowercase letters, digits, dots, hyphens and underscores"),
        ("name = 1", "name: must be a quoted string, but is an integer"),
        ('name = "s"\ndescripton = "x"', "descripton: unknown key; did you mean description?"),
        ('name = "s"\n[rounds]\nqorum = 2', "rounds.qorum: unknown key; did you mean quorum?"),
        ('name = "s"\n[rounds]\nquorum = 0', "rounds.quorum: must be an integer >= 1"),
        ('name = "s"\n[rounds]\nlast = 1.5', "rounds.last: must be an integer, but is a number"),
        ('name = "s"\n[rounds]\ndeadline_s = nan', "rounds.deadline_s: must be a number > 0.0"),
        ('name = "s"\n[rounds]\ndeadline_s = inf', "rounds.deadline_s: must be a number <= 1000000000.0"),
        (
            'name = "s"\n[rounds]\nwatch = "acuracy"',
            "rounds.watch: acuracy is not one of accuracy, f1, auroc, average_precision, loss, R2, absolute error, "
            "RMSE, share in range; ",
        ),
        (
            'name = "s"\n[rounds]\nwatch = "loss"\nbetter = "higher"',
            "rounds.better: has no effect on loss; remove this key",
        ),
        (
            'name = "s"\n[training]\nthreads = 2',
            "training.threads: unknown key; allowed keys: learning_rate, epochs, ",
        ),
        (
            'name = "s"\n[training]\nseed = 9223372036854775808',
            "training.seed: must be an integer <= 92233720368547",
        ),
        ('name = "s"\n[task]\nname = 3', "task.name: must be a quoted string, but is an integer"),
        ('name = "s"\n[task]\ncode = "1f3a"', 'task.code: must be "sha256:" followed by 64 '),
        ('name = "s"\n[task.files]\nw = "1f3a"', 'task.files.w: must be "sha256:" followed by 64 '),
        ('name = "s"\n[task.packages]\ntorch = 2', "task.packages.torch: must be a quoted string, but is an integer"),
        ('name = "s"\n[task.options]\nsince = 2024-01-31', OPTIONS_ERROR),
        ('name = "s"\n[task.options]\nmost = inf', OPTIONS_ERROR),
        ('name = "s"\n[task.options]\nmost = 0xffffffffffffffffffff', OPTIONS_ERROR),
        # Recent patch releases of tomllib reject a key of more than 1,000 parts themselves.
        pytest.param(f'name = "s"\n[task.options]\na{".a" * 990} = 1', OPTIONS_ERROR, id="deep-options"),
        pytest.param(
            f'name = "s"\n[task.options]\nnote = "{"x" * 17_000}"',
            "is longer than 16 KiB",
            id="too-long",
        ),
        ('name = "s"\n[aggregation]\nattackers = -1', "aggregation.attackers: must be an integer >= 0"),
        (
            'name = "s"\nprivacy.exchange = "sealed"\n[aggregation]\nattackers = 0\nstrategy = "krum"',
            "aggregation.attackers: must be at least 1",
        ),
        ('name = "s"\n[aggregation]\nmomentum = 1', "aggregation.momentum: must be a number < 1.0"),
        ('name = "s"\n[aggregation]\ntau = 0', "aggregation.tau: must be a number >= 1e-09"),
        ('name = "s"\n[aggregation]\nmost_drop = 1.5', "aggregation.most_drop: must be a number <= 1.0"),
        (
            'name = "s"\n[aggregation]\nmomentum = 0.5',
            "aggregation.momentum: has no effect on mean",
        ),
        (
            'name = "s"\n[aggregation]\nstrategy = "fedavgm"\ntau = 0.1',
            "aggregation.tau: has no effect on fedavgm",
        ),
        (
            'name = "s"\nprivacy.exchange = "sealed"\n[rounds]\nquorum = 2\n[aggregation]\nstrategy = "median"',
            "rounds.quorum: is 2, and median needs 3 updates",
        ),
        (
            'name = "s"\n[rounds]\nlast = 0',
            "initial: is missing; with rounds.last = 0 ",
        ),
        (
            'name = "s"\n[privacy]\nepsilon = 3',
            "rounds.last: is missing; with privacy.epsilon ",
        ),
        (
            'name = "s"\n[rounds]\nlast = 5\nwatch = "auroc"\n[privacy]\nepsilon = 3',
            "rounds.watch: with privacy.epsilon ",
        ),
    ],
)
def test_invalid_study_gives_one_line_error_with_key(text: str, problem: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        parse_study(text, "s.toml")
    assert str(raised.value).startswith(f"s.toml: {problem}")
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("study", "problem"),
    [
        (
            Study("s", rounds=Rounds(quorum=4)),
            "rounds.quorum: a round needs 4 updates, and the cluster has only 3 members",
        ),
        (
            Study("s", aggregation=Aggregation("krum"), privacy=Privacy("sealed")),
            "aggregation.strategy: a round needs 5 updates, and the cluster has only 3 members",
        ),
        (Study("s", aggregation=Aggregation("median"), privacy=Privacy("sealed")), ""),
        (
            Study("s", privacy=Privacy("sum", colluding=2)),
            "privacy: a round needs 4 updates, and the cluster has only 3 members: with fewer, one site could "
            "derive another's update. If the sites trust each other, set privacy.trusted_sites = true",
        ),
        (
            Study("s", privacy=Privacy("sum", trusted_sites=True, colluding=3)),
            "privacy.colluding: unmasking a sum needs 4 members, and the cluster has only 3; lower privacy.colluding",
        ),
    ],
)
def test_study_is_rejected_if_cluster_has_too_few_members(study: Study, problem: str) -> None:
    assert find_study_error(study, members=3) == problem
    assert find_study_error(study) == ""


def test_sum_on_one_node_names_sealed() -> None:
    study = Study("s", privacy=Privacy("sum", trusted_sites=True))
    assert find_study_error(study, members=1).endswith('set privacy.exchange = "sealed"')
    assert find_study_error(Study("s", privacy=Privacy("sealed", trusted_sites=True)), members=1) == ""


def _model_of(size: int) -> InitialModel:
    return InitialModel(digest="sha256:" + "0" * 64, task="", model_bytes=size)


@pytest.mark.parametrize(("strategy", "size"), [("mean", 2**32 - 4096), ("fedadam", 1_500_000_000)])
def test_sealed_study_whose_messages_reach_4_gib_does_not_start(strategy: StrategyName, size: int) -> None:
    study = Study("s", aggregation=Aggregation(strategy), privacy=Privacy("sealed"))
    with pytest.raises(OperatorError, match='exchange = "sum"'):
        validate_initial_model(study, _model_of(size))
    assert find_initial_error(study, _model_of(size)) == "", "a stored entry must still replay"


@pytest.mark.parametrize(
    ("study", "size"),
    [
        (Study("s"), 4_200_000_000),
        (Study("s", privacy=Privacy("sum")), 30_000_000_000),
        (Study("s", initial="model.safetensors", rounds=Rounds(last=0)), 30_000_000_000),
    ],
)
def test_large_model_starts_if_it_fits_or_is_not_sealed(study: Study, size: int) -> None:
    validate_initial_model(study, _model_of(size))


SEALED_WARNING = "privacy.exchange is not set and defaults to sealed: the aggregator can read every site's update. "


def test_unset_exchange_means_secure_aggregation():
    implicit, explicit = (parse_study(f'name = "s"\n{text}', "") for text in ("", 'privacy.exchange = "sum"'))
    assert implicit.digest == explicit.digest
    assert study_from_mapping({"name": "s"}) == explicit


@pytest.mark.parametrize(
    ("text", "members"),
    [
        ('aggregation.strategy = "median"', 5),
        ("delivery.window_s = 0", 3),
        ('delivery = { mode = "broadcast", compression = "int8" }', 3),
        ("privacy.trusted_sites = true", 1),
    ],
)
def test_error_names_the_other_exchange_if_the_study_rules_out_a_sum(text, members):
    content = tomllib.loads(f'name = "s"\n{text}')
    study = msgspec.convert(content, Study)
    assert 'privacy.exchange = "sealed"' in find_study_error(study, members)
    assert not find_study_error(replace(study, privacy=replace(study.privacy, exchange="sealed")), members)


@pytest.mark.parametrize(("spelling", "starts"), [("lda", False), ("computed", True)])
def test_last_layer_is_computed_with_either_spelling_but_only_the_chosen_one_starts(spelling, starts):
    task = TaskSettings("image-classification", options={"classes": ["a", "b"], "last_layer": spelling})
    study = Study("s", task=task)
    assert study.computes_last_layer
    with contextlib.nullcontext() if starts else pytest.raises(OperatorError, match="last_layer"):
        validate_start(study, ANY_CLUSTER)


def test_stored_sealed_study_keeps_its_digest():
    """Approvals and privacy ledgers are keyed by this digest."""
    study = parse_study('name = "s"\nprivacy.exchange = "sealed"', "")
    assert study.digest == "sha256:f4835a45a2ae0ab5185c234bca5b174c2fff695b0222c31701ca82fb6155ab13"


def test_evaluation_only_study_rejects_untrained_tabular_model() -> None:
    evaluation_only = Study("s", initial="m", rounds=Rounds(last=0))
    assert find_initial_error(evaluation_only, InitialModel("", columns=2)).startswith(
        "initial: this model is untrained"
    )
    assert find_initial_error(evaluation_only, InitialModel("")) == ""
    continued = Study("s", initial="m")
    assert find_initial_error(continued, InitialModel("", columns=2)) == ""


@pytest.mark.parametrize(
    ("strategy", "updates"), [("mean", 3), ("median", 3), ("trimmed-mean", 3), ("norm-clipping", 3), ("krum", 5)]
)
def test_updates_needed_is_at_least_strategy_minimum(strategy: StrategyName, updates: int) -> None:
    assert Study("s", aggregation=Aggregation(strategy)).updates_needed(3) == updates


def test_server_optimizers_have_defaults_and_accept_their_keys() -> None:
    assert (
        _aggregation('strategy = "fedavgm"\nmomentum = 0\nserver_learning_rate = 0.5').effective_server_learning_rate
        == 0.5
    )
    adam = _aggregation('strategy = "fedadam"')
    assert (adam.effective_server_learning_rate, adam.momentum, adam.second_momentum, adam.tau) == (
        0.01,
        0.9,
        0.99,
        1e-3,
    )
    assert _aggregation('strategy = "fedyogi"\nsecond_momentum = 0.999\ntau = 0.01\nmomentum = 0.8').unused_keys == ()


def test_unreadable_study_file_is_named_in_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"none.toml: .*No such file"):
        load_study(tmp_path / "none.toml")
    (tmp_path / "latin").write_bytes(b'name = "n\xe9"')
    with pytest.raises(ConfigurationError, match=r"latin: .*not UTF-8"):
        load_study(tmp_path / "latin")


def test_study_file_with_bom_and_crlf_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "s.toml").write_text('name = "s"\r\n', encoding="utf-8-sig")
    assert load_study(tmp_path / "s.toml") == Study("s")


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ('label = "a"\nClasses = ["x", "y"]', "Classes: unknown key; did you mean classes?"),
        ('label = "a"\nclasses = ["x"]', "classes: has 1 entries; at least 2 are needed"),
        ('label = "a"\nclasses = [0, 1]\ncategories = { b = 5000 }', "categories.b: must be an integer <= 4096"),
        ('"la\\u001bbel" = "a"', r"la\x1bbel: unknown key; did you mean label?"),
    ],
)
def test_tabular_options_are_validated_on_load(tmp_path: Path, options: str, problem: str) -> None:
    file = tmp_path / "s.toml"
    file.write_text(f'name = "s"\n[task]\nname = "tabular"\n[task.options]\n{options}')
    with pytest.raises(ConfigurationError) as raised:
        load_study(file)
    assert str(raised.value) == f"{file}: task.options.{problem}"


def test_initial_model_is_read_relative_to_study_file_unless_it_names_a_study(tmp_path: Path) -> None:
    (tmp_path / "model").write_bytes(b"weights")
    assert read_initial_model(Study("s", initial="model"), tmp_path)[:] == b"weights"
    assert read_initial_model(Study("s", initial="study:other"), tmp_path) is None
    assert read_initial_model(Study("s"), tmp_path) is None
    with pytest.raises(ConfigurationError, match=f"^initial: {tmp_path / 'none'} can't be read"):
        read_initial_model(Study("s", initial="none"), tmp_path)


TEXTS = st.text(st.characters(codec="utf-8"), max_size=20)
NAMES = st.from_regex(r"[a-z0-9][a-z0-9._-]{0,62}", fullmatch=True)
NUMBERS = st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False, allow_infinity=False)
DIGESTS = st.from_regex(r"sha256:[0-9a-f]{64}", fullmatch=True)
COUNTS = st.none() | st.integers(1, 2**63 - 1)
OPTION: st.SearchStrategy[Any] = st.recursive(
    TEXTS | NUMBERS | st.booleans(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)
STUDIES = st.builds(
    Study,
    name=NAMES,
    description=TEXTS,
    initial=st.none() | TEXTS.filter(bool),
    task=st.builds(
        TaskSettings,
        name=TEXTS.filter(bool),
        data=NAMES,
        code=st.none() | DIGESTS,
        packages=st.dictionaries(TEXTS, TEXTS, max_size=3),
        files=st.dictionaries(TEXTS, DIGESTS, max_size=3),
        options=st.dictionaries(TEXTS, OPTION, max_size=3),
    ),
    training=st.builds(Training, learning_rate=st.floats(1e-9, 1e9), epochs=st.integers(1, 100)),
    rounds=st.builds(Rounds, last=COUNTS, patience=COUNTS, quorum=COUNTS, interval_s=st.floats(0, 1e9)),
    aggregation=st.just(Aggregation()) | st.just(Aggregation("fedadam", momentum=0.5)),
    delivery=st.builds(Delivery, compression=st.sampled_from(["float32", "int8"])),
)


@pytest.mark.slow
@given(STUDIES)
def test_study_and_digest_round_trip_through_toml_msgpack_and_json(study: Study) -> None:
    """The study that an operator approves is therefore the one that the trainer runs."""
    for decoded in (
        parse_study(render_study(study), "s.toml"),
        msgspec.msgpack.decode(msgspec.msgpack.encode(study), type=Study),
        msgspec.json.decode(msgspec.json.encode(study), type=Study),
    ):
        assert decoded == study
        assert decoded.digest == study.digest
