"""Changes every key for every type of task: the model changes, or the key is named, or ``EXEMPT`` has the reason."""

from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest
from safetensors.torch import save_file

from appliance.analysis.statistics.option_parsing import _Content as StatisticsOptions
from appliance.common.ids import compute_digest
from appliance.protocol.settings import ADAM_KEYS, LOOP_KEYS, Training
from appliance.protocol.study import Study
from appliance.protocol.tree_settings import TreeSettings
from appliance.study_setup.key_notices import find_key_notices
from appliance.task_types.flower_app import FlowerApp
from appliance.task_types.image_options import ImageOptions, parse_image_options
from appliance.task_types.registry import TASK_TYPES, task_type
from appliance.task_types.tabular_options import Options, Split
from appliance.tensors.seeding import seeded
from appliance.trainer.images.network import build_network
from tests.results.small_studies import (
    CONFIG,
    MAX_SITES,
    NODES,
    TASKS,
    TRAINED,
    build_study,
    run,
    simulate,
    simulate_once,
    workspace,
    write_study,
)

EXEMPT = {
    "names or describes the study": ("name", "description"),
    "selects the type of task, or each site's dataset": ("task.name", "task.kind", "task.data"),
    "decides how long a round waits": ("rounds.max_training_s",),
    "decides when a round runs": ("trial", "rounds.interval_s", "rounds.deadline_s", "rounds.grace_s"),
    "decides how an update travels": ("delivery.mode", "delivery.window_s"),
    "matters when sites are absent or collude": ("rounds.quorum", "privacy.trusted_sites", "privacy.colluding"),
    "matters when a model gets worse": ("rounds.watch", "rounds.patience", "aggregation.most_drop"),
    "matters for incomplete or irregular tables": ("task.options.optional",),
    "is accepted from stored studies, and ignored": ("task.options.reader",),
    "changes only the predicted class; see test_threshold.py": ("task.options.threshold",),
    "gives only notices; see test_package_versions.py": ("task.requirements",),
    "turns an error into a count": ("task.options.unlisted",),
    "matters when a site lacks the group column": ("task.options.split.fallback",),
    "matters when a site has few validation samples": ("privacy.min_validation_samples",),
    "needs a script that calls train_private": ("privacy.mechanism",),
    "needs a script that calls federated_sum": ("task.sums",),
    "continues another study": ("amends",),
    "changes only figures": ("task.options.labels", "privacy.site_calibration", "privacy.site_gains", "rounds.rows"),
}
EXEMPT_KEYS = {key for keys in EXEMPT.values() for key in keys}


@dataclass(frozen=True)
class Change:
    """Another value for a key. Both the changed and the unchanged study have the settings in ``given``."""

    key: str
    value: object
    given: dict = field(default_factory=dict)
    sites: int = NODES


OTHER_DIGEST = compute_digest(b"other")
SUM = {"privacy.exchange": "sum"}
PRIVATE = {"privacy.epsilon": 8.0}
FEDADAM = {"aggregation.strategy": "fedadam"}
STUDY_CHANGES = [
    Change("initial", TRAINED),
    Change("task.code", OTHER_DIGEST),
    Change("task.bundle", OTHER_DIGEST),
    Change("task.packages", {"numpy": "0.1"}),
    Change("task.files", {"missing.bin": OTHER_DIGEST}),
    Change("training.learning_rate", 0.02),
    Change("training.epochs", 2),
    Change("training.batch_size", 16),
    Change("training.proximal", 10.0, given={"training.epochs": 2}),  # the first step has no penalty
    Change("training.seed", 1),
    Change("training.steps", 9),
    Change("training.weight_decay", 1.0),
    Change("training.adam_epsilon", 0.01),
    Change("training.input_l1", 0.5),
    Change("training.schedule", "cosine"),
    Change("training.warmup_rounds", 3),
    Change("rounds.last", 1),
    Change("rounds.better", "higher"),
    Change("rounds.validation_only", ["node2"], given=SUM),
    Change("aggregation.strategy", "fedadam"),
    Change("aggregation.attackers", 2),
    Change("aggregation.attackers", 2, given=SUM),
    Change("aggregation.attackers", 2, given={"aggregation.strategy": "trimmed-mean"}, sites=MAX_SITES),
    Change("aggregation.norm_limit", True),
    Change("aggregation.most_samples", 20, given=SUM),
    Change("aggregation.most_drop", 0.01),
    Change("aggregation.server_learning_rate", 0.005, given=FEDADAM),
    Change("aggregation.momentum", 0.5),
    Change("aggregation.momentum", 0.5, given=FEDADAM),
    Change("aggregation.second_momentum", 0.5, given=FEDADAM),
    Change("aggregation.tau", 0.1, given=FEDADAM),
    Change("delivery.compression", "int8"),
    Change("delivery.compression", "int8", given=SUM),
    Change("privacy.exchange", "sealed", given=SUM),
    Change("privacy.colluding", 2),
    Change("privacy.lying", 1),
    Change("privacy.epsilon", 8.0),
    Change("privacy.epsilon", 4.0, given=PRIVATE),
    Change("privacy.delta", 1e-9),
    Change("privacy.delta", 1e-9, given=PRIVATE),
    Change("privacy.site_metrics", "shared", given=SUM),
    Change("privacy.sites", ["node0", "node1"], given={"privacy.trusted_sites": True}),
]
BY_TIME = {"task.options.split.time": "days"}
BY_COLUMNS = {"task.options.split.columns": ["days", "ward"], "task.options.split.copies": "together"}
LISTED = {"task.options.categories": {"ward": ["p", "q"]}}
DERIVED = {"task.options.numbers": ["b", "c"], "task.options.derived": {"c": {"of": "a", "per": 10}}}
TABULAR_CHANGES = [
    Change("task.options.numbers", ["a"]),
    Change("task.options.categories", {"ward": ["p", "q"]}),
    Change("task.options.expect", {"a": {"from": 0}}),
    Change("task.options.hidden", [8]),
    Change("task.options.numeric_bins", 4),
    Change("task.options.initialization", "he"),
    Change("task.options.rows_per_person", 5),
    Change("task.options.single_events", value=True, given={"task.options.rows_per_person": 5}),
    Change("task.options.held_out", 0.4),
    Change("task.options.class_weights", [1, 5]),
    Change("task.options.range", [-1, 1]),
    Change("task.options.split.group", "patient"),
    Change("task.options.split.time", "days"),
    Change("task.options.split.start", 12, given=BY_TIME),
    Change("task.options.split.columns", ["a", "b"]),
    Change("task.options.split.copies", "separate", given=BY_COLUMNS),
    Change("task.options.model", "trees", {"task.options.model": None, "task.options.hidden": None, "rounds.last": 4}),
    Change("task.options.trees.learning_rate", 0.2),
    Change("task.options.trees.max_depth", 1),
    Change("task.options.trees.l2", 100),
    Change("task.options.trees.monotone", {"a": "decreasing"}),
    Change("task.options.unlisted_buckets", 8, given=LISTED),
    Change("task.options.unlisted_buckets", 8, given={"task.options.categories": {"ward": 4}}),
    Change("task.options.calibrate", value=True),
    Change("task.options.where", {"b": {"from": -1}}),
    Change("task.options.derived", {"c": {"of": "a", "transform": "square"}}, given=DERIVED),
]
CLASS_CHANGES = [Change("task.options.label", "z"), Change("task.options.classes", ["yes", "no"])]
REGRESSION_CHANGES = [Change("task.options.label", "days"), Change("task.options.classes", ["no", "yes"])]
WEIGHTS = "weights.safetensors"
IMAGE_CHANGES = [
    Change("task.options.classes", ["b", "a"]),
    Change("task.options.architecture", "mnasnet0_5"),
    Change("task.options.weights", WEIGHTS),
    Change("task.options.freeze", value=True, given={"task.options.weights": WEIGHTS}),
    Change("task.options.batch_norm", "frozen", given={"task.options.weights": WEIGHTS}),
    Change("task.options.size", 20),
    Change("task.options.augment", ["flip"]),
    Change("task.options.bit_depth", 12),
    Change("task.options.held_out", 0.4),
    Change("task.options.group", r"p\d+"),
    Change("task.options.label", "finding"),
    Change("task.options.copies", "together"),
    Change("task.options.last_layer", "computed", given=SUM | {"rounds.last": 3}),
]
STATISTICS_CHANGES = [
    Change("task.options.analyses", [{"method": "count"}]),
    Change("task.options.numbers", ["b"]),
    Change("task.options.per_person", {"id": "ward"}),
    Change("task.options.expect", {"a": {"from": 0}}),
    Change("task.options.categories", {"y": ["no", "yes"]}),
    Change("task.options.where", {"a": {"from": 0}}),
    Change("task.options.derived", {"tens": {"of": "a", "per": 10}}),
]
TASK_CHANGES = {
    "network": TABULAR_CHANGES + CLASS_CHANGES,
    "regression": TABULAR_CHANGES + REGRESSION_CHANGES,
    "trees": [*TABULAR_CHANGES, *CLASS_CHANGES, Change("rounds.last", 4)],
    "images": IMAGE_CHANGES,
    "statistics": STATISTICS_CHANGES,
    "analysis": [Change("task.options", {"column": "b"})],
    "script": [Change("task.options", {"script": "train.py", "column": 1})],
}
OPTIONS = {
    "network": Options,
    "regression": Options,
    "trees": Options,
    "images": ImageOptions,
    "statistics": StatisticsOptions,
}
BUILT_IN_KEYS = tuple(f"training.{name}" for name in ("proximal", *LOOP_KEYS, *ADAM_KEYS))
IGNORED = {
    "trees": ("aggregation.attackers", "aggregation.norm_limit"),
    "custom-fit": BUILT_IN_KEYS,
    "script": (*BUILT_IN_KEYS, "training.batch_size", "training.seed", "privacy.epsilon", "privacy.delta"),
}
"""The keys that these studies ignore, although their notice can't say "has no effect" of every such study."""
KEYS_IN_CI = {
    "regression": ("task.options.range", "task.options.calibrate"),
    "custom-fit": tuple(f"training.{name}" for name in Training.__struct_fields__),
    "digits": ("training.proximal", "task.options"),
    "images": ("task.options.augment",),
    "script": ("privacy.lying",),
    "flower": (),
}
"""These tasks are slow, or of the same type as another, so their other keys are release tests."""


@pytest.fixture(scope="module", autouse=True)
def _workspace(tmp_path_factory):
    with workspace(tmp_path_factory.mktemp("keys")):
        yield


def _keys(struct, prefix=""):
    keys = set()
    for each in msgspec.structs.fields(struct):
        if isinstance(each.default, msgspec.Struct):
            keys |= _keys(each.type, f"{prefix}{each.name}.")
        else:
            keys.add(prefix + each.name)
    return keys


def _changes(task):
    return STUDY_CHANGES + TASK_CHANGES.get(task, [Change("task.options", {"column": 1})])


def _cases():
    for task in TASKS:
        for change in _changes(task):
            is_in_ci = task not in KEYS_IN_CI or change.key in KEYS_IN_CI[task]
            name = "-".join([task, change.key, *change.given])
            yield pytest.param(task, change, id=name, marks=() if is_in_ci else pytest.mark.release)


def _pin_weights():
    file = Path("code", WEIGHTS)
    if not file.exists():
        options = parse_image_options(build_study("images", {}).task)
        with seeded(1):  # not the seed of the study, which gives the same weights without a file
            save_file(build_network(options, None).state_dict(), file)
    return {"task.files": {WEIGHTS: compute_digest(file.read_bytes())}}


def _assert_refusal_names(outcome, keys):
    """A refusal may name the key's whole table, or an option without its table."""
    assert outcome.status == 1, outcome.output
    error = outcome.output.partition("Error: ")[2]
    assert "unknown key" not in error  # a mistake in this file
    names = [key.removeprefix("task.options.") for key in keys]
    tables = [f"{key.rpartition('.')[0]}: " for key in keys if "." in key]
    assert any(name in error for name in names + tables), outcome.output


def test_every_type_of_task_has_a_study_and_declares_its_keys():
    types = [task_type(build_study(task, {}).task) for task in TASKS if task != "flower"]
    assert {type(each) for each in types} | {FlowerApp} == TASK_TYPES

    expected = _keys(Study)
    for options in OPTIONS.values():
        expected |= _keys(options, "task.options.")
    assert {key for each in types for key in each.key_rules()} == expected


@pytest.mark.parametrize("task", TASKS)
def test_every_key_is_changed_or_exempt(task):
    keys = _keys(Study)
    if task in OPTIONS:
        keys |= _keys(OPTIONS[task], "task.options.")
        keys.remove("task.options")
    for table, struct in {"task.options.split": Split, "task.options.trees": TreeSettings}.items():
        if table in keys:
            keys |= _keys(struct, f"{table}.")
            keys.remove(table)

    assert keys - {change.key for change in _changes(task)} - EXEMPT_KEYS == set()


@pytest.mark.release
@pytest.mark.parametrize(
    ("task", "given"), [("network", PRIVATE), ("network", SUM | {"delivery.compression": "int8"}), ("trees", SUM)]
)
def test_study_with_noise_gives_the_same_model_twice(task, given):
    """The control for the next test. For the other studies, ``privacy.lying`` is one."""
    assert simulate(task, given).digest == simulate_once(task, given).digest != ""


@pytest.mark.parametrize(("task", "change"), list(_cases()))
def test_key_changes_the_model_or_is_named(task, change):
    given = change.given
    if WEIGHTS in (change.value, *given.values()):
        given = given | _pin_weights()
    changed = given | {change.key: change.value}

    before = simulate_once(task, given, change.sites)
    after = simulate_once(task, changed, change.sites)
    if before.status:  # the type of task lacks the feature that the key belongs to
        _assert_refusal_names(before, given)
        _assert_refusal_names(after, changed)
        return
    if after.status:
        _assert_refusal_names(after, [change.key])
        return

    notices = [each for each in find_key_notices(build_study(task, changed)) if change.key in each.keys]
    is_said_to_have_no_effect = any(each.rule.text.startswith("has no effect") for each in notices)
    if is_said_to_have_no_effect or change.key in IGNORED.get(task, ()):
        assert notices
        assert change.key in after.output
        assert after.digest == before.digest
    else:
        assert after.digest != before.digest, after.output


@pytest.mark.parametrize(("task", "is_ignored"), [("plugin", False), ("custom-fit", True)])
def test_check_warns_of_proximal_only_with_a_custom_fit(task, is_ignored):
    changes = {"training.proximal": 10.0}
    result = run("check", write_study(task, changes), *CONFIG)

    assert result.exit_code == 0, result.output
    assert ("training.proximal" in result.output) == is_ignored
    assert (simulate_once(task, changes).digest == simulate_once(task, {}).digest) == is_ignored
