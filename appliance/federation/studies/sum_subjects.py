"""What the rounds of a study sum, for the rule in ``repeated_sums``.

The keys and the sums enter the replicated state, so they must stay byte for byte.
"""

import hashlib
from collections.abc import Collection, Iterable

import msgspec
from msgspec.structs import replace

from appliance.common.ids import Digest, NodeName
from appliance.federation.studies.repeated_sums import Comparison, Content, Subjects, Sum, SumHistory
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import FINAL_EVALUATION, STATISTICS_ROUND
from appliance.protocol.study_kind import LDA_ROUNDS

_DIGEST_DIGITS = 24
_MAX_NAME_CHARS = 64
_ROW_OPTIONS = ("where", "label", "split")
"""The options of a table that decide which rows train."""
_STATISTICS = 0
"""The step of the statistics round, and of all sums of an analysis. The training rounds are the steps from 1 on."""


def find_comparisons(
    history: SumHistory, state: StudyState, first_cohort: Collection[NodeName] | None
) -> tuple[Comparison, ...]:
    """Return the earlier sums that a study's next round may repeat.

    A study's first rounds are all included from the start, so that it does not stop again after one of them.

    Args:
        first_cohort: see ``RoundPlan.first_cohort``.
    """
    if is_ordinary_round(history, state) or not _has_subjects(state):
        return ()

    subjects = dict(_base_subject(state))
    for step in range(_next_step(state), _last_start_step(state) + 1):
        subjects.update(_start_subjects(state, step))

    comparisons = []
    for key, planned in subjects.items():
        if earlier := history.find(key):
            comparisons.append(Comparison(planned=planned, earlier=earlier))

    # The history may have dropped the study's own sum, which a rollback repeats.
    if first_cohort and state.study.kind.has_model:
        own = Sum(study=state.study.name, content="update")
        own_sites = state.study.training_sites(first_cohort)
        comparisons.append(Comparison(planned=own, earlier=(_over(own, own_sites),)))
    return tuple(comparisons)


def is_ordinary_round(history: SumHistory, state: StudyState) -> bool:
    """Return whether a study is past its first steps, and nobody has summed its latest model. This test is cheap."""
    head = state.lineage.head
    if head is None or head.digest in state.cohorts or head.digest == state.initial.digest:
        return False
    if not state.study.kind.has_model or state.trained_rounds < _last_start_step(state):
        return False
    return not history.find(_key(state, "update", _digits(head.digest)))


def record_round(history: SumHistory, state: StudyState, members: Iterable[NodeName]) -> SumHistory:
    """Return the history with the sum of a study's next round, which has these members."""
    if not _has_subjects(state):
        return history

    sites = state.study.training_sites(members)
    step = _next_step(state)
    if step <= _last_start_step(state):
        history = history.with_starts(_all_over(_start_subjects(state, step), sites))
    if base := _base_subject(state):
        history = history.with_rounds(_all_over(base, sites))
    return history


def record_earlier_rounds(history: SumHistory, state: StudyState) -> SumHistory:
    """Return the history with the sums that a study has recorded before the cluster had a history."""
    if _is_exempt(state):
        return history

    first_members = state.progress.analysis.sites or state.cohorts.get(state.initial.digest)
    if first_members:
        sites = state.study.training_sites(first_members)
        for step in range(_last_start_step(state) + 1):
            history = history.with_starts(_all_over(_start_subjects(state, step), sites))

    rounds = {}
    for model in state.lineage.models:
        members = state.cohorts.get(model.base or "")
        if members and model.base and model.base != state.initial.digest:
            sites = state.study.training_sites(members)
            rounds.update(_all_over(_model_subject(state, model.base), sites))
    return history.with_rounds(rounds)


def _is_exempt(state: StudyState) -> bool:
    """Return whether no difference between a study's sums and others reveals a site's training data."""
    study = state.study
    task = study.task
    if study.is_evaluation_only:
        return True
    if task.reads_public_digits and task.has_built_in_fingerprint(state.initial.task):
        return True
    if study.privacy.epsilon is None:
        return False
    # Each site adds its own secret noise. A program that only reports an epsilon may repeat its noise.
    return study.is_private_script or not task.is_served_by_program(state.initial.task)


def _has_subjects(state: StudyState) -> bool:
    return not _is_exempt(state) and state.next_round_kind != FINAL_EVALUATION


def _next_step(state: StudyState) -> int:
    if not state.study.kind.has_model or state.next_round_kind == STATISTICS_ROUND:
        return _STATISTICS
    if state.lineage.head is None:
        return _STATISTICS
    return state.trained_rounds + 1


def _last_start_step(state: StudyState) -> int:
    """Return the last step whose sum depends on little else than the data and the initial model."""
    study = state.study
    if not study.kind.has_model:
        return _STATISTICS
    if study.computes_last_layer:
        return LDA_ROUNDS
    if study.kind.sums_histograms and study.initial is None:
        return study.kind.untrained_rounds
    return 1


def _start_subjects(state: StudyState, step: int) -> Subjects:
    """Return what a study sums in one of its first steps."""
    study = state.study
    task = study.task
    if not study.kind.has_model:
        columns = _columns(state, "numbers", "categories")
        definition = _digest([task.code_digest, task.options])
        return _subject(state, "totals", task.name, columns=columns, definition=definition)

    rows = _digest([task.options.get(key) for key in _ROW_OPTIONS])
    if step == _STATISTICS:
        if not state.initial.columns:
            return {}  # the sites report only their row counts
        keys = ("numbers",) if state.initial.classes else ("numbers", "label")
        return _subject(state, "column sums", task.name, columns=_columns(state, *keys), definition=rows)

    # Neither the seed nor the initial weights change these sums.
    if study.computes_last_layer:
        backbone = tuple(sorted(task.files.values()))
        return _subject(state, "feature sums", str(step), columns=backbone)
    if study.kind.sums_histograms and study.initial is None:
        columns = _columns(state, "numbers", "categories")
        return _subject(state, "histograms", str(step), columns=columns, definition=rows)

    subjects = dict(_model_subject(state, state.initial.digest))
    if state.initial.source:
        subjects.update(_model_subject(state, state.initial.source))
    return subjects


def _digest(options: object) -> str:
    encoded = msgspec.json.encode(options, order="sorted")
    return hashlib.sha256(encoded).hexdigest()[:_DIGEST_DIGITS]


def _base_subject(state: StudyState) -> Subjects:
    """Return the updates of the study's latest model, if its next round trains."""
    head = state.lineage.head
    if head is None or _next_step(state) == _STATISTICS:
        return {}
    return _model_subject(state, head.digest)


def _model_subject(state: StudyState, model: Digest) -> Subjects:
    return _subject(state, "update", _digits(model))


def _digits(model: Digest) -> str:
    return model.removeprefix("sha256:")[:_DIGEST_DIGITS]


def _key(state: StudyState, content: Content, detail: str) -> str:
    return f"{state.study.task.data} {content} {detail}"


def _subject(
    state: StudyState, content: Content, detail: str, *, columns: tuple[str, ...] = (), definition: str = ""
) -> Subjects:
    study = state.study
    trusts_sites = study.privacy.trusted_sites and content != "feature sums"
    is_secret = study.privacy.exchange == "sum" and not trusts_sites
    planned = Sum(study=study.name, content=content, is_secret=is_secret, columns=columns, definition=definition)
    return {_key(state, content, detail): planned}


def _columns(state: StudyState, *keys: str) -> tuple[str, ...]:
    """Return the columns that these options name; none unless the task is built in, and so gives them that meaning."""
    task = state.study.task
    if not task.is_built_in:
        return ()

    names: set[str] = set()
    for key in keys:
        names.update(_names_in(task.options.get(key)))

    # A derived column stands for its sources, whatever it is called.
    derived = task.options.get("derived")
    if isinstance(derived, dict):
        for name in sorted(names & derived.keys()):
            if isinstance(derived[name], dict):
                names.update(_names_in([derived[name].get("of"), derived[name].get("minus")]))
    return tuple(sorted({name[:_MAX_NAME_CHARS] for name in names}))


def _names_in(option: object) -> list[str]:
    """Return the names in an option. Another member's study can have any options."""
    if isinstance(option, str):
        return [option]
    if isinstance(option, list | tuple | dict):
        return [name for name in option if isinstance(name, str)]
    return []


def _over(planned: Sum, sites: Iterable[NodeName]) -> Sum:
    return replace(planned, sites=tuple(sorted(sites)))


def _all_over(subjects: Subjects, sites: Collection[NodeName]) -> dict[str, Sum]:
    return {key: _over(planned, sites) for key, planned in subjects.items()}
