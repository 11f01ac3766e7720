"""The parts of ``p2pfl-node data describe`` and ``data publish`` that read the table."""

from typing import Any, ClassVar

from msgspec import Struct

from appliance.consent.publications import ColumnChoices, DescriptionDraft
from appliance.protocol.settings import Data
from appliance.trainer_jobs.job import Caller, Inputs, Job


class ColumnDescription(Struct, frozen=True):
    """``statistics`` has the min, the mean and the max of a numeric column."""

    name: str
    study_name: str
    missing: int
    distinct: int
    statistics: list[float]
    is_days: bool


class TableDescription(Struct, frozen=True):
    rows: int
    columns: list[ColumnDescription]
    unreadable: list[str]
    warnings: list[str]


class DescribeJob(Job[TableDescription], frozen=True):
    result_type: ClassVar[Any] = TableDescription

    data: Data

    @property
    def code(self) -> None:
        return None

    @property
    def activity(self) -> str:
        return "reading the table"

    @property
    def inputs(self) -> Inputs:
        return Inputs.of_data([self.data])

    def run(self, caller: Caller) -> TableDescription:
        from appliance.tables.column_mapping import ColumnMapping  # noqa: PLC0415 - needs PyArrow
        from appliance.tables.table import Table  # noqa: PLC0415 - needs PyArrow

        assert self.data.path is not None  # noqa: S101 - a table source always has a path
        mapping = ColumnMapping(self.data)
        table = Table(self.data.path, mapping=mapping)

        columns = []
        for index, name in enumerate(table.names):
            caller.progress("summarizing the columns", index, len(table.names))
            summary = table.summary(name)
            statistics = (summary.minimum, summary.mean, summary.maximum)
            column = ColumnDescription(
                name=name,
                study_name=mapping.name_in_study(name),
                missing=summary.missing,
                distinct=summary.distinct,
                statistics=[value for value in statistics if value is not None],
                is_days=summary.is_days,
            )
            columns.append(column)
        return TableDescription(
            rows=table.num_rows, columns=columns, unreadable=list(table.unreadable), warnings=list(table.warnings)
        )


class PublishJob(Job[DescriptionDraft], frozen=True, kw_only=True):
    """Computes a description. ``has_header``: the operator has confirmed that the first line holds names."""

    result_type: ClassVar[Any] = DescriptionDraft

    data: Data
    choices: ColumnChoices
    has_budget: bool
    has_header: bool
    today: str
    asks: bool = False

    @property
    def code(self) -> None:
        return None

    @property
    def activity(self) -> str:
        return "reading the table"

    @property
    def inputs(self) -> Inputs:
        return Inputs.of_data([self.data])

    def run(self, caller: Caller) -> DescriptionDraft:
        from appliance.drafting.descriptions.disclosure import describe_table  # noqa: PLC0415 - needs PyArrow

        ask = caller.ask if self.asks else None
        return describe_table(
            self.data, self.choices, today=self.today, has_budget=self.has_budget, has_header=self.has_header, ask=ask
        )
