"""A site whose work is done by the built-in trainer, in this process. It needs only the trainer's libraries."""

from pathlib import Path
from threading import Event

from msgspec.structs import replace

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import compute_digest
from appliance.federation.runtime.work_results import empty_statistics, local_counts, validate_result
from appliance.protocol.model_metadata import FINAL_EVALUATION, TRAINING_ROUND, Gain
from appliance.protocol.study import Study
from appliance.simulation.site import SiteSetup, Submission
from appliance.site.work_orders import WorkOrder, WorkResult, origins_at
from appliance.study_setup.base_model import Producer
from appliance.system.log_levels import errors_only
from appliance.trainer.evaluation import sample_history
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.process.study_session import Session, create_trainer


class TaskSite:
    """A ``SiteTrainer`` with all of its state in ``directory``."""

    def __init__(self, study: Study, setup: SiteSetup, directory: Path, producer: Producer | None) -> None:
        """Load the site's data. Raises OperatorError."""
        self._study = study
        self._directory = directory
        self.history = sample_history.SampleHistory(directory, study)
        if producer is not None and producer.origins and setup.trainer_dir is not None:
            self.history.copy_records(setup.trainer_dir, origins_at(setup.name, producer.origins), producer.study)

        with errors_only(sample_history.log):  # the command reports on the validation set, once for all sites
            self.trainer = create_trainer(
                study,
                setup.datasets,
                setup.machine,
                directory,
                setup.code_dir,
                node=setup.name,
                strict=True,
                history=self.history,
            )
        self._session = Session(
            trainer=self.trainer, checkpoint_s=0, directory=directory / "checkpoint", clock=system_clock
        )

    def execute(self, order: WorkOrder, base: bytes | None) -> Submission:
        """See ``SiteTrainer.execute``."""
        trainer = self.trainer
        model = base or b""
        trainer.set_threads()  # another site in this process may have changed the number of threads

        try:
            done = self._session.execute(order, fetch=lambda: model, report=lambda *_: "")
            assert done is not None  # noqa: S101 - no report stops the work
            validate_result(order, done.samples, done.weights, lambda _: model)
        except RemoteError as error:
            raise OperatorError(f"the task does not fit the study's model: {error.reason}") from None

        result = WorkResult(
            digest=compute_digest(done.weights),
            samples=done.samples,
            counts=done.counts or empty_statistics(order).encode(),
            task=trainer.fingerprint,
            classes=trainer.classes,
            metrics=trainer.metrics,
            epsilon=trainer.epsilon,
            kept=done.withheld_counts,
            is_multi_label=trainer.is_multi_label,
        )

        if order.kind in (TRAINING_ROUND, FINAL_EVALUATION) and not local_counts(order, result).cases:
            # ``kept`` holds the statistics that never leave the site.
            result = replace(result, kept=self._evaluate_small_set(model))

        return Submission(
            result=result,
            weights=done.weights,
            may_overlap=self.history.overlap == "unknown",
            removed_samples=self.history.removed_samples,
            row_notes=self.history.describe_rows(trainer.task),
            value_counts=trainer.value_counts(),
        )

    def _evaluate_small_set(self, model: bytes) -> bytes:
        """Return the statistics of a validation set that is too small to share them. They are only displayed.

        The result is b"" if the study has a privacy budget, or if the site's local layers don't fit the model.
        """
        trainer = self.trainer
        if trainer.has_privacy_budget or not trainer.local_layers.belong_to_model:
            return b""

        network = trainer.network.load(model)
        trainer.local_layers.load(model)
        return trainer.evaluator.evaluate(network).encode()

    def gain(self, global_model: bytes) -> tuple[Gain, int]:
        """Compare a global model with the site's local-only model. Return the result and the training set size."""
        gains: list[Gain] = []
        local_model = LocalModel(
            trainer=self.trainer, study=self._study, directory=self._directory, save_interval_s=0, clock=system_clock
        )
        local_model.enqueue(compute_digest(global_model))
        local_model.run(Event(), lambda _: global_model, gains.append)
        return gains[0], self.trainer.samples
