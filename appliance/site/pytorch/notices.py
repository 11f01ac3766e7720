"""The warnings of ``federate`` that the person who runs the study must see, and not only the script's log."""

import contextlib
import json
import logging
import os
import sys

from appliance.common.errors import OperatorError
from appliance.site.client import RoundOverError, Site
from appliance.site.own_model import SIMULATION_VARIABLE
from appliance.site.work import Work

_MAX_SHOWN_NAMES = 6

log = logging.getLogger(__name__)


class Notices:
    """Each notice has a key, and replaces an earlier one with that key. Notices never leave the site."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}
        self._unlogged: list[str] = []
        self._revision: str | None = None
        self._initial_texts: dict[str, str] = {}
        """The notices from before the first work, which hold for every revision."""

    def follow_revision(self, key: str) -> None:
        """Forget the notices about another revision. A script that its site has started outlasts an amendment."""
        if self._revision is None:
            self._initial_texts = dict(self._texts)
        elif key != self._revision:
            self._texts = dict(self._initial_texts)
        self._revision = key

    def add(self, key: str, text: str) -> None:
        """``text`` states a fact and its remedy."""
        if self._texts.get(key) != text:
            self._texts[key] = text
            self._unlogged.append(text)

    def send(self, site: Site, work: Work) -> None:
        """Log the new notices, and give all of them to the node, which may have missed earlier ones."""
        if not is_simulated():
            for text in self._unlogged:
                log.warning("%s", text)
        self._unlogged.clear()

        if self._texts:
            body = json.dumps({"notices": self._texts}).encode()
            with contextlib.suppress(OperatorError, RoundOverError):  # the next work sends them again
                site.ask("PUT", f"/v1/work/{work.number}/notices", body)


def is_simulated() -> bool:
    return SIMULATION_VARIABLE in os.environ


def format_names(names: list[str]) -> str:
    shown = ", ".join(names[:_MAX_SHOWN_NAMES])
    further = len(names) - _MAX_SHOWN_NAMES
    return f"{shown} and {further} more" if further > 0 else shown


def print_line(line: str) -> None:
    print(line, file=sys.stderr, flush=True)  # noqa: T201 - a script has usually not configured logging
