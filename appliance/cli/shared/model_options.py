"""Options and helpers that the ``model`` commands share."""

import textwrap
from pathlib import Path
from typing import Any

import click

from appliance.common.absence_reasons import format_names
from appliance.common.errors import SEVERAL_STUDIES, OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.sdk.client import NodeApi
from appliance.sdk.model_versions import VERSION_ALIASES, require_training
from appliance.sdk.views.studies import StudyView


class _VersionType(click.IntRange):
    """A version number, or ``best`` or ``latest``, which stay strings."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value in VERSION_ALIASES:
            return value
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            self.fail(f"{value!r} is not a version number, best or latest.", param, ctx)


VERSION = _VersionType(min=0, max=2**62 - 1)
study_option = click.option("--study", help="The name of the study. It is required if the cluster has several.")


def choose_study(api: NodeApi, study: StudyName | None) -> StudyName | None:
    """Return the named study, or else the only one with models; None if the cluster has no study.

    A trial study counts only while there is no other. Raises OperatorError if the study is an analysis, or if several
    could be meant.
    """
    if study is None:
        known = api.studies(archived=False)
    else:
        known = api.studies(archived=True, name=study)

    trainings = [details for details in known if not details.view.is_analysis]
    if known and not trainings:
        require_training(known[-1].view)
    if study is not None:
        return study

    candidates = [details for details in trainings if not details.study.is_trial] or trainings
    names = [details.view.name for details in candidates]
    if len(names) > 1:
        raise OperatorError(
            f"the cluster has the studies {format_names(names)}", kind=SEVERAL_STUDIES, remedy="name one with --study"
        )
    return names[0] if names else None


def warn_of_restarted_selection(requested: Version | str, view: StudyView) -> None:
    """Warn if ``best`` or ``latest`` stands for a model that was never compared with an earlier best model."""
    if requested in VERSION_ALIASES and view.data.selection_warning:
        text = escape_unprintable(f"Warning: {view.data.selection_warning}")
        click.echo(textwrap.fill(text, width=80), err=True)


def check_overwrite(*paths: Path, force: bool) -> None:
    for path in paths:
        if path.exists() and not force:
            raise OperatorError(f"{path} already exists", remedy="use --force to overwrite it")
