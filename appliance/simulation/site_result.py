"""What a simulation has found at one site."""

from msgspec import Struct

from appliance.protocol.model_metadata import Metrics


class SiteResult(Struct, frozen=True, kw_only=True):
    """The metrics of up to three models on one site's validation set. None stands for a model without metrics.

    Attributes:
        global_model: the last global model that the site has evaluated.
        alone: the model that the site has trained by itself.
        personalized: the model after the script's personal epochs.
        failure: why the script has failed after the last round, or when it trained alone; otherwise empty.
        has_few_persons: whether the samples may overstate the evidence, because persons repeat or are too few to share.
    """

    global_model: Metrics | None = None
    alone: Metrics | None = None
    personalized: Metrics | None = None
    failure: str = ""
    has_few_persons: bool = False
