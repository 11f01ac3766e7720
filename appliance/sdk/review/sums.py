"""What a script's calls of ``federated_sum`` reveal."""

from collections.abc import Iterator, Sequence

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.protocol.study import Study

_MAX_NAMED_STUDIES = 3


def contributes_sums(study: Study, site: NodeName) -> bool:
    return bool(study.task.sums) and study.trains_at(site)


def describe_sums(study: Study, site: NodeName) -> Iterator[str]:
    """Yield what leaves a site before the first round."""
    if not contributes_sums(study, site):
        return

    yield (
        "Before the first round, the numbers that the script passes to federated_sum, masked. All members get their "
        "exact totals over the training sites, without noise, rounding or a minimum count. Read those calls in its "
        "code: a total can describe a single row, such as a histogram's bin with a count of 1."
    )
    if study.is_evaluation_only:
        yield "If this cluster has trained the model, its recorded totals are used, and nothing is summed again."


def describe_changed_data(earlier: Sequence[str]) -> str:
    """Warn that the dataset has changed since these studies summed it, the latest first; empty if there are none."""
    if not earlier:
        return ""
    names = format_names(earlier[:_MAX_NAMED_STUDIES])
    return (
        f"This site's dataset has changed since {names} summed it. The difference between the exact totals is the sum "
        "of the changed rows: if one person was added, removed or corrected, it reveals that person's values. "
        "The first sum of the changed data needs study approve --allow-difference."
    )
