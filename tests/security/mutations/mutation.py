"""A fault that is injected by replacing source text."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Mutation:
    """A replacement of ``old`` by ``new`` in one source file.

    Attributes:
        name: a short label for the report.
        file: the path, relative to the repository's root.
        old: the text to replace, which must occur exactly once.
        why: the consequence of the fault, in one line.
    """

    name: str
    file: str
    old: str
    new: str
    why: str

    def mutated_source(self, root: Path) -> str:
        """Return the mutated source. Raises ValueError unless ``old`` occurs exactly once."""
        text = (root / self.file).read_text()
        if text.count(self.old) != 1:
            raise ValueError(f"{self.name}: the old text occurs {text.count(self.old)} times in {self.file}")
        return text.replace(self.old, self.new)

    def apply(self, root: Path) -> None:
        """Mutate the copy of the code under ``root``. Raises ValueError."""
        (root / self.file).write_text(self.mutated_source(root))
