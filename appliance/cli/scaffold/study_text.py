"""Renders the commented TOML of a new study."""

import contextlib
import re
import textwrap
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.template import Value, format_key, format_value
from appliance.protocol.settings import MIN_UPDATES, Training
from appliance.protocol.versioning import PROTOCOL_VERSION, SCHEMA_VERSION, TABULAR_MODELS_VERSION

_WIDTH, _COMMENT_COLUMN = 80, 26
ROUNDS, PATIENCE = 30, 5
TREE_ROUNDS, TREE_PATIENCE = 100, 15
_SUM_NOTE = (
    "Secure aggregation hides an update within one sum; against a member that compares sums, only epsilon protects."
)


@dataclass(frozen=True, slots=True)
class Target:
    """The cluster that a study is written for.

    Attributes:
        data: the dataset's name.
    """

    data: str
    members: int = MIN_UPDATES
    protocol: int = PROTOCOL_VERSION

    @property
    def has_protocol_2(self) -> bool:
        return self.protocol >= SCHEMA_VERSION

    @property
    def has_protocol_3(self) -> bool:
        return self.protocol >= TABULAR_MODELS_VERSION


def comment(text: str) -> str:
    """Render any text as comment lines."""
    lines = textwrap.wrap(escape_unprintable(text), _WIDTH - 2, break_long_words=False, break_on_hyphens=False)
    return "".join(f"# {line}\n" for line in lines)


def pair(key: str, value: Value, note: str = "", *, is_active: bool = True) -> str:
    """Render ``key = value`` with a comment. A long list gets several lines; an inactive pair is commented out."""
    line = f"{'' if is_active else '# '}{format_key(key)} = {format_value(value)}"
    if isinstance(value, list) and len(line) > _WIDTH and is_active:
        line = f"{format_key(key)} = [\n{_wrap_items([*map(format_value, value)])}]"
    with_note = f"{line:{_COMMENT_COLUMN - 2}}  # {note}"
    return f"{with_note}\n" if note and len(with_note) <= _WIDTH else f"{comment(note)}{line}\n"


def _wrap_items(items: Sequence[str]) -> str:
    lines = [""]
    for item in items:
        if lines[-1] and len(lines[-1]) + len(item) + 5 > _WIDTH:
            lines.append("")
        lines[-1] += f" {item},"
    return "".join(f"   {line}\n" for line in lines)


def render(name: str, task: str, training: Training | None, watch: str, target: Target) -> str:
    """Render a study file. ``task`` is the rest of its ``[task]`` section. Trees have no ``training``."""
    last, patience, interval_s = (ROUNDS, PATIENCE, 1.0) if training else (TREE_ROUNDS, TREE_PATIENCE, 0.0)
    return "".join(
        [
            render_head(name, target),
            task,
            _render_training(training) if training else "",
            "\n[rounds]\n",
            pair("last", last, "the maximum number of rounds"),
            pair("watch", watch, "the metric that selects the best model"),
            pair("patience", patience, "early stopping: rounds without a better model"),
            pair("interval_s", interval_s, "the minimum time between two rounds"),
            pair("deadline_s", 600.0, "how long a round waits for a slow site"),
            pair("grace_s", 120.0, "and for one that is down; default: deadline_s / 5", is_active=False)
            if target.has_protocol_3
            else "",
            "\n[privacy]\n",
            "" if training else comment("Members see noisy sums of histograms. This is not differential privacy."),
            render_privacy(target, has_norms=training is not None),
        ]
    )


def render_analysis(name: str, task: str, target: Target) -> str:
    """Render the study file of an analysis, like ``render``. Raises OperatorError."""
    if not target.has_protocol_2:
        raise OperatorError("an analysis needs protocol 2; once all members are upgraded: p2pfl-node member finalize")
    is_small = target.members < MIN_UPDATES
    return "".join(
        [
            render_head(name, target),
            pair("kind", "analysis"),
            task,
            "\n",
            comment("Every member's node sees every total, not only the result: see study show."),
            "[privacy]\n",
            pair("exchange", "sum", "secure aggregation: hides a site within one sum"),
            pair("trusted_sites", True, "the totals reveal each site's own sums") if is_small else "",
            comment('Each site must approve. Without sites = ["a", ...], they are all members.'),
        ]
    )


def with_sites(text: str, sites: Sequence[str]) -> str:
    """Return a study file with ``privacy.sites`` set to these members. Raises OperatorError."""
    expected, line = tomllib.loads(text), pair("sites", [*sites], "only they take part, and control the study")
    expected.setdefault("privacy", {})["sites"] = [*sites]
    edits = (
        re.sub(r"(?m)^sites *= *\[[^]]*\].*\n?", lambda _: pair("sites", [*sites]), text),
        re.sub(r"(?m)^\[privacy\].*\n", lambda header: header[0] + line, text),
        f"{text}\n[privacy]\n{line}",
    )
    return choose_edit(edits, expected, f"privacy.sites = {format_value([*sites])}")


def choose_edit(edits: Sequence[str], expected: object, setting: str) -> str:
    """Return the first text that parses as ``expected``. Raises OperatorError, which asks for ``setting``."""
    for edited in edits:
        with contextlib.suppress(tomllib.TOMLDecodeError):
            if tomllib.loads(edited) == expected:
                return edited
    raise OperatorError(f"the study file's layout can't be edited; set {setting} in it")


def render_head(name: str, target: Target) -> str:
    return "".join(
        [
            comment("A p2pfl-node study. All members receive its settings, but not its comments."),
            pair("name", name),
            pair("description", "", "for the operators who approve the study"),
            "\n[task]\n",
            pair("data", target.data, "each site's node.toml has this dataset"),
        ]
    )


def _render_training(training: Training) -> str:
    return "".join(
        [
            "\n[training]\n",
            pair("epochs", training.epochs, "local epochs in each round"),
            pair("batch_size", training.batch_size),
            pair("learning_rate", training.learning_rate),
        ]
    )


def render_privacy(target: Target, *, has_norms: bool) -> str:
    if target.members < MIN_UPDATES:
        return "".join(
            [
                comment(f'Secure aggregation (exchange = "sum") needs {MIN_UPDATES} sites.'),
                pair("exchange", "sealed", "the leader reads each update"),
                pair("trusted_sites", True, "a round may close with one or two updates"),
            ]
        )
    text = pair("exchange", "sum", _SUM_NOTE)
    if target.has_protocol_2:
        text += comment(
            "All members see each site's row count, validation metrics and update norm. Without this key they don't, "
            "but there are no results by site and no limits on a faulty site."
            if has_norms
            else "All members see each site's row count and validation metrics. Without this key they don't, but "
            "there are no results by site."
        )
        text += pair("site_metrics", "shared")
    return text
