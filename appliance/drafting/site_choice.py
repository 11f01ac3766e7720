"""Applies ``study new --site`` to a draft. Other sites get another seed.

Two studies with the same seed start from the same model and draw the same batches. If one lacks a site, the difference
of their first sums is that site's update.
"""

import dataclasses
import hashlib
import tomllib
from collections.abc import Sequence
from pathlib import Path

from appliance.common.absence_reasons import format_names
from appliance.drafting.draft import Draft
from appliance.drafting.study_edits import with_keys
from appliance.protocol.study import Study
from appliance.study_setup.study_file import parse_study
from appliance.task_types.registry import task_type

_MAX_SEED = 2**31 - 1
_NOTES = {
    "sites": "only they take part, and control the study",
    "validation_only": "they evaluate, but never train",
    "seed": "change it whenever the sites change",
}
_FROZEN_WEIGHTS = "if the initial model depends on frozen random weights, it needs its own study's training.seed."


def choose_sites(
    draft: Draft, sites: Sequence[str], out: Path, *, validation_only: Sequence[str] = (), is_copy: bool = False
) -> Draft:
    """Return the draft of ``out`` with these sites; unchanged if none are given. Raises OperatorError.

    ``is_copy`` says that the draft copies a study file, whose author should know that its seed changes.
    """
    if not sites:
        return draft

    text = with_keys(draft.text, "privacy", {"sites": [*sites]}, _NOTES)
    if validation_only:
        text = with_keys(text, "rounds", {"validation_only": [*validation_only]}, _NOTES)

    former = tomllib.loads(draft.text)
    former_sites = former.get("privacy", {}).get("sites", ())
    former_validation = former.get("rounds", {}).get("validation_only", ())
    has_other_roles = bool(validation_only) and set(validation_only) != set(former_validation)
    if set(former_sites) == set(sites) and not has_other_roles:
        return dataclasses.replace(draft, text=text)

    study = parse_study(text, out)
    report = [*draft.report, ("sites", format_names(sites))]
    if validation_only:
        report.append(("", f"validation only: {format_names(validation_only)}"))

    warnings = [*draft.warnings]
    promoted = [site for site in former_validation if site in sites and site not in validation_only]
    if validation_only and promoted:
        warnings.append(
            f"unlike in the original, {format_names(promoted)} will train; to prevent it, repeat --validation-only."
        )
    trains_model = study.kind.has_model and not study.is_evaluation_only
    if trains_model and _may_use_seed(study):
        training_sites = [site for site in sites if site not in validation_only]
        seed = _derive_seed(study.training.seed, training_sites)
        text = with_keys(text, "training", {"seed": seed}, _NOTES)
        if is_copy:
            report.append(("seed", f"{seed}, so that a study with other sites has other batches"))
        if study.initial is not None and not task_type(study.task).has_feature_columns:
            warnings.append(_FROZEN_WEIGHTS)

    return dataclasses.replace(draft, text=text, report=report, warnings=warnings)


def _may_use_seed(study: Study) -> bool:
    task = task_type(study.task)
    if task.runs_program and not study.training.seed:  # a program seeds itself, unless its author has set this key
        return False

    rules = task.key_rules()["training.seed"]
    return not any(rule.is_warning and rule.holds(study) for rule in rules)


def _derive_seed(former: int, sites: Sequence[str]) -> int:
    # Every member reads the seed, so it need not be random. This way, the same command writes the same study.
    seed_and_sites = " ".join([str(former), *sorted(sites)])
    digest = hashlib.sha256(seed_and_sites.encode()).digest()
    return 1 + int.from_bytes(digest) % _MAX_SEED
