"""Metrics as a value in a row of ``Node``."""

from typing import Any

import msgspec

from appliance.protocol.model_metadata import Metrics


class MetricsDict(dict[str, Any]):
    """A dictionary, which JSON and Parquet can store, with the attributes and the text that release 0.5 offered."""

    def __init__(self, metrics: Metrics) -> None:
        super().__init__(msgspec.json.decode(msgspec.json.encode(metrics)))
        self._metrics = metrics

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copy and pickle ask before they have restored ``_metrics``
            raise AttributeError(name)
        return getattr(self._metrics, name)

    def __str__(self) -> str:
        return str(self._metrics)
