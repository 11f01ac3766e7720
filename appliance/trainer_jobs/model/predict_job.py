"""The part of ``p2pfl-node model predict`` that reads the rows, the local model and the record of trained rows."""
# ruff: noqa: PLC0415 - the trainer's modules import PyTorch

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from msgspec import Struct, field

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.common.frames import encode_table
from appliance.config.config import Config
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.sdk.views.models import LineageEntry
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.tables.read_mode import read_mode
from appliance.tables.report_lines import WarningLine, warning_line
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.job import Caller, Inputs, Job
from appliance.trainer_jobs.row_counts import wrap_warning
from appliance.trainer_jobs.trainer_directory import can_read_trainer_dir, trainer_dir

if TYPE_CHECKING:
    from appliance.trainer.evaluation.unseen_samples import FindTrained
    from appliance.trainer.personalization.ensemble import PersonalizedModel

_NO_ACCESS_WARNING = (
    "you can't read this site's local model, so these predictions may differ from the personalized ones. For those, "
    "run this command with sudo. With --common, every user gets the same predictions."
)


class _Predict(Protocol):
    """Writes the predictions for ``source`` to ``target``. Returns the number of rows, and a summary of them."""

    def __call__(
        self,
        model: bytes,
        source: Any,
        target: Any,
        data: Data | None,
        *,
        personalized: "PersonalizedModel | None",
        threshold: float | None,
        report: Callable[[str], None],
        find_trained: "FindTrained",
    ) -> tuple[int, dict[str, float]]: ...


class ReportLine(Struct, frozen=True):
    text: str
    is_warning: bool


class Predictions(Struct, frozen=True):
    """A summary of the written file. ``predictor`` names the models that were used, if there is a choice."""

    rows: int
    summary: dict[str, float]
    lines: list[ReportLine]
    predictor: str
    is_personalized: bool
    """Whether this site's local model took part."""
    frame: bytes = b""
    """The predictions, if the job has no ``target``."""


class PredictJob(Job[Predictions], frozen=True):
    """Writes the rows or images of ``source`` to ``target``, with the predictions of a built-in task's model."""

    result_type: ClassVar[Any] = Predictions

    config: Config
    study: Study
    started_at: float
    entry: LineageEntry
    model: bytes
    source: Path
    target: Path | None
    threshold: float | None
    is_personalized: bool
    labelled: Data | None = None
    """``source`` with the table of --labels; None without that option."""
    origins: dict[str, bool] = field(default_factory=dict)
    """See ``SampleHistory.find_trained``."""
    frame: bytes | None = None
    """A notebook's rows, in place of the file ``source``."""

    @property
    def code(self) -> None:
        return None

    @property
    def activity(self) -> str:
        return "loading PyTorch"

    @property
    def inputs(self) -> Inputs:
        if self.frame is not None:
            return Inputs()
        if self.labelled is not None:
            return Inputs.of_data([self.labelled])
        return Inputs(paths=(self.source,))

    @property
    def output(self) -> Path | None:
        return self.target

    def run(self, caller: Caller) -> Predictions:
        from appliance.tables.frame_reader import FrameFile
        from appliance.trainer.evaluation.sample_history import SampleHistory
        from appliance.trainer.tabular.calibration import recalibrate

        lines: list[str] = []
        personalized, predictor = self._load_personalized(lines.append)
        history = SampleHistory(trainer_dir(self.config), self.study)
        find_trained = partial(
            history.find_trained,
            self.started_at,
            self.source,
            origins=self.origins,
            is_personalized=personalized is not None,
        )
        predict = self._select_predict_function()

        caller.progress(f"predicting the rows of {self.source.name}")
        returned: list[object] = []
        writing = nullcontext(returned.append) if self.target is None else caller.writing(self.target)
        with writing as target, self._missing_column_errors():
            rows, summary = predict(
                model=recalibrate(self.model, self.entry.metrics),
                source=self.source if self.frame is None else FrameFile(self.frame),
                target=target,
                data=self.labelled or self.config.data.get(self.study.task.data),
                personalized=personalized,
                threshold=self.threshold,
                report=lines.append,
                find_trained=find_trained,
            )

        report = [ReportLine(text=wrap_warning(line), is_warning=isinstance(line, WarningLine)) for line in lines]
        frame = encode_table(returned[0]) if returned else b""
        return Predictions(
            rows=rows,
            summary=summary,
            lines=report,
            predictor=predictor,
            is_personalized=personalized is not None,
            frame=frame,
        )

    @contextmanager
    def _missing_column_errors(self) -> Iterator[None]:
        """Name the study if a column is missing, because the default study may not be the intended one."""
        try:
            yield
        except DataError as error:
            if error.problem != "missing-column":
                raise
            message = f"the table does not suit the study {self.entry.study} (--study selects another): {error}"
            raise DataError(message, error.problem) from None

    def _select_predict_function(self) -> _Predict:
        if task_type(self.study.task).source == "images":
            from appliance.trainer.images.predict import predict_images

            return partial(predict_images, self.study, code_dir=site_code_directory(self.config, self.study.task))

        from appliance.trainer.tabular.predict import predict

        return partial(predict, self.study.task.options, mode=read_mode(self.study, strict=True))

    def _load_personalized(self, report: Callable[[str], None]) -> tuple["PersonalizedModel | None", str]:
        """Return this site's personalized model, if any, and a description of the model in use."""
        from appliance.trainer.personalization.ensemble import load_personalized

        if not self.is_personalized or "classes" not in self.study.task.options:
            return None, ""
        if not can_read_trainer_dir(self.config):
            report(warning_line(_NO_ACCESS_WARNING))
            return None, "the global model only"

        try:
            personalized = load_personalized(trainer_dir(self.config), self.entry.study, self.entry.digest)
        except OperatorError as error:
            return None, f"the global model only: {error}"
        return personalized, "the global and the local model"
