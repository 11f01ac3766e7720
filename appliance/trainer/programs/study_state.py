"""Asks the node whether a study's code may continue to run at this site."""

from enum import Enum, auto

import msgspec

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.work_orders import IdlePolicy, SiteInfo
from appliance.trainer.process.trainer_approvals import TrainerApprovals

# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
info_decoder = msgspec.json.Decoder(SiteInfo)
_policy_decoder = msgspec.json.Decoder(IdlePolicy)


class LocalStudyState(Enum):
    ACTIVE = auto()
    """The study is open or has work, or the node can't tell."""
    INACTIVE = auto()
    """The study is paused, for example."""
    FINISHED = auto()
    ABSENT = auto()
    """The study was deleted, or its start is not committed yet."""
    SUPERSEDED = auto()
    """Another revision of the study is in effect."""
    REFUSED = auto()
    """This site has refused the study, or does not approve it."""


def fetch_study_state(site: Site, approvals: TrainerApprovals, study: Study) -> LocalStudyState:
    """Return a study's state. If the configuration approves the study, only the node knows of a refusal."""
    try:
        approvals.require(study)
    except OperatorError:
        return LocalStudyState.REFUSED

    try:
        info = info_decoder.decode(site.ask("GET", "/v1/site"))
        if info.work_study == study.digest:  # the lists may be a second old, and a refused study has no work
            return LocalStudyState.ACTIVE
        policy = msgspec.convert(site.spare_time(), _policy_decoder.type)
    except OperatorError:  # the node is down
        return LocalStudyState.ACTIVE
    return _listed_state(study, info, policy)


def _listed_state(study: Study, info: SiteInfo, policy: IdlePolicy) -> LocalStudyState:
    is_same_run = policy.first_digests.get(study.name) == study.first_digest
    if is_same_run and policy.studies is not None and policy.studies.get(study.name) != study.digest:
        return LocalStudyState.SUPERSEDED
    if study.name in info.refused:
        return LocalStudyState.REFUSED
    if info.studies is None or policy.studies is None:
        return LocalStudyState.ACTIVE

    # Only the policy has the digests, but it lists archived studies too.
    if study.name not in info.studies or policy.studies.get(study.name) != study.digest:
        return LocalStudyState.ABSENT
    if info.studies[study.name] == "open":
        return LocalStudyState.ACTIVE
    if info.studies[study.name] == "finished":
        return LocalStudyState.FINISHED
    return LocalStudyState.INACTIVE
