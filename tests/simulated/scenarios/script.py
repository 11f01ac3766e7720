"""The scenario file format: comments, and blocks that consist of commands, a separator, and the expected output.

    # A description of the scenario.

    node0: leads term 1 from m4
    ----
    node0: generates a key pair for term 1

``commands.py`` lists the commands. A block without output says ``ok``.
"""

from collections.abc import Callable, Sequence

SEPARATOR = "----"
NO_OUTPUT = "ok"


def replay(text: str, run_command: Callable[[str], Sequence[str]]) -> str:
    """Run every command of a script; return the script with the actual output."""
    result: list[str] = []
    lines = text.splitlines()
    number = 0
    while number < len(lines):
        line = lines[number]
        number += 1
        result.append(line)
        if not line or line.startswith("#"):
            continue
        output = _run(line, number, run_command)
        while number < len(lines) and lines[number] and lines[number] != SEPARATOR:
            number += 1
            result.append(lines[number - 1])
            output += _run(lines[number - 1], number, run_command)
        result += [SEPARATOR, *(output or [NO_OUTPUT])]
        while number < len(lines) and lines[number]:
            number += 1
    return "\n".join(result) + "\n"


def _run(command: str, number: int, run_command: Callable[[str], Sequence[str]]) -> list[str]:
    try:
        return list(run_command(command))
    except LookupError as error:
        raise LookupError(f"line {number}: {error.args[0]}") from None
