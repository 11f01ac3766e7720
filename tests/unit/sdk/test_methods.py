"""The description of a study's methods."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.protocol.approval_terms import ApprovalTerms
from appliance.protocol.settings import IMAGE_TASK, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Amends, RecordedSums, Study
from appliance.sdk.methods.builder import describe_methods, describe_simulated_methods
from appliance.sdk.methods.revisions import summarize_revisions
from appliance.sdk.views.amendments import RevisionView
from appliance.sdk.views.data import DataView, SiteDataView
from appliance.sdk.views.methods import Predictor
from appliance.sdk.views.studies import ParticipationView
from tests.unit.node.api.entries import LOANS, details


def methods_with(**options):
    task = replace(LOANS.task, options=LOANS.task.options | options)
    return describe_methods(details(replace(LOANS, task=task)))


def test_predictors_have_their_declared_type_unit_and_values():
    methods = methods_with(
        expect={"income": {"unit": "EUR", "from": 0}}, categories={"job": ["clerk", "cook"], "zip": 8}, optional=["zip"]
    )
    income, job, postcode = methods.predictors
    assert income == Predictor(name="income", type="number", unit="EUR", values="from 0")
    assert job == Predictor(name="job", type="category", values="clerk, cook")
    assert "8" in postcode.values
    assert postcode.remarks


def test_cohort_has_the_conditions_the_derived_columns_and_the_event():
    derived = {"log_debt": {"of": "debt", "transform": "log"}}
    methods = methods_with(where={"age": {"from": 18}}, derived=derived, numbers=["log_debt"])
    cohort = dict(methods.cohort)
    assert (cohort["Rows"], cohort["Event"]) == ("age from 18", "repaid is yes")
    assert "debt" in cohort["Derived column"].removeprefix("log_debt")


@pytest.mark.parametrize(
    ("options", "parts"),
    [
        ({"held_out": 0.3}, ["30 %", "rows"]),
        ({"split": {"group": "customer"}}, ["20 %", "groups"]),
        ({"split": {"time": "signed"}}, ["latest 20 %", "signed"]),
        ({"split": {"time": "signed", "start": "2024-01-01"}}, ["signed from 2024-01-01"]),
    ],
)
def test_split_names_what_decides_the_validation_set(options, parts):
    text = dict(methods_with(**options).split)["Validation set"]
    assert all(part in text for part in parts)


def test_privacy_has_the_budget_and_what_is_shared_by_name():
    private = describe_methods(details(replace(LOANS, privacy=Privacy("sum", epsilon=3.0))))
    assert "epsilon 3" in dict(private.privacy)["Differential privacy"]

    shared = Privacy("sum", site_metrics="shared", site_calibration="shared")
    assert "calibration" in str(describe_methods(details(replace(LOANS, privacy=shared))).privacy)
    assert "calibration" not in str(private.privacy)


@pytest.mark.parametrize(
    "task",
    [
        TaskSettings("tabular", options={"label": 3}),
        TaskSettings("tabular", options={"model": "trees", "trees": 1}),
        TaskSettings(IMAGE_TASK, options={"classes": ["cat", "dog"]}),
        TaskSettings("script", options={"arguments": ["/home/me/x"]}),
        TaskSettings("mine:task", code=compute_digest(b"code")),
    ],
)
@pytest.mark.parametrize("last", [0, 5])
def test_any_task_is_described_without_its_paths(task, last):
    study = replace(LOANS, task=task, initial="/home/me/pilot.safetensors", rounds=Rounds(last=last))
    methods = describe_methods(details(study))
    assert all([methods.cohort, methods.split, methods.model, methods.privacy])
    assert "/home" not in str(methods)
    assert dict(methods.digests)["Study"] == study.digest
    assert task.code in (None, dict(methods.digests)["Code"])


def test_predictor_has_its_monotone_constraint():
    methods = methods_with(model="trees", trees={"monotone": {"income": "increasing"}})
    assert [predictor.constraint for predictor in methods.predictors] == ["increasing", ""]


def test_evaluation_of_unseen_rows_is_told_from_one_of_the_validation_set():
    studies = [replace(LOANS, rounds=rounds) for rounds in (Rounds(last=0), Rounds(last=0, rows="unseen"))]
    texts = {dict(describe_methods(details(study)).split)["Evaluated rows"] for study in studies}
    assert len(texts) == 2


def script_study(code, *arguments):
    options = {"script": "train.py", "arguments": list(arguments)}
    return Study("s", task=TaskSettings("script", bundle=compute_digest(code), options=options))


def test_methods_of_a_script_have_its_arguments():
    methods = describe_methods(details(script_study(b"1", "--lr", "0.1")))
    assert dict(methods.model)["Script"] == "train.py --lr 0.1"


def test_methods_of_an_amended_script_have_the_rounds_the_arguments_and_the_code_of_each_revision():
    first = script_study(b"1", "--lr", "0.1")
    second = replace(script_study(b"2", "--lr", "0.5"), amends=Amends(2, first.digest, first.digest))
    shared = {"by": "a", "at": 0.0, "base_version": 0}
    revisions = [
        RevisionView(number=1, study=first, digest=first.digest, first_round=1, last_round=4, **shared),
        RevisionView(number=2, study=second, digest=second.digest, first_round=5, last_round=7, **shared),
    ]

    methods = describe_methods(replace(details(second), revisions=revisions))

    model = dict(methods.model)
    assert all(part in model["Revision 1"] for part in ("1 to 4", "--lr 0.1"))
    assert all(part in model["Revision 2"] for part in ("5 to 7", "--lr 0.5"))
    digests = [digest for _, digest in methods.digests]
    for digest in (first.digest, second.digest, first.task.bundle, second.task.bundle):
        assert digests.count(digest) == 1
    assert all(part in summarize_revisions(revisions)[2] for part in ("code", "arguments"))


def software(study, **packages_by_site):
    """Return the facts on the packages of a study that a and b have trained, and c has not."""
    found = details(study)
    participation = {site: ParticipationView(3, rounds) for site, rounds in {"a": 3, "b": 1, "c": 0}.items()}
    sites = {site: SiteDataView(packages=packages) for site, packages in packages_by_site.items()}
    view = replace(found.view, participation=participation, data=DataView(sites=sites))
    return dict(describe_methods(replace(found, view=view)).software)


def with_requirements(study, **requirements):
    return replace(study, task=replace(study.task, requirements=requirements))


def test_package_has_each_sites_version_or_says_that_it_is_unknown():
    study = with_requirements(script_study(b"1"), pandas="3.1", timm="1.0", tqdm=">=4")

    facts = software(study, b={"pandas": "2.2", "tqdm": "4.6"})

    assert all(part in facts["Package pandas"] for part in ("differ", "3.1 at a", "2.2 at b"))
    assert facts["Package timm"].startswith("1.0 at a and b;")
    assert facts["Package tqdm"].startswith("unknown at a; 4.6 at b;")
    assert all(part in facts["Other versions"] for part in ("unknown", "PyTorch"))


def test_versions_of_a_script_that_the_sites_start_are_unknown():
    study = with_requirements(Study("s", task=TaskSettings("script")), pandas="3.1")
    assert software(study)["Package pandas"].startswith("unknown")


def test_simulation_claims_no_version_for_its_sites():
    found = details(with_requirements(script_study(b"1"), pandas="3.1"))
    view = replace(found.view, participation={"site0": ParticipationView(3, 3)})
    facts = str(describe_simulated_methods(replace(found, view=view)).software)
    assert ("3.1" in facts, "site0" in facts) == (True, False)


def test_totals_of_a_script_name_their_sites():
    found = details(script_study(b"1"))
    sums = RecordedSums(compute_digest(b"totals"), ("a", "b", "c"), 2)

    assert "a, b and c" in dict(describe_methods(replace(found, sums=sums)).model)["Totals"]
    assert "Totals" not in dict(describe_methods(found).model)


def test_deleted_variants_that_an_approval_has_counted_are_named_as_unknown():
    found = replace(details(script_study(b"1")), terms={"a": ApprovalTerms(variants=5, variants_used=2)})
    [(_, text)] = describe_methods(found, [found], read_summary={}.__getitem__).variants
    assert all(part in text for part in ("2", "deleted", "unknown"))
