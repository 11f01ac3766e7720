"""Charges a private script's rounds to the site's ledger."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import DataName
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.site.channel_messages import BeginRequest, Grant
from appliance.trainer.datasets.builtin import find_data
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount


@dataclass(frozen=True, slots=True)
class ScriptAccount:
    """An approved study's account in the ledgers in ``directory``. It keeps no state, so a reloaded budget applies."""

    directory: Path
    study: Study
    read_datasets: Callable[[], Mapping[DataName, Data]]

    def count(self, units: int, unit: PrivacyUnit) -> int:
        """Return the noisy number of training units. Only a study's first request uses ``units``, and pays for it.

        Raises like ``begin``.
        """
        with self._opened(units, unit) as account:
            return account.plan.rows

    def begin(self, request: BeginRequest, units: int, unit: PrivacyUnit) -> Grant:
        """Allow an attempt at a round, and charge it durably if it trains.

        Raises:
            PrivacyError: the budget of the study or of its dataset is spent.
            OperatorError: the study, the dataset or the ledger is unusable.
        """
        with self._opened(units, unit) as account:
            account.begin_round(request.round, request.recorded_studies)
            steps = 0
            if request.kind == TRAINING_ROUND and request.is_inquiry:
                account.check_round_budget()
            elif request.kind == TRAINING_ROUND:
                account.charge_attempt()
                steps = account.plan.steps

        plan = account.plan
        return Grant(rows=plan.rows, steps=steps, rate=plan.rate, noise=plan.noise, epsilon=account.epsilon)

    @contextlib.contextmanager
    def _opened(self, units: int, unit: PrivacyUnit) -> Iterator[PrivacyAccount]:
        study = self.study
        if problem := find_study_error(study):  # a Byzantine member may have started it
            raise OperatorError(problem)
        datasets = self.read_datasets()
        find_data(study, datasets)  # the budget of a dataset that a reload has removed is unknown

        ledger = Ledger(self.directory, study.task.data, datasets)
        with ledger.locked():
            yield PrivacyAccount(ledger, study, train_size=units, validation_size=0, unit=unit)
