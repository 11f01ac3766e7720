"""Compares this site's shares of values with the other sites' shares, in each study with trees.

Only a study's first rounds have counts in their totals. They are stored, so that changed data can be compared too.
An analysis compares in the trainer, and only its findings are stored.
"""

from collections.abc import Mapping
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.aggregation.count_rounding import update_weight
from appliance.aggregation.trees.queries import CountTotals
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, Round, StudyName
from appliance.federation.studies.state import StudyState
from appliance.node.status.data_warnings import DataWarning, share_warning
from appliance.protocol.data_reports import ValueCounts
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.task_types.tabular_options import parse_options
from appliance.task_types.value_counts import count_total_values, share_findings, subtract_own

_MAGIC = b"p2pfl-node value counts 1\n"


class _Check(Struct, frozen=True, kw_only=True):
    """The comparison in one study.

    Attributes:
        round: the round of the first counts, which tells this start of the study from a later one.
        own, samples: the counts and the number of this site's latest training rows.
        others: the other sites' counts.
    """

    study_digest: Digest
    round: Round
    own: ValueCounts = {}
    samples: int = 0
    others: ValueCounts = {}
    findings: list[str] = []

    def belongs_to(self, state: StudyState | None) -> bool:
        if state is None or state.digest != self.study_digest:
            return False
        initial = state.lineage.get(version=0)
        return initial is None or initial.round < self.round


_decoder = msgspec.msgpack.Decoder(dict[StudyName, _Check])


class ShareChecks:
    """The checks by study. Only ``save`` may run outside the event loop. The constructor raises StateError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._checks: dict[StudyName, _Check] = read_or_default({}, path, _MAGIC, _decoder.decode)
        self._saved = self._checks

    def on_own_counts(self, state: StudyState, round_: Round, own: ValueCounts, samples: int) -> None:
        check = self._find(state, round_)
        if own != check.own:
            self._compare(state, replace(check, own=own, samples=samples))

    def on_totals(self, state: StudyState, round_: Round, totals: CountTotals, *, is_included: bool) -> None:
        try:
            options = parse_options(state.study.task.options)
        except OperatorError:  # another site's software may have committed invalid options
            return

        check = self._find(state, round_)
        others = count_total_values(options, totals)
        if is_included:
            others = subtract_own(others, check.own, update_weight(state.study, check.samples))
        self._compare(state, replace(check, others=check.others | others))

    def on_analysis(self, state: StudyState, round_: Round, findings: list[str]) -> None:
        if not findings and not self._checks:  # there is no earlier warning to supersede
            return

        check = replace(self._find(state, round_), findings=findings)
        if check != self._checks.get(state.study.name):
            self._checks = {**self._checks, state.study.name: check}

    def _find(self, state: StudyState, round_: Round) -> _Check:
        check = self._checks.get(state.study.name)
        if check is not None and check.belongs_to(state):
            return check
        return _Check(study_digest=state.digest, round=round_)

    def _compare(self, state: StudyState, check: _Check) -> None:
        findings = share_findings(parse_options(state.study.task.options), check.own, check.others)
        self._checks = {**self._checks, state.study.name: replace(check, findings=findings)}

    def warnings(self, studies: Mapping[StudyName, StudyState]) -> list[DataWarning]:
        """Return the warnings of unfinished studies, and of each dataset's latest study."""
        current = [
            (studies[name], check) for name, check in self._checks.items() if check.belongs_to(studies.get(name))
        ]
        current.sort(key=lambda pair: pair[1].round)
        latest = {state.study.task.data: check for state, check in current}

        warnings = []
        for state, check in current:
            is_superseded = state.state == "finished" and check is not latest[state.study.task.data]
            if check.findings and not is_superseded:
                warnings.append(share_warning(state.study, check.findings))
        return warnings

    @property
    def revision(self) -> object:
        """A value that changes whenever a check does."""
        return self._checks

    def forget_deleted(self, studies: Mapping[StudyName, StudyState]) -> None:
        self._checks = {name: check for name, check in self._checks.items() if name in studies}

    @property
    def needs_save(self) -> bool:
        return self._saved is not self._checks

    def save(self) -> None:
        """Write the checks. Raises StateError; the next attempt then waits for their next change."""
        self._saved = self._checks
        write_checksummed(self._path, _MAGIC, msgspec.msgpack.encode(self._saved))
