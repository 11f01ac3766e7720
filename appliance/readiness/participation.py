"""The limits that keep a site out of a study's rounds, although its task runs."""

from typing import TYPE_CHECKING

from appliance.aggregation.update_validation import check_samples
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName
from appliance.consent.privacy_limit import LIMIT_DELTA, Budget
from appliance.protocol.study import Study

if TYPE_CHECKING:
    from appliance.trainer.privacy.ledger import PrivacyAccount

_REMEDY = "lower privacy.epsilon, or raise that limit"


class ExclusionError(OperatorError):
    """The site could contribute no update to a study."""


def find_exclusion(study: Study, site: NodeName, samples: int, account: "PrivacyAccount | None" = None) -> str:
    """Return why the site could contribute no update; otherwise an empty string."""
    if not study.includes(site):
        return ""

    if study.privacy.exchange == "sealed":  # a sum only caps an update's weight
        try:
            check_samples(samples, study.aggregation.most_samples)
        except RemoteError as error:
            return (
                f"aggregation.most_samples: a cluster would reject this site's updates ({error.reason}); raise or "
                "remove this key"
            )

    trains = not study.is_evaluation_only and study.trains_at(site)
    if account is None or not trains:
        return ""
    budget = account.exceeded_budget()
    if budget is not None and account.next_round_exceeds_limit():
        return f"privacy.epsilon: no training round fits into {describe_remainder(budget)}; {_REMEDY}"
    return ""


def budget_warning(study: Study, site: NodeName, account: "PrivacyAccount | None") -> str:
    """Return a warning if the dataset's privacy limit does not cover the study; otherwise an empty string."""
    if account is None or not study.includes(site):
        return ""
    budget = account.exceeded_budget()
    if budget is None:
        return ""
    return (
        f"privacy.epsilon: exceeds {describe_remainder(budget)}. If the study has rounds left, the site may stop "
        f"contributing early; {_REMEDY}"
    )


def describe_remainder(budget: Budget) -> str:
    limit = f"{budget.key} = {budget.epsilon:g} in node.toml, at delta = {LIMIT_DELTA:g}"
    return f"what is left of this site's privacy budget ({limit})"
