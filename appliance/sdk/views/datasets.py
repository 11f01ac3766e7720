"""The descriptions of datasets that the members have published."""

from typing import Literal

from msgspec import Struct

from appliance.common.ids import DataName, NodeName
from appliance.protocol.data_descriptions import DataDescription

DescriptionState = Literal["known", "unreachable", "unsupported", "invalid"]


class SiteDatasets(Struct, frozen=True, kw_only=True):
    """What one member has published.

    Attributes:
        state: ``known`` if ``datasets`` is the site's answer, which is empty if it has published nothing. Otherwise,
            why its descriptions are unknown: it is ``unreachable``, its release or the cluster's protocol has no
            descriptions (``unsupported``), or its answer is ``invalid``.
    """

    site: NodeName
    state: DescriptionState
    datasets: dict[DataName, DataDescription] = {}
