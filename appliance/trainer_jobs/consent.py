"""Decides whether a command may run a study's code at this site."""

import contextlib
import os
from collections.abc import Iterator

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import SHORT_DIGEST_DIGITS, Digest, NodeName, short_digest
from appliance.consent.approvals import Approvals
from appliance.consent.code_origins import ORIGINS_FILE, CodeOrigin, read_origins
from appliance.protocol.settings import StudiesSettings
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import StudyDetails
from appliance.site.client import SOCKET
from appliance.trainer_jobs.job import Code
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.terminal import Terminal


class ConsentError(OperatorError):
    """This site has not agreed to run the code."""


def require_consent(code: Code, site: LocalSite, digest: str, terminal: Terminal) -> bool:
    """Raise ConsentError unless the code is this site's own, or approved, or the user agrees to this one run.

    Code is recognized by its digest, so a renamed or edited copy of a study file needs the same consent.

    Returns whether the code is another member's.
    """
    if site.load_error:
        _report_unusable_config(site, terminal)

    config_argument = terminal.config_argument(site.file)
    origins = _select_origins(_find_origins(site), code, site)
    same_study = [origin for origin in origins if origin.study == code.study]
    if same_study:
        _require_not_refused(same_study[0], config_argument)
        origins = same_study

    if not origins:
        if code.is_from_node:
            raise ConsentError("the node no longer lists this study", remedy="see p2pfl-node study list")
        return False  # no study of the cluster has this code, so it is the user's own draft

    if any(_is_allowed(origin, code, site) for origin in origins):
        is_own = any(origin.is_own for origin in origins)
        return not is_own

    if digest:
        _require_digest(origins, digest)
    elif not _confirm(origins[-1], terminal):
        raise ConsentError(_describe_missing_consent(origins[-1], config_argument))
    return True


def _require_not_refused(origin: CodeOrigin, config_argument: str) -> None:
    """Raise ConsentError if this site has refused a study that the node still lists."""
    if origin.is_refused and origin.is_listed:
        raise ConsentError(
            f"this command runs the code of the study {origin.name}, which this site has refused",
            remedy=f"to reverse that, review it (p2pfl-node study show {origin.name}{config_argument}) and approve it",
        )


def _report_unusable_config(site: LocalSite, terminal: Terminal) -> None:
    """Raise ConsentError, or only warn if the file is missing: ``P2PFL_CONFIG`` may be set before there is a node."""
    try:
        site.file.stat()
    except FileNotFoundError:
        terminal.warn(f"P2PFL_CONFIG: {site.file} is missing, so its node's consent is unknown")
        return
    except OSError:
        pass  # load_error has the reason
    raise ConsentError(f"the node of P2PFL_CONFIG can't be asked for its consent to run code: {site.load_error}")


def _select_origins(origins: list[CodeOrigin], code: Code, site: LocalSite) -> list[CodeOrigin]:
    """Return the studies with this very code, or else other members' studies with the same Python files."""
    exact = [origin for origin in origins if origin.code == code.digest]
    if exact:
        return exact
    if code.sources is None or code.is_from_node:
        return []

    # Studies with the same Python files differ in their other files, so approving one does not approve another.
    similar = [origin for origin in origins if origin.sources == code.sources and not origin.is_own]
    unapproved = [origin for origin in similar if not _is_allowed(origin, code, site)]
    return unapproved or similar


def _find_origins(site: LocalSite) -> list[CodeOrigin]:
    """Return the studies with code that the node has recorded, updated by what it reports if it is running."""
    directory = site.state
    shared = (site.state / SOCKET).parent
    if not os.path.exists(directory / ORIGINS_FILE) and os.path.exists(shared / ORIGINS_FILE):
        directory = shared  # in the trainer's container

    origins = {origin.study: origin for origin in read_origins(directory)}
    if site.config is None:
        return list(origins.values())

    node = site.config.node
    api = NodeApi(site.state)
    with contextlib.suppress(OperatorError):
        listed = {details.view.name for details in api.studies(proposed=True)}
        for details in api.studies(archived=True, proposed=True):
            for origin in _find_listed_origins(details, node, is_listed=details.view.name in listed):
                recorded = origins.get(origin.study, origin)
                origins[origin.study] = replace(origin, sources=recorded.sources)
    return list(origins.values())


def _find_listed_origins(details: StudyDetails, node: NodeName, *, is_listed: bool) -> Iterator[CodeOrigin]:
    """Yield the code of each of a study's revisions, and of its pending amendment."""
    settings = [(revision.study, revision.by, details.refused_by) for revision in details.revisions]
    if not settings:  # a proposal
        settings.append((details.study, details.by, details.refused_by))
    if details.amended is not None and (pending := details.view.amendment):
        settings.append((details.amended, pending.by, pending.refused_by))

    authors: dict[Digest | None, NodeName] = {}
    for study, proposer, refused_by in settings:
        by = authors.setdefault(study.task.code_digest, proposer)  # other rounds or sites make no author
        is_own = by == node and not details.view.proposal
        is_refused = node in refused_by
        if origin := CodeOrigin.of_study(study, by=by, is_own=is_own, is_refused=is_refused, is_listed=is_listed):
            yield origin


def _is_allowed(origin: CodeOrigin, code: Code, site: LocalSite) -> bool:
    """Return whether the code may run without a question, because its study is this site's own or is approved."""
    # A compromised node could supply any bundle, and claim that this site has started its study.
    if origin.is_own and not code.is_from_node:
        return True
    if origin.is_refused:
        return False

    settings = StudiesSettings() if site.config is None else site.config.studies
    approvals = Approvals.of_node(site.file, settings)
    # A local command shares no metrics, so only the code needs consent.
    return approvals.covers(origin.study, has_bundle=origin.has_bundle, lowers_minimum=False)


def _require_digest(origins: list[CodeOrigin], digest: str) -> None:
    digits = digest.removeprefix("sha256:")
    if len(digits) < SHORT_DIGEST_DIGITS:
        raise ConsentError(f"--digest needs at least the {SHORT_DIGEST_DIGITS} digits that study show prints")
    if not any(origin.study.startswith(f"sha256:{digits}") for origin in origins):
        raise ConsentError(f"the study {origins[-1].name} has another digest than {digest}: review it again")


def _confirm(origin: CodeOrigin, terminal: Terminal) -> bool:
    warning = f"{_describe(origin)}. It can read and change all data of the trainer."
    return terminal.confirm_run(warning, short_digest(origin.study))


def _describe(origin: CodeOrigin) -> str:
    decision = "has refused" if origin.is_refused else "has not approved"
    return f"this command runs the code of {origin.by}'s study {origin.name}, which this site {decision}"


def _describe_missing_consent(origin: CodeOrigin, config_argument: str) -> str:
    if not origin.is_listed:
        return (
            f"{_describe(origin)}; that study is deleted, so review your copy of the code, and then add "
            f"--digest {short_digest(origin.study)}"
        )
    return (
        f"{_describe(origin)}; review it (p2pfl-node study show {origin.name}{config_argument}), and then "
        "approve it, or add --digest with its digest to run it once"
    )
