"""The trainer's own check of a study's approval. For a variant, it verifies the settings, the count and the data.

Each variant that has used the data has an empty file: ``VARIANTS_DIR/<start ID of the original>/<its digest>``.
``VARIANTS_DIR/revisions/<start ID>`` has the revision of the dataset with which a study began, unless that is 0.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

from msgspec import UNSET

from appliance.common.errors import OperatorError
from appliance.common.ids import DataName, Digest, start_id
from appliance.consent.approvals import Approvals, VariantApproval
from appliance.consent.variant_rules import compare_settings, find_budget_error
from appliance.protocol.data_reports import DataState
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.system.files import prepare_directory, read_if_exists, state_errors, write_atomically
from appliance.trainer.programs.summed_data import SummedData

VARIANTS_DIR = "analyses/variants"
"""Relative to the trainer's state directory. Stored files have this path, although they belong to no analysis."""


class TrainerApprovals:
    """The site's approvals, and the variants that the trainer has admitted. All methods raise OperatorError."""

    def __init__(
        self, approvals: Approvals, trainer_dir: Path, read_datasets: Callable[[], Mapping[DataName, Data]]
    ) -> None:
        self._approvals = approvals
        self._trainer_dir = trainer_dir
        self._directory = trainer_dir / VARIANTS_DIR
        self._read_datasets = read_datasets
        self._originals: dict[Digest, Digest] = {}
        """The original of each variant that this process has verified."""

    def admit(self, order: WorkOrder) -> None:
        """Require an approval for a work order, and count a new variant. The node only names the original."""
        study = order.study
        if order.variant_of is UNSET or self._is_decided(study):
            self._approvals.require(study)
            return

        approval = self._verify(study, order.variant_of)
        directory = self._directory / start_id(approval.study.digest, approval.started_at)
        record = directory / study.digest.removeprefix("sha256:")
        with state_errors("read", directory):
            records = set(directory.glob("[!.]*"))

        if record not in records:
            if len(records) >= approval.count:
                raise _not_covered(study, f"all {approval.count} approved variants of {approval.study.name} have run")
            # A built-in task's initial model depends on no data, and its study may never start. A script reads the
            # data at once, and takes its further work directly from the node.
            if order.kind != INITIAL_MODEL or not study.task.is_built_in:
                prepare_directory(self._directory)
                prepare_directory(directory)
                write_atomically(record, b"")
        self._originals[study.digest] = order.variant_of

    def admit_data(self, order: WorkOrder, read_state: Callable[[], DataState]) -> None:
        """Record the data with which a study begins, and require that a variant has the data of its original.

        Without a privacy budget, the difference between the two models would reveal the changed rows.
        """
        study = order.study
        if study.privacy.epsilon is not None:
            return

        if order.variant_of is not UNSET and not self._is_decided(study):
            approval = self._read_approval(study, order.variant_of)
            if not self._has_revision(approval.study, approval.started_at, read_state()):
                raise _not_covered(study, f"the data has changed since {approval.study.name} began")

        if order.kind == INITIAL_MODEL:
            return
        state = read_state()
        if not state.changes and not self._has_revision(study, order.started_at, state):
            path = self._revision_path(study, order.started_at)
            prepare_directory(self._directory)
            prepare_directory(path.parent)
            write_atomically(path, str(state.revision).encode())

    def admit_program_data(self, order: WorkOrder, has_data_of: Callable[[Study], bool]) -> None:
        """Like ``admit_data``, for a program, which has its own record of the data."""
        study = order.study
        if order.variant_of is UNSET or self._is_decided(study):
            return

        original = self._read_approval(study, order.variant_of).study
        if not has_data_of(original):
            raise _not_covered(study, f"the data has changed since {original.name} began")

    def admit_sums(self, order: WorkOrder, data: Data) -> None:
        """Record that a script sums its dataset, and require a permission if that has changed since earlier sums."""
        permission = self._approvals.read_allowed_difference(order.study)
        summed = SummedData(self._trainer_dir, order.study, data)
        summed.admit_script(permission, is_starting=order.kind == INITIAL_MODEL)

    def _has_revision(self, study: Study, started_at: float, state: DataState) -> bool:
        recorded = read_if_exists(self._revision_path(study, started_at)) or b"0"
        return recorded == str(state.revision).encode()

    def _revision_path(self, study: Study, started_at: float) -> Path:
        return self._directory / "revisions" / start_id(study.first_digest, started_at)

    def require(self, study: Study) -> None:
        """Require that a study is approved, or is an admitted variant whose approval still holds."""
        digest = study.digest
        if self._approvals.covers_study(study):
            return

        original = None
        if not self._approvals.is_refused(digest):
            original = self._find_original(study)

        if original is None:
            self._approvals.require(study)
        elif self._read_approval(study, original).allowed_arguments:
            self._verify(study, original)  # the operator may have removed a value from the list

    def _is_decided(self, study: Study) -> bool:
        """Return whether the site has approved or refused this very study."""
        if self._approvals.is_refused(study.digest):
            return True
        return self._approvals.covers_study(study)

    def _find_original(self, study: Study) -> Digest | None:
        """Return the original under which this process or an earlier one has admitted a study; None if none has."""
        if study.digest in self._originals:
            return self._originals[study.digest]

        records = self._directory.glob("*/" + study.digest.removeprefix("sha256:"))
        record = next(records, None)
        if record is None:
            return None

        digits, _, _ = record.parent.name.partition("-")
        original = f"sha256:{digits}"
        self._verify(study, original)
        self._originals[study.digest] = original
        return original

    def _verify(self, study: Study, original: Digest) -> VariantApproval:
        approval = self._read_approval(study, original)
        if errors := compare_settings(approval.study, study, approval.allowed_arguments).errors:
            raise _not_covered(study, "; ".join(errors))
        if error := find_budget_error(study, self._read_datasets()):
            raise _not_covered(study, error)
        return approval

    def _read_approval(self, study: Study, original: Digest) -> VariantApproval:
        approval = self._approvals.read_variants(original)
        if approval is None:
            raise _not_covered(study, "there is no approval of its original's variants")
        return approval


def _not_covered(study: Study, reason: str) -> OperatorError:
    name = study.name
    return OperatorError(
        f"this site has not approved the study {name}, even as a variant ({reason})",
        remedy=f"review it (p2pfl-node study show {name}), then p2pfl-node study approve {name}",
    )
