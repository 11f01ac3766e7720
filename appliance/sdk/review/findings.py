"""What a review knows about a site's own data, and about the files of a study's code."""

from collections.abc import Sequence
from dataclasses import dataclass

from appliance.sdk.views.review import Topic
from appliance.sdk.views.status import ReadinessView
from appliance.sdk.views.studies import StudyDetails

_REMEDY = "Have an administrator run study show."


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalFindings:
    """The parts of a review that only an operator may see, because they name paths, values or code.

    Attributes:
        fit: whether the site can run the study, for the summary.
        unusual: what the reviewer must read first; usually empty.
        identifier: the column that the site declares as its persons' identifier; empty if it has none, None if unknown.
        data_location: where the site keeps the study's dataset; empty if it has none.
        validation_location: the site's ``held_out``; empty if it has none, None if unknown.
        risks: the site's other datasets, and warnings about the study's code.
        code_files: the files of the study's bundle.
        readiness: how the site's data and packages match the study.
    """

    fit: str
    unusual: Sequence[str] = ()
    identifier: str | None = None
    data_location: str = ""
    validation_location: str | None = None
    risks: Sequence[Topic] = ()
    code_files: Sequence[str] = ()
    readiness: Sequence[Topic] = ()


def public_findings(details: StudyDetails, readiness: ReadinessView | None = None) -> LocalFindings:
    """Return what the console says instead of an operator's findings. It omits the dry run's texts: they quote data."""
    name = details.view.name
    task = details.study.task
    unknown = [
        "The console has no access to this site's data, so it does not know how well the dataset, its columns, its "
        f"privacy budget and the installed packages fit the study. To find out, run p2pfl-node study show {name}"
    ]
    if not task.is_built_in:
        unknown.append("That command also lists the other datasets that the study's code could read.")

    files = []
    if task.bundle:
        files.append(
            "Only operators can read the code, so the console has not checked it. To see its files, with warnings "
            f"of hidden text, run p2pfl-node study code {name}"
        )
    return LocalFindings(fit=_describe_dry_run(readiness), code_files=files, readiness=[Topic("not checked", unknown)])


def _describe_dry_run(readiness: ReadinessView | None) -> str:
    if readiness is None or readiness.state in ("unapproved", "unknown"):
        return f"It is unknown whether it fits, because the console can't read it. {_REMEDY}"
    if readiness.state == "checking":
        return "It is not known yet whether it fits. This site's trainer is trying the study."
    if readiness.state == "failed":
        return f"This site's trainer can't run the study. {_REMEDY}"
    if readiness.warnings:
        return f"This site's trainer warns of something that may spoil its contribution. {_REMEDY}"
    return f"This site's trainer can run the study, but the console can't tell with how many rows. {_REMEDY}"
