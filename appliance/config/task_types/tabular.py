"""What networks and boosted trees on a table have in common."""

from appliance.aggregation.model_schema import Schema
from appliance.common.errors import OperatorError
from appliance.config.tabular_options import find_privacy_conflict, parse_options
from appliance.config.task_types.base import TaskType
from appliance.protocol.study import Study
from appliance.protocol.versioning import SCHEMA_VERSION, TABULAR_MODELS_VERSION


class Tabular(TaskType):
    """The base class of the types that predict one column of a table from others."""

    source = "table"
    needs_options = True
    has_complete_model = True
    supports_predict = True

    def validate(self, study: Study) -> None:
        parse_options(study.task.options)

    def validate_privacy(self) -> None:
        super().validate_privacy()
        if conflict := find_privacy_conflict(parse_options(self.task.options)):
            raise OperatorError(conflict)

    def protocol_features(self) -> dict[str, int]:
        options = parse_options(self.task.options)
        features = {f"this value of task.options.{key}": SCHEMA_VERSION for key in options.protocol_2_keys}
        return features | {f"task.options.{key}": TABULAR_MODELS_VERSION for key in options.protocol_3_keys}

    def schema(self) -> Schema:
        return parse_options(self.task.options).schema
