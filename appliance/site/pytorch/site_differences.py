"""The notices on how a site's script differs from that of the site that started the study."""

from collections.abc import Mapping

from torch import Tensor

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.site.pytorch.notices import Notices, format_names


def compare_scripts(own: ScriptMetadata, starting: ScriptMetadata, notices: Notices) -> None:
    """Name the differences to the starting site that don't stop this site."""
    if starting.labels and own.labels not in ("", starting.labels):
        notices.add(
            "labels",
            "this site's label2id differs from the starting site's, so the sites may number their classes "
            "differently. Give all sites the same labels, in the same order",
        )
    if keys := sorted(starting.same.keys() ^ own.same.keys()):
        notices.add(
            "same",
            f"only one of this site and the starting site has {format_names(keys)} in same=, so the values are "
            "not compared. Run the same script at all sites",
        )


def report_replaced_buffers(
    built: Mapping[str, Tensor], global_model: Mapping[str, Tensor], after_round: Mapping[str, Tensor], notices: Notices
) -> None:
    """Name the constants in which sites differ, because they may come from a site's data."""
    names = []
    for name, trained in after_round.items():
        own = built[name]
        if own.shape != trained.shape or not trained.equal(global_model[name].float()):
            continue
        is_blank = own.isinf().all() or own.eq(0).all() or own.eq(1).all()  # as statistics begin
        if is_blank:
            continue
        if not own.allclose(trained, rtol=1e-3, atol=1e-4):  # aggregation rounds equal values too
            names.append(name)

    if names:
        notices.add(
            "replaced-buffers",
            f"the global model has replaced this site's values of the buffers {format_names(names)}, which "
            "training does not change. If one comes from the data, compute it with federated_sum, or keep it at each "
            f'site with local=["{names[0]}"]',
        )
