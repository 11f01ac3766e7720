"""A study file: what it says is read, and a mistake in it is the file, the key and what is allowed, in one sentence."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as some

from appliance.common.errors import ConfigurationError
from appliance.common.settings import Aggregation, Delivery, Privacy, Rounds, StrategyName, TaskSettings, Training
from appliance.common.study import InitialModel, Study, find_initial_model_error, find_study_error
from appliance.config.study_file import (
    load_study,
    load_study_with_warning,
    parse_study,
    read_initial_model,
    render_study,
)

OPTIONS = "task.options: must hold texts, numbers, true, false, and lists and tables of them, 8 in one another at most"


def _aggregation(text: str) -> Aggregation:
    return parse_study(f'name = "s"\n[aggregation]\n{text}', "").aggregation


def test_a_file_says_only_what_is_not_at_its_default() -> None:
    assert parse_study('name = "digits"', "s.toml") == Study("digits")
    whole = parse_study(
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
    assert whole.task == TaskSettings("tabular", "mortgages", options={"label": "refused"})
    assert whole.rounds == Rounds(last=50, patience=5, watch="auroc")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "name: is missing"),
        ('name = "Two words"', "name: a name is 1 to 63 small letters, digits, dots, hyphens and underlines"),
        ("name = 1", "name: must be a text in quotes, and is a whole number"),
        ('name = "s"\ndescripton = "x"', "descripton: not a known key; did you mean description?"),
        ('name = "s"\n[rounds]\nqorum = 2', "rounds.qorum: not a known key; did you mean quorum?"),
        ('name = "s"\n[rounds]\nquorum = 0', "rounds.quorum: must be a whole number >= 1"),
        ('name = "s"\n[rounds]\nlast = 1.5', "rounds.last: must be a whole number, and is a number"),
        ('name = "s"\n[rounds]\ndeadline_s = nan', "rounds.deadline_s: must be a number > 0.0"),
        ('name = "s"\n[rounds]\ndeadline_s = inf', "rounds.deadline_s: must be a number <= 1000000000.0"),
        (
            'name = "s"\n[rounds]\nwatch = "acuracy"',
            "rounds.watch: acuracy is not one of accuracy, f1, auroc, average_precision, loss, R2, absolute error, "
            "RMSE, share in range; if it is the task's own metric, say which way is better: rounds.better = ",
        ),
        (
            'name = "s"\n[rounds]\nwatch = "loss"\nbetter = "higher"',
            "rounds.better: has no effect on loss; remove this key",
        ),
        (
            'name = "s"\n[training]\nthreads = 2',
            "training.threads: not a known key; allowed are learning_rate, epochs, ",
        ),
        (
            'name = "s"\n[training]\nseed = 9223372036854775808',
            "training.seed: must be a whole number <= 92233720368547",
        ),
        ('name = "s"\n[task]\nname = 3', "task.name: must be a text in quotes, and is a whole number"),
        ('name = "s"\n[task]\ncode = "1f3a"', 'task.code: must be "sha256:" and 64 digits or letters from a to f'),
        (
            'name = "s"\n[task.files]\nw = "1f3a"',
            'task.files.w: must be "sha256:" and 64 digits or letters from a to f',
        ),
        ('name = "s"\n[task.packages]\ntorch = 2', "task.packages.torch: must be a text in quotes, and is a whole num"),
        ('name = "s"\n[task.options]\nsince = 2024-01-31', f"{OPTIONS}; a date is a text in quotes"),
        ('name = "s"\n[task.options]\nmost = inf', OPTIONS),
        ('name = "s"\n[task.options]\nmost = 0xffffffffffffffffffff', OPTIONS),
        # The tomllib of recent patch releases refuses a key of more than 1,000 parts itself.
        pytest.param(f'name = "s"\n[task.options]\na{".a" * 990} = 1', OPTIONS, id="deep-options"),
        pytest.param(
            f'name = "s"\n[task.options]\nnote = "{"x" * 17_000}"',
            "is longer than 16 KiB: every member keeps it in its log; shorten task.options",
            id="too-long",
        ),
        ('name = "s"\n[aggregation]\nattackers = 0', "aggregation.attackers: must be a whole number >= 1"),
        ('name = "s"\n[aggregation]\nmomentum = 1', "aggregation.momentum: must be a number < 1.0"),
        ('name = "s"\n[aggregation]\ntau = 0', "aggregation.tau: must be a number >= 1e-09"),
        ('name = "s"\n[aggregation]\nmost_drop = 1.5', "aggregation.most_drop: must be a number <= 1.0"),
        (
            'name = "s"\n[aggregation]\nmomentum = 0.5',
            "aggregation.momentum: has no effect on mean: remove it, or change the strategy",
        ),
        (
            'name = "s"\n[aggregation]\nstrategy = "fedavgm"\ntau = 0.1',
            "aggregation.tau: has no effect on fedavgm: remove it, or change the strategy",
        ),
        (
            'name = "s"\n[rounds]\nquorum = 2\n[aggregation]\nstrategy = "median"',
            "rounds.quorum: is 2, and median needs 3 updates to bear aggregation.attackers (1)",
        ),
        (
            'name = "s"\n[rounds]\nlast = 0',
            "initial: is missing; with rounds.last = 0 the sites only judge a finished model: name its safetensors ",
        ),
        (
            'name = "s"\n[privacy]\nepsilon = 3',
            "rounds.last: is missing; with privacy.epsilon the noise follows from the number of rounds",
        ),
        (
            'name = "s"\n[rounds]\nlast = 5\nwatch = "auroc"\n[privacy]\nepsilon = 3',
            "rounds.watch: with privacy.epsilon the sites tell only accuracy and loss; choose one of them",
        ),
    ],
)
def test_a_mistake_is_one_sentence(text: str, problem: str) -> None:
    with pytest.raises(ConfigurationError) as refusal:
        parse_study(text, "s.toml")
    assert str(refusal.value).startswith(f"s.toml: {problem}")
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize(
    ("study", "problem"),
    [
        (
            Study("s", rounds=Rounds(quorum=4)),
            "rounds.quorum: a round needs 4 updates, and the cluster has only 3 members",
        ),
        (
            Study("s", aggregation=Aggregation("krum")),
            "aggregation.strategy: a round needs 5 updates, and the cluster has only 3 members",
        ),
        (Study("s", aggregation=Aggregation("median")), ""),
        (
            Study("s", privacy=Privacy("sum", colluding=2)),
            "privacy: a round needs 4 updates, and the cluster has only 3 members: with fewer, one site could "
            "calculate another's update. If the sites trust each other, say so: privacy.trusted_sites = true",
        ),
        (
            Study("s", privacy=Privacy("sum", trusted_sites=True, colluding=3)),
            "privacy.colluding: to open a sum, 4 members must help, and the cluster has only 3; lower "
            "privacy.colluding",
        ),
    ],
)
def test_a_small_cluster_can_not_do_every_study(study: Study, problem: str) -> None:
    assert find_study_error(study, members=3) == problem
    assert find_study_error(study) == ""


SEALED = """privacy.exchange is missing, so it is sealed: each leader reads every site's update. """
HIDES = f'{SEALED}exchange = "sum" hides them.'


@pytest.mark.parametrize(
    ("text", "members", "notice"),
    [
        ("", 3, HIDES),
        ("[privacy]\nepsilon = 3\n[rounds]\nlast = 5", 3, HIDES),
        ('aggregation.strategy = "fedadam"', 5, HIDES),
        ("delivery.window_s = 0", 3, f'{SEALED}exchange = "sum" hides them, without the section [delivery].'),
        ('privacy.exchange = "sealed"', 3, ""),
        ('privacy.exchange = "sum"', 3, ""),
        ('aggregation.strategy = "median"', 5, ""),
        ("privacy.trusted_sites = true", 2, ""),
    ],
)
def test_who_does_not_choose_an_exchange_is_told_what_that_means(
    tmp_path: Path, text: str, members: int, notice: str
) -> None:
    file = tmp_path / "s.toml"
    file.write_text(f'name = "s"\n{text}', encoding="utf-8-sig")
    study, said = load_study_with_warning(file, members)
    assert said == notice
    assert study == load_study(file)


def test_a_study_without_an_exchange_is_the_sealed_one_for_ever() -> None:
    """Approvals and privacy accounts are filed under this digest."""
    silent, written = (parse_study(f'name = "s"\n{text}', "") for text in ("", 'privacy.exchange = "sealed"'))
    assert silent.privacy.exchange == "sealed"
    assert silent.digest == written.digest
    assert silent.digest == "sha256:f4835a45a2ae0ab5185c234bca5b174c2fff695b0222c31701ca82fb6155ab13"


def test_a_model_that_knows_nothing_of_its_columns_can_not_be_judged() -> None:
    only_judges = Study("s", initial="m", rounds=Rounds(last=0))
    assert find_initial_model_error(only_judges, InitialModel("", columns=2)).startswith(
        "initial: nobody has trained this"
    )
    assert find_initial_model_error(only_judges, InitialModel("")) == ""
    assert find_initial_model_error(Study("s", initial="m"), InitialModel("", columns=2)) == ""


@pytest.mark.parametrize(
    ("strategy", "updates"), [("mean", 3), ("median", 3), ("trimmed-mean", 3), ("norm-clipping", 3), ("krum", 5)]
)
def test_a_round_never_needs_fewer_updates_than_the_strategy(strategy: StrategyName, updates: int) -> None:
    assert Study("s", aggregation=Aggregation(strategy)).updates_needed(3) == updates


def test_server_optimizers_have_defaults_and_take_their_keys() -> None:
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


def test_a_file_that_can_not_be_read_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"none.toml: can't be read .No such file or directory"):
        load_study(tmp_path / "none.toml")
    (tmp_path / "latin").write_bytes(b'name = "n\xe9"')
    with pytest.raises(ConfigurationError, match="latin: is not UTF-8 text"):
        load_study(tmp_path / "latin")


def test_a_file_of_windows_is_read(tmp_path: Path) -> None:
    (tmp_path / "s.toml").write_text('name = "s"\r\n', encoding="utf-8-sig")
    assert load_study(tmp_path / "s.toml") == Study("s")


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ('label = "a"\nClasses = ["x", "y"]', "Classes: not a known key; did you mean classes?"),
        ('label = "a"\nclasses = ["x"]', "classes: has 1 entries; at least 2 are needed"),
        ('label = "a"\nclasses = [0, 1]\ncategories = { b = 5000 }', "categories.b: must be a whole number <= 4096"),
        ('"la\\u001bbel" = "a"', r"la\x1bbel: not a known key; did you mean label?"),
    ],
)
def test_the_options_of_a_table_are_checked_at_once(tmp_path: Path, options: str, problem: str) -> None:
    file = tmp_path / "s.toml"
    file.write_text(f'name = "s"\n[task]\nname = "tabular"\n[task.options]\n{options}')
    with pytest.raises(ConfigurationError) as refusal:
        load_study(file)
    assert str(refusal.value) == f"{file}: task.options.{problem}"


def test_the_model_to_begin_with_lies_beside_the_file_or_in_another_study(tmp_path: Path) -> None:
    (tmp_path / "model").write_bytes(b"weights")
    assert read_initial_model(Study("s", initial="model"), tmp_path) == b"weights"
    assert read_initial_model(Study("s", initial="study:other"), tmp_path) is None
    assert read_initial_model(Study("s"), tmp_path) is None
    with pytest.raises(ConfigurationError, match=f"^initial: {tmp_path / 'none'} can't be read"):
        read_initial_model(Study("s", initial="none"), tmp_path)


TEXTS = some.text(some.characters(codec="utf-8"), max_size=20)
NAMES = some.from_regex(r"[a-z0-9][a-z0-9._-]{0,62}", fullmatch=True)
NUMBERS = some.integers(-(2**63), 2**63 - 1) | some.floats(allow_nan=False, allow_infinity=False)
DIGESTS = some.from_regex(r"sha256:[0-9a-f]{64}", fullmatch=True)
COUNTS = some.none() | some.integers(1, 2**63 - 1)
OPTION: some.SearchStrategy[Any] = some.recursive(
    TEXTS | NUMBERS | some.booleans(),
    lambda inner: some.lists(inner, max_size=3) | some.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)
STUDIES = some.builds(
    Study,
    name=NAMES,
    description=TEXTS,
    initial=some.none() | TEXTS.filter(bool),
    task=some.builds(
        TaskSettings,
        name=TEXTS.filter(bool),
        data=NAMES,
        code=some.none() | DIGESTS,
        packages=some.dictionaries(TEXTS, TEXTS, max_size=3),
        files=some.dictionaries(TEXTS, DIGESTS, max_size=3),
        options=some.dictionaries(TEXTS, OPTION, max_size=3),
    ),
    training=some.builds(Training, learning_rate=some.floats(1e-9, 1e9), epochs=some.integers(1, 100)),
    rounds=some.builds(Rounds, last=COUNTS, patience=COUNTS, quorum=COUNTS, interval_s=some.floats(0, 1e9)),
    aggregation=some.just(Aggregation()) | some.just(Aggregation("fedadam", momentum=0.5)),
    delivery=some.builds(Delivery, compression=some.sampled_from(["float32", "int8"])),
)


@given(STUDIES)
def test_a_study_is_the_same_in_its_file_in_the_log_and_at_the_trainer(study: Study) -> None:
    """So whoever approves what a node shows approves what the trainer will be asked for."""
    for again in (
        parse_study(render_study(study), "s.toml"),
        msgspec.msgpack.decode(msgspec.msgpack.encode(study), type=Study),
        msgspec.json.decode(msgspec.json.encode(study), type=Study),
    ):
        assert again == study
        assert again.digest == study.digest
