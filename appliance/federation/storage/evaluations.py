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
        residuals: those of regression models. They have their own file, which release 0.2 ignores.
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

    def add(self, study: StudyName, model: Digest, metrics: Metrics) -> None:
        """Record the evaluation of a model as the study's latest. ``save`` makes it durable."""
        with self._lock:
            previous = self._latest.get(study)
            by_model = {} if previous is None else previous.answers
            gain = None if previous is None else previous.gain
            # If this model was evaluated before, keep its entry: it may hold the metrics of personalized predictions.
            self._put(study, LocalEvaluation(model, metrics, gain, {**by_model, model: by_model.get(model, metrics)}))

    def add_gain(self, study: StudyName, gain: Gain) -> None:
        """Record the comparison of a global model with this site's local model."""
        with self._lock:
            previous = self._latest.get(study, LocalEvaluation(gain.model, gain.together))
            newest = previous.gain if _is_older(gain, previous) else gain
            by_model = {**previous.answers, gain.model: gain.effective_metrics}
            self._put(study, LocalEvaluation(previous.model, previous.metrics, newest, by_model))

    def _put(self, study: StudyName, evaluation: LocalEvaluation) -> None:
        retained = dict([*evaluation.answers.items()][-MAX_MODELS_PER_STUDY:])
        others = [(name, each) for name, each in self._latest.items() if name != study]
        evaluation = msgspec.structs.replace(evaluation, answers=retained)
        self._latest = dict([*others[1 - MAX_STUDIES :], (study, evaluation)])

    def save(self) -> None:
        """Write all evaluations to disk, durably. Raises StateError."""
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(self._latest))


def _is_older(gain: Gain, evaluation: LocalEvaluation) -> bool:
    """Return whether ``gain`` belongs to an older model than the gain stored in ``evaluation``."""
    order = [*evaluation.answers]
    last = None if evaluation.gain is None else evaluation.gain.model
    return gain.model in order and last in order and order.index(gain.model) < order.index(last)
