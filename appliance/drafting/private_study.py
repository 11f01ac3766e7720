"""What ``study new --epsilon`` checks and reports about a tabular study with differential privacy."""

import math
import statistics
from collections.abc import Iterator, Mapping
from pathlib import Path

from appliance.aggregation.trees.forest import COUNTING_ROUNDS, TREES_PER_ROUND
from appliance.aggregation.trees.private.binning import NEW_CODE_Z
from appliance.common.errors import OperatorError
from appliance.drafting.draft import short_path
from appliance.drafting.study_text import UNIT_NOTE
from appliance.protocol.metric_noise import min_column_rows, min_validation_rows, tree_round_sigma
from appliance.study_setup.study_file import parse_valid_study
from appliance.tables.identifiers import declared_id
from appliance.tables.table import Table
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.privacy.noisy_sizes import PersonCounts, find_declared_bounds, min_training_persons
from appliance.trainer.tabular.private_table import PrivateTable

_MIN_TREES_PER_COLUMN = 3


def count_units(table: Table) -> int:
    """Return the number of a table's persons if its dataset declares an ``id``, or else of its rows."""
    column = declared_id(table)
    if not column:
        return table.num_rows
    names, _ = table.identifier_column(column)
    return len(names) - names.count("")


class PrivateDraft:
    """Reviews the text of a private study for sites of given sizes, which are in privacy units."""

    def __init__(
        self, text: str, sites: int, rows_by_site: Mapping[str, int], validation_rows: Mapping[str, int]
    ) -> None:
        """``validation_rows`` has the sites with a separate validation file. Raises OperatorError."""
        self._study = parse_valid_study(text, Path("the draft"))
        self._options = parse_options(self._study.task.options)
        self._sites = max(sites, len(rows_by_site))
        self._rows = list(rows_by_site.values())
        self._needed_rows = min_validation_rows(self._study)
        self._validation_rows = {site: round(rows * self._options.held_out) for site, rows in rows_by_site.items()}
        self._validation_rows.update(validation_rows)

    def report(self, *, uncovered: str) -> Iterator[tuple[str, str]]:
        """Yield the summary's lines. ``uncovered`` names what the draft took from the rows without noise."""
        privacy = self._study.privacy
        yield "privacy", f"epsilon {privacy.epsilon:g} at delta {privacy.delta:g}"
        yield "", UNIT_NOTE
        yield "", f"it does not cover {uncovered}"
        total_rows = round(self._needed_rows / self._options.held_out)
        yield "metrics", f"need about {self._needed_rows} validation rows at a site, or {total_rows} rows in all"
        yield "", "with id, these numbers and those of the warnings are persons"

    def warnings(self) -> Iterator[str]:
        too_small = [site for site, rows in self._validation_rows.items() if rows < self._needed_rows]
        if too_small:
            yield (
                f"too small to report metrics at this epsilon: {', '.join(too_small)}. Such a site still trains. If no "
                "site reports metrics, there is no best model: use latest, or raise --epsilon."
            )

        yield from self._column_warnings()
        if self._study.has_private_trees:
            yield from self._tree_warnings()

    def person_warnings(self, counts_by_file: Mapping[str, PersonCounts], shards: int) -> Iterator[str]:
        """Yield a warning for each table whose sites have too few persons for the study's bounds."""
        bounds = find_declared_bounds(self._study)
        if bounds is None:
            return
        for file, counts in counts_by_file.items():
            needed = round(min_training_persons(self._study, counts, bounds) / (1 - self._options.held_out))
            if len(counts.training) // shards < needed:
                yield (
                    f"with id, a site like {file} needs about {needed} persons. With fewer it adds much noise, so the "
                    "model may be poor and its risks too high. Add persons, or raise --epsilon."
                )

    def _column_warnings(self) -> Iterator[str]:
        if not self._rows:
            return
        expected_rows = self._sites * statistics.fmean(self._rows)
        training_rows = min_column_rows(self._study, len(self._options.numbers), self._sites)
        needed_rows = training_rows / (1 - self._options.held_out)
        if expected_rows < needed_rows:
            yield (
                f"unless the {self._sites} sites together have about {needed_rows:.0f} rows, noise can hide numeric "
                "columns from the model, above all years and dates. Use fewer columns, or a larger epsilon."
            )

    def _tree_warnings(self) -> Iterator[str]:
        columns = len(self._options.numbers) + len(self._options.categories)
        hashed = [name for name, values in self._options.categories.items() if isinstance(values, int)]
        if hashed:
            sigma = tree_round_sigma(self._study) * math.sqrt(self._sites * max(1, columns / COUNTING_ROUNDS))
            yield (
                f"the trees learn a hashed value of {', '.join(hashed)} only if it has about {NEW_CODE_Z * sigma:.0f} "
                "training rows at all sites together. A value that you list in the study needs fewer."
            )

        trees = TREES_PER_ROUND * ((self._study.rounds.last or 0) - COUNTING_ROUNDS)
        if columns * _MIN_TREES_PER_COLUMN > trees:
            yield (
                f"each of the {trees} trees uses one of the {columns} columns, so the model learns little or nothing "
                f"from each column. Choose at most {trees // _MIN_TREES_PER_COLUMN} with --feature."
            )

    def format_warnings(self, table: Table) -> Iterator[str]:
        """Yield a warning if the stricter rules for reading a private table reject this table."""
        options = self._options
        numbers = options.typed_numbers
        texts = [*options.categories]
        if options.classes:
            texts.append(options.label)
        else:
            numbers.append(options.label)

        path = table.file.path
        mapping = table.mapping.with_optional(options.optional_sources)
        try:
            PrivateTable(path, numbers, texts, mapping, times=(), optional="", options=options, strict=True)
        except OperatorError as error:
            yield f"with epsilon, {short_path(path)} can't be read yet: {error}"
