"""What a node and its trainer exchange about training alone (``privacy.site_gains``)."""

from msgspec import Struct

from appliance.common.ids import Digest, NodeName
from appliance.protocol.gain_reports import GainRecord
from appliance.protocol.model_metadata import Accuracy
from appliance.protocol.study import Study


class AloneOrder(Struct, frozen=True, kw_only=True):
    """Asks the trainer to train a finished study's script by itself.

    Attributes:
        ending: see ``GainRecord``. It also identifies the order.
        rounds: the number of rounds that the study has trained.
        base: the digest of the study's initial model if the study sets ``initial``; otherwise None.
        awaits_base: whether the node has yet to receive that model. Until then, the trainer does not begin.
        has_failed: whether the node has recorded that a trainer has given up.
    """

    ending: Digest
    study: Study
    started_at: float
    site: NodeName
    rounds: int
    base: Digest | None = None
    awaits_base: bool = False
    has_failed: bool = False


class AloneOrders(Struct, frozen=True, kw_only=True):
    """The response of ``GET /v1/alone``.

    Attributes:
        is_idle: whether this site has no other work, and trains in no open study.
        may_train: whether the current time is within this site's training hours.
    """

    orders: list[AloneOrder]
    is_idle: bool
    may_train: bool


class AloneResult(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/alone``.

    Attributes:
        record: what the site may share of training alone. The node adds the same metrics of the other models.
        majority: ``Metrics.usual`` of the validation set, to recognize other rows. It stays at this site.
        reported_samples: the script's own count of the validation set, which includes samples without a label.
    """

    record: GainRecord
    majority: Accuracy | None = None
    reported_samples: int = 0
