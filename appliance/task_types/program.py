"""What scripts and Flower apps have in common."""

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.task_types.base import TaskType


class Program(TaskType):
    """The base class of the types that have their own training loop. The model is whatever the program submits."""

    runs_program = True
    has_complete_model = True
    local_model = None

    def validate(self, study: Study) -> None:
        if study.rounds.uses_unseen_rows:
            raise OperatorError(
                "rounds.rows: a program chooses its own rows, so no site has a record of those that trained the model",
                remedy="remove this key",
            )

    def validate_export(self, study: Study, form: str) -> None:
        super().validate_export(study, form)
        if form in ("torch", "onnx"):
            raise OperatorError(
                "only the sites' own program has this study's network", remedy="use --format safetensors"
            )
