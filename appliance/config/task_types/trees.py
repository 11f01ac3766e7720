"""The built-in gradient-boosted trees for tables."""

from appliance.common.errors import OperatorError
from appliance.config.task_types.tabular import Tabular
from appliance.protocol.study import Study


class Trees(Tabular):
    """Trees that grow from the sum of the sites' gradient histograms."""

    noun = "boosted trees"
    local_model = "trees"

    def validate_export(self, study: Study, form: str) -> None:
        if form == "onnx":
            raise OperatorError(
                f"the boosted trees of {study.name} can't be exported to ONNX; use --format lightgbm or torch"
            )
