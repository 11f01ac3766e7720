"""Stores the evaluation results of models on this site's validation set, for its operator."""

import threading
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.ids import Digest, StudyName
from appliance.federation.storage.residuals import ResidualStore
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.system.checksummed import read_or_default, write_checksummed

MAX_STUDIES = 100
MAX_MODELS_PER_STUDY = 100


class LocalEvaluation(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The evaluation of one study's models on this site's validation set.

    Attributes:
        model, metrics: the most recently evaluated model, and its metrics.
        gain: the most recent comparison of a global model with this site's local model.
        answers: the metrics of this site's (possibly personalized) predictions for each global model, newest last.
    """

    model: Digest
    metrics: Metrics
    gain: Gain | None = None
    answers: dict[Digest, Metrics] = {}


_decoder = msgspec.msgpack.Decoder(dict[StudyName, LocalEvaluation])


class EvaluationStore:
    """A thread-safe store of the latest evaluation of each study.

    Each training round replaces a study's evaluation in memory. The final one must be written with ``save``, because
    the final model is not evaluated again.

    Attributes:
        residuals: the residuals of regression models. They are stored in their own file.
    """

    _MAGIC = b"p2pfl-node judgements 1\n"

    def __init__(self, path: Path) -> None:
        """Load the store from the file at ``path``. Raises StateError."""
        self._path = path
        self._lock = threading.Lock()
        self._latest: dict[StudyName, LocalEvaluation] = read_or_default({}, path, self._MAGIC, _decoder.decode)
        self.residuals = ResidualStore(path.with_name("residuals"))

    def get(self, study: StudyName) -> LocalEvaluation | None:
        """Return a study's evaluation, or None if it has none or was evicted by more recent studies."""
        return self._latest.get(study)

    def gains(self) -> dict[StudyName, Gain]:
        with self._lock:
            return {study: latest.gain for study, latest in self._latest.items() if latest.gain is not None}

    def add(self, study: StudyName, model: Digest, metrics: Metrics) -> None:
        """Record the evaluation of a model as the study's latest. ``save`` makes it durable."""
        with self._lock:
            previous = self._latest.get(study)
            gain = None if previous is None else previous.gain
            by_model = {} if previous is None else dict(previous.answers)

            # If this model was evaluated before, keep its entry: it may hold the metrics of personalized predictions.
            by_model.setdefault(model, metrics)
            evaluation = LocalEvaluation(model=model, metrics=metrics, gain=gain, answers=by_model)
            self._put(study, evaluation)

    def add_gain(self, study: StudyName, gain: Gain) -> None:
        """Record the comparison of a global model with this site's local model."""
        with self._lock:
            previous = self._latest.get(study)
            if previous is None:
                previous = LocalEvaluation(model=gain.model, metrics=gain.together)

            newest_gain = previous.gain if _is_older(gain, previous) else gain
            by_model = {**previous.answers, gain.model: gain.effective_metrics}
            evaluation = LocalEvaluation(
                model=previous.model, metrics=previous.metrics, gain=newest_gain, answers=by_model
            )
            self._put(study, evaluation)

    def _put(self, study: StudyName, evaluation: LocalEvaluation) -> None:
        """Make a study the most recent in the store, and evict the oldest models and studies beyond the limits."""
        models = list(evaluation.answers.items())
        newest_models = dict(models[-MAX_MODELS_PER_STUDY:])
        evaluation = msgspec.structs.replace(evaluation, answers=newest_models)

        studies = [(name, stored) for name, stored in self._latest.items() if name != study]
        studies.append((study, evaluation))
        self._latest = dict(studies[-MAX_STUDIES:])

    def save(self) -> None:
        """Write all evaluations to disk, durably. Raises StateError."""
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(self._latest))


def _is_older(gain: Gain, evaluation: LocalEvaluation) -> bool:
    """Return whether ``gain`` belongs to an older model than the gain stored in ``evaluation``."""
    if evaluation.gain is None:
        return False

    oldest_first = list(evaluation.answers)
    stored_model = evaluation.gain.model
    if gain.model not in oldest_first or stored_model not in oldest_first:
        return False
    return oldest_first.index(gain.model) < oldest_first.index(stored_model)
