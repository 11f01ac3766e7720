"""What ``test_consortium.py`` shares with other tests."""

import re
import shlex


def _fingerprint(output: str) -> str:
    """Return the last fingerprint that a command printed, as an operator would read it out."""
    return shlex.quote(re.findall(r"(?:[0-9a-f]{4} ){9}[0-9a-f]{4}", output)[-1])
