"""Loads a study's analysis and the rows that it runs on. Does not import PyTorch."""

import functools
import inspect
import logging
from pathlib import Path
from typing import TYPE_CHECKING

from appliance.analysis.interface import Analysis
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.analysis.versions import EARLIER_STUDIES_VERSION, VERSION
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings
from appliance.task_types.registry import task_type
from appliance.trainer.loading import task_code
from appliance.trainer.loading.import_errors import describe_import_error
from appliance.trainer.process.analysis_isolation import IsolatedPlugin

if TYPE_CHECKING:
    from appliance.trainer.tabular.analysis_rows import TableRows

log = logging.getLogger(__name__)


def load_analysis(task: TaskSettings, code_dir: Path | None, version: int = VERSION) -> Analysis:
    """Import an analysis, if this site has exactly the code that the study pins. Raises OperatorError.

    Sites compute only the current version. ``evidence --recompute`` passes the version of a stored result.
    """
    task_code.verify_requirements(task, code_dir)
    if task_type(task).declares_totals:
        from appliance.analysis.statistics.analysis import statistics  # noqa: PLC0415 - a node needs only its version

        return functools.partial(statistics, version=version)

    analysis = IsolatedPlugin(task, code_dir)
    try:
        function = analysis.load(modules={})
        signature = inspect.signature(function)
    except OperatorError:
        raise
    except Exception as error:  # a plug-in may raise anything
        log.debug("the analysis %s can't be loaded", task.name, exc_info=error)
        if isinstance(error, ImportError):
            reason = describe_import_error(error)
        else:
            reason = f"{type(error).__name__}: {error}"
        raise OperatorError(f"task.name: {task.name} can't be loaded ({reason})") from error

    try:
        signature.bind("rows", "options")
    except TypeError:
        raise OperatorError(
            f"task.name: {task.name} is not an analysis, which takes (rows, options)",
            remedy="to train with it, remove task.kind",
        ) from None

    if version < EARLIER_STUDIES_VERSION:
        return analysis
    from appliance.analysis.statistics.plugin_check import check_plugin  # noqa: PLC0415 - as above

    return functools.partial(check_plugin, analysis)


def load_rows(task: TaskSettings, data: Data) -> "TableRows":
    """Read a site's table: only the study's columns if they are known in advance. Raises OperatorError."""
    from appliance.trainer.tabular.analysis_rows import TableRows  # noqa: PLC0415 - imports PyArrow

    if not task_type(task).declares_totals:
        return TableRows(data)

    options = parse_options(task.options)
    columns = [*options.declared_numbers, *options.declared_categories]
    rows = TableRows(
        data,
        columns,
        expect=options.expect,
        labels=options.captions,
        where_only=options.where_only,
        other_codes=options.other_codes,
    )
    if options.per_person:
        rows.keep_one_per_person(options.per_person, options)

    # Parse each column, so that a bad value is an error before the first sum, while the file may still change.
    for column in options.declared_numbers:
        rows.numbers(column)
    for column, values in options.declared_categories.items():
        rows.categories(column, values)
    if options.where:
        rows.check_cohort(options)
    return rows
