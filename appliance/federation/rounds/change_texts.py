"""Describes committed changes, for the log and the history."""

from appliance.protocol.operator_requests import (
    AcceptAnchors,
    AcceptProtocol,
    AddMember,
    AdmitMember,
    AmendStudy,
    AuthorizeRollback,
    BeginTraining,
    CommittedChange,
    Demote,
    Promote,
    RemoveMember,
    ReportData,
    SetAmendment,
    SetApproval,
    SetStudyState,
    StartStudy,
    UpdateMember,
)


def describe_change(entry: CommittedChange) -> str:  # noqa: PLR0912 - one case for each type
    """Return a one-line description of a committed change."""
    match entry.change:
        case StartStudy(study=study):
            return f"{entry.by} starts the study {study.name}"
        case BeginTraining(name=name):
            return f"{entry.by} has created the initial model of the study {name}"
        case AmendStudy(study=study):
            return f"{entry.by} proposes revision {study.revision} of the study {study.name}"
        case SetAmendment(name=name, to=to):
            verb = "applies" if to == "apply" else "withdraws"
            return f"{entry.by} {verb} an amendment of the study {name}"
        case SetApproval(study=name, approves=approves):
            verb = "approves" if approves else "refuses"
            if original := entry.change.variant_of:
                return f"{entry.by} {verb} the study {name}, as a variant of {original.study}"
            return f"{entry.by} {verb} the study {name}"
        case SetStudyState(study=name, to=to):
            return f"{entry.by} {_STATE_CHANGE_VERBS[to]} the study {name}"
        case ReportData(study=name, state=reported):
            subject = "a change" if reported.changes else "the state"
            return f"{entry.by} reports {subject} of its data in the study {name}"
        case RemoveMember(node, wanted):
            verb = "asks" if wanted else "withdraws its request"
            return f"{entry.by} {verb} to remove {node}"
        case AddMember(node):
            return f"{entry.by} asks to add {node}"
        case AdmitMember(node=node, replaces=replaces, wanted=wanted):
            verb = "asks" if wanted else "withdraws its request"
            action = "replace the trust anchor of" if replaces else "add"
            return f"{entry.by} {verb} to {action} {node}"
        case UpdateMember():
            return f"{entry.by} asks to update its own record"
        case Demote():
            return f"{entry.by} was restored from a backup, and asks to become a learner"
        case AcceptAnchors():
            return f"{entry.by} agrees to move from the shared CA to the members' own trust anchors"
        case Promote():
            return f"{entry.by} asks to become a voter"
        case AuthorizeRollback(version=version):
            return f"{entry.by} asks to roll back to version {version}"
        case AcceptProtocol(protocol):
            return f"{entry.by} accepts protocol {protocol}"


_STATE_CHANGE_VERBS = {"pause": "pauses", "resume": "resumes", "stop": "stops", "delete": "deletes"}
