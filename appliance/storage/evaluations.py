"""Stores the evaluation results of models on this site's validation set, for its operator."""

import threading
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.ids import Digest, StudyName
from appliance.common.model_metadata import Gain, Metrics
from appliance.storage.checksummed import read_or, write_checked

MOST_STUDIES = 100
MOST_ANSWERS = 100


class LocalEvaluation(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The evaluation of one study's models on this site's validation set.

    Attributes:
        model, metrics: the most recently evaluated model, and its metrics.
        gain: the comparison of the latest compared global model with this site's local model.
        answers: the metrics of this site's (possibly personalized) predictions for each global model, newest last.
    """

    model: Digest
    metrics: Metrics
    gain: Gain | None = None
    answers: dict[Digest, Metrics] = {}


_decoder = msgspec.msgpack.Decoder(dict[StudyName, LocalEvaluation])


class EvaluationStore:
    """A thread-safe store of the latest evaluation of each study.

    Each training round replaces a study's evaluation. The last one must be saved: that model is not evaluated again.
    """

    _MAGIC = b"p2pfl-node judgements 1\n"

    def __init__(self, path: Path) -> None:
        """Load the store from the file at ``path``. Raises StateError."""
        self._path = path
        self._lock = threading.Lock()
        self._newest: dict[StudyName, LocalEvaluation] = read_or({}, path, self._MAGIC, _decoder.decode)

    def get(self, study: StudyName) -> LocalEvaluation | None:
        """Return a study's evaluation, or None if it has none or was evicted by more recent studies."""
        return self._newest.get(study)

    def add(self, study: StudyName, model: Digest, metrics: Metrics) -> None:
        """Record the evaluation of a model as the study's latest. ``save`` makes it durable."""
        with self._lock:
            former = self._newest.get(study)
            answers = {} if former is None else former.answers
            gain = None if former is None else former.gain
            # If the model was evaluated before, keep any metrics of the personalized predictions with it.
            self._put(study, LocalEvaluation(model, metrics, gain, {**answers, model: answers.get(model, metrics)}))

    def gained(self, study: StudyName, gain: Gain) -> None:
        """Record the comparison of a global model with this site's local model."""
        with self._lock:
            former = self._newest.get(study, LocalEvaluation(gain.model, gain.together))
            newest = former.gain if _is_older(gain, former) else gain
            answers = {**former.answers, gain.model: gain.answer}
            self._put(study, LocalEvaluation(former.model, former.metrics, newest, answers))

    def _put(self, study: StudyName, judgement: LocalEvaluation) -> None:
        kept = dict([*judgement.answers.items()][-MOST_ANSWERS:])
        others = [(name, each) for name, each in self._newest.items() if name != study]
        judgement = msgspec.structs.replace(judgement, answers=kept)
        self._newest = dict([*others[1 - MOST_STUDIES :], (study, judgement)])

    def keep(self) -> None:
        """Write all evaluations to disk, durably. Raises StateError."""
        write_checked(self._path, self._MAGIC, msgspec.msgpack.encode(self._newest))


def _is_older(gain: Gain, judgement: LocalEvaluation) -> bool:
    """Return whether ``gain`` belongs to an older model than the gain stored in ``evaluation``."""
    order = [*judgement.answers]
    last = None if judgement.gain is None else judgement.gain.model
    return gain.model in order and last in order and order.index(gain.model) < order.index(last)
