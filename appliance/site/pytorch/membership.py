"""The study that a script joins, and what its loop needs to know about a work."""

import os
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import INITIAL_MODEL, STATISTICS_ROUND
from appliance.site.client import SITE_VARIABLE
from appliance.site.mapped_file import CHECKPOINTS_VARIABLE, DEFAULT_CHECKPOINTS
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.own_model import KEPT_STATE_VARIABLE
from appliance.site.pytorch.notices import print_line
from appliance.site.pytorch.ranks import Ranks
from appliance.site.pytorch.revision import Revision
from appliance.site.work import Work
from appliance.site.work_orders import AmendmentStart


class Membership(Struct, frozen=True):
    """The site socket and the study that a script joins.

    Attributes:
        checkpoints: the directory for what holds for this revision only, such as that personal epochs are pending.
        kept_state: the directory of the state that continues across revisions.
        is_bundled: whether the trainer has started the script.
    """

    socket: Path
    study: str
    checkpoints: Path
    kept_state: Path
    is_bundled: bool

    def state_directory(self, round_: "Round", ranks: Ranks) -> Path:
        return self.kept_state / f"{self.study}-{round_.run}-{ranks.rank}-of-{ranks.size}"

    def find_state_directories(self, ranks: Ranks) -> list[Path]:
        """Return this rank's directories for all starts of a bundled script's study, the latest last."""
        directories = self.kept_state.glob(f"{self.study}-*-{ranks.rank}-of-{ranks.size}")
        return sorted(directories, key=lambda directory: directory.stat().st_mtime_ns)


def find_membership(site: Path | str | None, study: str | None) -> Membership | None:
    """Return what the arguments or the environment declare. If they name no site, say so and return None."""
    socket = site or os.environ.get(SITE_VARIABLE)
    started_study, _, started_digest = os.environ.get(STUDY_VARIABLE, "").partition("@")
    name = started_study or study

    if not socket:
        if os.environ.get("RANK", "0") == "0":
            print_line("This run trains alone: no study started it, and no site is given.")
        return None
    if not name:
        raise OperatorError(f"name the study to join at {socket}: set {STUDY_VARIABLE}, or pass study= to federate")

    checkpoints = Path(os.environ.get(CHECKPOINTS_VARIABLE) or DEFAULT_CHECKPOINTS)
    kept_state = Path(os.environ.get(KEPT_STATE_VARIABLE) or checkpoints)
    return Membership(
        socket=Path(socket).absolute(),
        study=name,
        checkpoints=checkpoints.absolute(),
        kept_state=kept_state.absolute(),
        is_bundled=bool(started_digest),
    )


class Round(Struct, frozen=True, kw_only=True):
    """What rank 0 tells the other ranks about a work.

    Attributes:
        run: tells this run of the study at this site from all others.
        number: ``Work.study_round``.
        trains: whether the work is more than an evaluation.
        is_preliminary: whether the work precedes the training rounds, and not every site may get it.
        epochs, last: the study's ``training.epochs`` and ``rounds.last``.
        script: the starting site's script in the first revision; None while this site has yet to build the initial
            model.
        tries_amendment: whether the work only tries an amendment that is not in effect yet.
    """

    run: str
    number: int
    trains: bool
    is_preliminary: bool
    epochs: int
    last: int | None
    script: ScriptMetadata | None
    amendments: tuple[AmendmentStart, ...] = ()
    revision: Revision = Revision()
    tries_amendment: bool = False

    @classmethod
    def of_work(cls, work: Work) -> "Round":
        script = None
        if work.kind != INITIAL_MODEL:
            script = ScriptMetadata.decode(read_metadata(work._read_base()))

        revision = Revision.of_study(work.study)
        is_initial = work.kind == INITIAL_MODEL or work._defines_metrics
        return cls(
            run=f"{work.site}-{work.order['started_at']}",
            number=work.study_round,
            amendments=msgspec.convert(work.order.get("amendments", ()), tuple[AmendmentStart, ...]),
            trains=bool(work.epochs),
            is_preliminary=work.kind in (INITIAL_MODEL, STATISTICS_ROUND),
            epochs=work.study["training"]["epochs"],
            last=work.study["rounds"]["last"],
            script=script,
            revision=revision,
            tries_amendment=is_initial and bool(revision.key),
        )
