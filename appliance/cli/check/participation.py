"""The limits that keep a site out of a study's rounds, although its task runs."""

from typing import TYPE_CHECKING

from appliance.aggregation.update_validation import check_samples
from appliance.cli.shared.disclosure import format_warning
from appliance.common.errors import OperatorError, PrivacyError, RemoteError
from appliance.common.ids import NodeName
from appliance.protocol.study import Study

if TYPE_CHECKING:
    from appliance.trainer.privacy.ledger import PrivacyAccount


def validate_samples(study: Study, site: NodeName, samples: int) -> None:
    """Raise OperatorError if a leader would reject the site's updates. A sum only caps their weight."""
    if study.privacy.exchange != "sealed" or not study.includes(site):
        return
    try:
        check_samples(samples, study.aggregation.most_samples)
    except RemoteError as error:
        raise OperatorError(
            f"aggregation.most_samples: a cluster would reject this site's updates ({error.reason}); raise or remove "
            "this key"
        ) from None


def budget_warning(study: Study, site: NodeName, account: "PrivacyAccount | None") -> str:
    """Return a warning if the dataset's limit does not cover the study. Raises PrivacyError if no round fits."""
    if account is None or not study.includes(site):
        return ""
    budget = account.exceeded_budget()
    if budget is None:
        return ""

    remainder = f"what is left of this site's privacy budget ({budget.key} = {budget.epsilon:g} in node.toml)"
    remedy = "lower privacy.epsilon, or raise that limit"
    if study.trains_at(site) and not study.is_evaluation_only and account.next_round_exceeds_limit():
        raise PrivacyError(f"privacy.epsilon: no training round fits into {remainder}; {remedy}")
    return format_warning(f"privacy.epsilon: exceeds {remainder}, so the site may stop contributing early; {remedy}")
