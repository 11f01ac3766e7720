"""docs/operations/troubleshooting.md explains every problem message, and quotes only messages that exist."""

import ast
import itertools
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from appliance.common.absence_reasons import ABSENCE_TEXTS, STUDY_REFUSED_TEXT
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.federation.rounds.participant_state import ParticipantPhase

ROOT = Path(__file__).parents[4]
PAGE = (ROOT / "docs/operations/troubleshooting.md").read_text(encoding="utf-8")
PAGE += (ROOT / "docs/operations/network.md").read_text(encoding="utf-8").partition("## Connection problems")[2]
QUOTED_MESSAGES = [
    text for cell in re.findall(r"^\| (`.*?) \| ", PAGE, re.MULTILINE) for text in re.findall(r"`([^`]+)`", cell)
]
STUDY_PROBLEMS = (ROOT / "docs/operations/monitoring.md").read_text(encoding="utf-8").partition("## Study problems")[2]
"""The section to which the page refers for the problems of a study."""
PAGE_TEXT = " ".join((PAGE + STUDY_PROBLEMS).split())
EXAMPLE = re.compile(r"node\d|digits|DIGEST|\d+(?: MB)?|/var/lib/p2pfl-node")
"""Example names and numbers in the page, which stand for run-time values."""
GAP = "\0"

Names = dict[str, list[ast.expr]]


def _texts(node: ast.AST | None, names: Names) -> Iterator[str]:
    """Yield every string that an expression can evaluate to, with ``GAP`` for each run-time value."""
    match node:
        case ast.Constant(value=str(text)):
            yield text
        case ast.IfExp(body=one, orelse=other):
            yield from (*_texts(one, names), *_texts(other, names))
        case ast.FormattedValue(value=inner):
            yield from _texts(inner, names)
        case ast.JoinedStr(values=parts):
            yield from map("".join, itertools.product(*(list(_texts(part, names)) for part in parts)))
        case ast.Name(id=name) if name in names:
            others = {other: values for other, values in names.items() if other != name}
            yield from (text for value in names[name] for text in _texts(value, others))
        case _:
            yield GAP


def _assigned(statements: Iterable[ast.AST]) -> Names:
    names: Names = {}
    for statement in statements:
        match statement:
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                names.setdefault(name, []).append(value)
    return names


def _expressions() -> Iterator[tuple[ast.expr, Names]]:
    """Yield every expression in the package, with the assignments in its scope."""
    for path in sorted((ROOT / "appliance").rglob("*.py")):
        module = ast.parse(path.read_text(encoding="utf-8"))
        constants = _assigned(module.body)
        yield from ((node, constants) for node in ast.walk(module) if isinstance(node, ast.Constant))
        for function in ast.walk(module):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                names = constants | _assigned(ast.walk(function))
                yield from ((node, names) for node in ast.walk(function) if isinstance(node, ast.expr))


def _problem(node: ast.expr) -> ast.expr | None:
    """Return the message argument if this expression reports a problem to the operator."""
    match node:
        case ast.Call(func=ast.Name(id="ProblemView"), args=[_, message, *_]):
            return message
        case ast.Call(func=ast.Attribute(attr="report_fault"), args=[_, ast.Call(args=[message])]):
            return message
        case ast.Call(func=ast.Attribute(attr="_set_fault"), args=[message]):
            return message
    return None


def _longest_fixed_part(text: str) -> str:
    """Return the longest fixed part of a message's first clause, which excludes the remedy."""
    return max(re.split(r": |; |\. | \(", text)[0].split(GAP), key=len).strip(" .")


def test_page_explains_every_problem_message() -> None:
    # For a message with singular and plural variants, one variant is enough.
    problems = [
        set(map(_longest_fixed_part, _texts(message, names)))
        for call, names in _expressions()
        if (message := _problem(call))
    ]
    assert len(problems) > 15
    assert [words for words in problems if not any(each in PAGE_TEXT for each in words)] == []


@pytest.mark.parametrize("text", [*ABSENCE_TEXTS.values(), STUDY_REFUSED_TEXT])
def test_page_explains_every_absence_reason(text: str) -> None:
    assert text in QUOTED_MESSAGES


def test_page_explains_every_waiting_phase() -> None:
    waits = {
        step.value for step in (*ParticipantPhase, AggregatorPhase.REPLICATING) if step is not ParticipantPhase.TRAINING
    }
    assert sorted(text for text in waits if text not in PAGE_TEXT) == []


def test_every_message_quoted_in_page_exists_in_source() -> None:
    texts = (text for node, names in _expressions() for text in _texts(node, names))
    source_pieces = {piece for text in texts for piece in text.split(GAP)}
    parts = {part.strip() for text in QUOTED_MESSAGES for part in EXAMPLE.split(text)}
    assert sorted(part for part in parts if not any(part in piece for piece in source_pieces)) == []
