"""How good models are on this site's own held-out rows, for its operator."""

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
    """How good a study's models are on this site's held-out rows.

    Attributes:
        model, metrics: the newest model that was judged, and its metrics here.
        gain: how much this site gains from the newest common model that it has compared with its own.
        answers: the metrics of this site's answers with each model, the newest ones last.
    """

    model: Digest
    metrics: Metrics
    gain: Gain | None = None
    answers: dict[Digest, Metrics] = {}


_decoder = msgspec.msgpack.Decoder(dict[StudyName, LocalEvaluation])


class EvaluationStore:
    """A judgement for each study. Threads may call its methods at the same time.

    While a study trains, each round brings a new judgement. The last one must be kept: nobody judges that model again.
    """

    _MAGIC = b"p2pfl-node judgements 1\n"

    def __init__(self, path: Path) -> None:
        """``path``: the file's. Raises StateError."""
        self._path = path
        self._lock = threading.Lock()
        self._newest: dict[StudyName, LocalEvaluation] = read_or({}, path, self._MAGIC, _decoder.decode)

    def get(self, study: StudyName) -> LocalEvaluation | None:
        """Return a study's judgement; None if it has none, or too many others were judged since."""
        return self._newest.get(study)

    def add(self, study: StudyName, model: Digest, metrics: Metrics) -> None:
        """Replace a study's judgement after a model was judged. ``keep`` makes it durable."""
        with self._lock:
            former = self._newest.get(study)
            answers = {} if former is None else former.answers
            gain = None if former is None else former.gain
            # If the model was judged before, the metrics of this site's answers with it may be known: keep them.
            self._put(study, LocalEvaluation(model, metrics, gain, {**answers, model: answers.get(model, metrics)}))

    def gained(self, study: StudyName, gain: Gain) -> None:
        """Add the result of comparing a common model with this site's own one."""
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
        """Make all judgements durable. Raises StateError."""
        write_checked(self._path, self._MAGIC, msgspec.msgpack.encode(self._newest))


def _is_older(gain: Gain, judgement: LocalEvaluation) -> bool:
    """Tell whether the gain is from an older model than the judgement's gain."""
    order = [*judgement.answers]
    last = None if judgement.gain is None else judgement.gain.model
    return gain.model in order and last in order and order.index(gain.model) < order.index(last)
