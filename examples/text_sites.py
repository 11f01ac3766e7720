"""Writes three sites' texts into the directories a, b and c. Each site has one subject of Python's built-in help.

The texts are from the Python documentation, under the PSF License. They differ slightly between versions of Python.
"""

from pathlib import Path
from pydoc_data.topics import topics

SUBJECTS = {"a": "compound", "b": "types", "c": "import"}
VALIDATION_WORDS = 500

for site, subject in SUBJECTS.items():
    words = topics[subject].split()
    Path(site).mkdir(exist_ok=True)
    Path(site, "train.txt").write_text(" ".join(words[:-VALIDATION_WORDS]), encoding="utf-8")
    Path(site, "val.txt").write_text(" ".join(words[-VALIDATION_WORDS:]), encoding="utf-8")
