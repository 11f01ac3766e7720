"""The table of the paths that a site stores, with what a backup and a restore do with each."""

from collections.abc import Callable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from appliance.backup import node_records
from appliance.node.handlers.overlap_reports import merge_overlaps
from appliance.node.handlers.reported_epsilons import merge_reported_epsilons
from appliance.node.proposals.store import merge_proposed_weights, proposal_version
from appliance.trainer.evaluation.sample_records import sample_record_version
from appliance.trainer.process.analysis_session import rows_record_version
from appliance.trainer.process.dataset_record import dataset_record_version
from appliance.trainer.process.export_signs import tables_record_version
from appliance.trainer.process.sent_results import merge_sent_results
from appliance.trainer.programs.program_data import program_record_version


@dataclass(frozen=True, slots=True)
class Replace:
    """The backup's copy replaces the machine's. With ``always``, the machine's goes even if the backup has none."""

    always: bool = False


@dataclass(frozen=True, slots=True)
class Keep:
    """The machine's copy stays, unless the backup's has a higher ``version``. A damaged file has the lowest."""

    version: Callable[[Path], tuple[float, ...]] | None = None


@dataclass(frozen=True, slots=True)
class Merge:
    """``add`` adds the machine's file, its second argument, to the backup's file.

    It is None for a directory whose files depend on each other, and which ``Restoration`` merges as a whole.
    """

    add: Callable[[Path, Path], None] | None = None


@dataclass(frozen=True, slots=True)
class StoredPath:
    """``pattern`` begins with the area of the archive, and also covers all that is below a directory."""

    pattern: str
    content: str
    action: Replace | Keep | Merge
    is_backed_up: bool = True

    @property
    def parts(self) -> list[str]:
        return self.pattern.split("/")


def _round_state(pattern: str, content: str) -> StoredPath:
    """Using a round's state again could repeat a mask, a token or differential privacy noise."""
    return StoredPath(pattern, content, Replace(always=True), is_backed_up=False)


def _machine_state(pattern: str, content: str) -> StoredPath:
    return StoredPath(pattern, content, Keep(), is_backed_up=False)


STORED_PATHS = (
    StoredPath("config/approved", "approvals and refusals", Merge()),
    _machine_state("config/published", "published descriptions"),
    _round_state("state/update", "pending updates, and their residuals"),
    _round_state("state/locks", "a round's secret shares"),
    _round_state("state/tokens.seed", "the seed of a round's tokens"),
    _round_state("state/collected", "the updates that a leader has received"),
    _round_state("state/arriving", "unfinished transfers"),
    StoredPath("state/consensus", "the consensus log", Replace(always=True)),
    StoredPath("state/models", "retained models and bundles", Replace(always=True)),
    StoredPath("state/evidence", "audit evidence", Replace(always=True)),
    StoredPath("state/evidence-certificates.pem", "the certificates for that evidence", Replace()),
    StoredPath("state/certificates.pem", "the peers' certificates", Replace()),
    StoredPath("state/trust.pem", "the shared CAs' revocation lists", Merge(node_records.merge_shared_trust)),
    StoredPath("state/crls.pem", "the members' revocation lists", Merge(node_records.merge_anchor_crls)),
    StoredPath("state/archive/*", "an archived study, or its removal", Replace()),
    StoredPath("state/reviews.json", "the digests of reviewed studies", Merge(node_records.merge_reviews)),
    StoredPath("state/code-origins.json", "who proposed which code", Merge(node_records.merge_origins)),
    StoredPath("state/own-approvals", "approvals under a former member's name", Replace()),
    StoredPath("state/proposals/*.proposal", "a proposal, and its refusal", Keep(proposal_version)),
    StoredPath("state/proposals/weights", "the digests of proposed weights", Merge(merge_proposed_weights)),
    StoredPath("state/proposals/uploads/*", "a proposal's model or bundle", Replace()),
    StoredPath("state/proposals/restored", "marks the proposals as restored", Replace()),
    StoredPath("state/overlaps", "whether validation rows trained a model", Merge(merge_overlaps)),
    StoredPath("state/epsilons", "the epsilons that a study's code has reported", Merge(merge_reported_epsilons)),
    StoredPath("state/data-reports", "the trainer's reports on the data", Replace()),
    StoredPath("state/column-sums", "this site's column statistics, and the exact ones of all sites", Replace()),
    StoredPath("state/value-counts", "comparisons of this site's values", Replace()),
    StoredPath("state/judgements", "this site's latest evaluations", Replace()),
    StoredPath("state/residuals", "the residuals of regression models", Replace()),
    StoredPath("state/site-curves", "the metrics that sites have shared, for the console", Replace()),
    StoredPath("state/gains/*", "the sites' gains over training alone", Keep()),
    StoredPath("state/server-apps", "the outcomes of ServerApps", Replace()),
    StoredPath("state/raftos", "the log of the raftos engine", Replace()),
    StoredPath("state/former*", "the state in a former cluster", Replace()),
    _machine_state("state/consensus.former*", "the log from before a recovery"),
    _machine_state("state/before-restore-*", "what a restore has replaced"),
    _machine_state("state/restored", "keeps a restored node from voting"),
    _machine_state("state/prepared", "the environments and pinned files of `study prepare`"),
    _machine_state("state/failures", "the sites' last failures and released tracebacks, which the peers send again"),
    _machine_state("state/lock", "the node's lock"),
    _machine_state("state/operator.sock", "the operator API"),
    _machine_state("state/site", "the site API, and queued batch jobs"),
    _machine_state("state/lost+found", "the file system's own directory"),
    StoredPath("trainer/privacy", "the privacy ledgers", Merge()),
    StoredPath("trainer/analyses/*.json", "the rows of an analysis", Keep(rows_record_version)),
    StoredPath("trainer/analyses/sketches/*/*", "an analysis's sketches, their key, and what was compared", Keep()),
    StoredPath("trainer/analyses/sent-results/*", "the rows behind each sent result", Merge(merge_sent_results)),
    StoredPath("trainer/analyses/summed-data/*/*", "a state of a dataset that a study has summed", Keep()),
    StoredPath("trainer/analyses/variants/*/*", "a variant that has run, or its original's data", Keep()),
    StoredPath(
        "trainer/analyses/data-revisions/*+tables", "the sizes of complete exports", Keep(tables_record_version)
    ),
    StoredPath("trainer/analyses/data-revisions/*+program", "a program's data changes", Keep(program_record_version)),
    StoredPath("trainer/analyses/data-revisions/*", "a dataset's revision", Keep(dataset_record_version)),
    _machine_state("trainer/analyses/charged-failures", "a private script's failures after a charge"),
    StoredPath("trainer/trained-samples/*", "the rows that trained a study", Keep(sample_record_version)),
    StoredPath("trainer/local-layers/*", "a study's local layers", Replace()),
    StoredPath("trainer/programs/*", "a study's workspace", Replace()),
    StoredPath("trainer/own/*", "a study's local model, or a script's own model", Replace()),
    _round_state(
        "trainer/checkpoint", "checkpoints, stored updates, and what `federate` keeps until a study is deleted"
    ),
    _machine_state("trainer/data", "cached data"),
    _machine_state("trainer/unpacked-bundles", "running code, and each study's copy of its pinned files"),
    _machine_state("trainer/code", "leftover unpacked bundles"),
    _machine_state("trainer/before-restore-*", "what a restore has replaced"),
)
"""The first row that matches applies. A released ``restore`` rejects a new top-level directory of ``trainer``."""


def find_stored_path(name: str) -> StoredPath | None:
    """Return the row that covers a path; None if there is none."""
    parts = name.split("/")
    for row in STORED_PATHS:
        if len(row.parts) <= len(parts) and all(map(fnmatchcase, parts, row.parts)):
            return row
    return None


def has_rows_below(name: str) -> bool:
    """Return whether the entries of a directory have their own rows."""
    parts = name.split("/")
    return any(len(row.parts) > len(parts) and all(map(fnmatchcase, parts, row.parts)) for row in STORED_PATHS)


def is_backed_up(area: str, entry: str) -> bool:
    """Return whether a backup holds a top-level entry of the ``state`` or ``trainer`` area."""
    name = f"{area}/{entry}"
    if row := find_stored_path(name):
        return row.is_backed_up
    if area == "state":
        return entry != "trainer"  # which is its own area
    return has_rows_below(name)  # the trainer's other files may be datasets
