"""Keeps the automatic retries of a faulty private script from spending its whole budget."""

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.site.channel_messages import BeginRequest, Grant
from appliance.trainer.units.server import Begin

MAX_FAILURES = 2


class ChargedFailures:
    """Each study's failures after a charge, in this process. Only one script runs at a time."""

    def __init__(self) -> None:
        self._failures: dict[Digest, list[str]] = {}
        self._revisions: dict[Digest, int] = {}
        self._charged_study: Digest | None = None

    def on_data(self, study: Digest, revision: int) -> None:
        """Forget the failures on another revision of the data, which may have been corrected."""
        if self._revisions.get(study) != revision:
            self._failures.pop(study, None)
        self._revisions[study] = revision

    def limit(self, study: Digest, begin: Begin) -> Begin:
        """Return the ledger for one start of a script. It refuses to train after ``MAX_FAILURES``."""
        self._charged_study = None
        failures = self._failures.setdefault(study, [])

        def begin_unless_failing(request: BeginRequest, units: int, unit: PrivacyUnit) -> Grant:
            if request.kind == TRAINING_ROUND and len(failures) >= MAX_FAILURES:
                raise OperatorError(
                    f"the script has failed {len(failures)} times after its round was charged, so it is not tried "
                    f"again, which would spend more budget. Correct the data, restart the trainer, or stop the study. "
                    f"The last failure: {failures[-1]}"
                )
            grant = begin(request, units, unit)
            if grant.steps:
                self._charged_study = study
            return grant

        return begin_unless_failing

    def add(self, study: Digest, failure: str) -> None:
        """Count a script's own failure, if the ledger has been charged since its start."""
        if self._charged_study == study:
            self._failures[study].append(failure)
