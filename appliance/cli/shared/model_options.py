"""Options and helpers that the ``model`` commands share."""

import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config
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
study_option = click.option("--study", help="The name of the study.  [default: the last to train or evaluate]")


def model_api(config: Config, study: StudyName | None) -> NodeApi:
    """Return the node's API for a command that needs a model.

    Raises OperatorError if the named study is an analysis or, if ``study`` is None, all studies are analyses.
    """
    api = NodeApi(config.state)
    if study is None:
        views = [details.view for details in api.studies(archived=False)]
    else:
        views = [details.view for details in api.studies(archived=True, name=study)]

    if views and all(view.is_analysis for view in views):
        require_training(views[-1])
    if study is None:
        _warn_of_turns(views)
    return api


def _warn_of_turns(views: Sequence[StudyView]) -> None:
    """Warn if a study is training, and another one has trained since it started."""
    trainings = [view for view in views if not view.is_analysis and not view.is_preempted]
    committed_s = {view.name: view.model.committed_s for view in trainings if view.model is not None}
    for view in views:
        if not view.is_due or view.name not in committed_s:
            continue
        others = [name for name, age_s in committed_s.items() if name != view.name and age_s < view.age_s]
        if others:
            text = (
                f"Warning: the default study is the one that has trained last, and {view.name} has taken turns with "
                "others. Choose one with --study."
            )
            click.echo(textwrap.fill(text, width=80), err=True)
            return


def warn_of_restarted_selection(requested: Version | str, view: StudyView) -> None:
    """Warn if ``best`` or ``latest`` stands for a model that was never compared with an earlier best model."""
    if requested in VERSION_ALIASES and view.data.selection_warning:
        text = escape_unprintable(f"Warning: {view.data.selection_warning}")
        click.echo(textwrap.fill(text, width=80), err=True)


def check_overwrite(*paths: Path, force: bool) -> None:
    for path in paths:
        if path.exists() and not force:
            raise OperatorError(f"{path} already exists", remedy="use --force to overwrite it")
