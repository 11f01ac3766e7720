"""Adapts the docstrings to the Python reference. mkdocs.yml loads it as an extension of Griffe.

A docstring names a section of the manual by its path and anchor, which is readable in ``help``.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import griffe
from markdown.extensions.toc import slugify

DOCS = Path(__file__).parent
PACKAGE = "p2pfl_node"
MENTION = re.compile(r"\bdocs/([\w/-]+\.md)(?:#([\w-]+))?")
TYPE_NAMES = {
    "appliance.analysis.interface.K": "K",
    "appliance.analysis.interface.Sums": "Sums",
    "appliance.analysis.interface.T": "T",
    "appliance.site.connection.Body": "bytes | memoryview",
    "appliance.site.mapped_file.Content": "Buffer",
    "appliance.site.work.Encodable": "Counts",
    "appliance.tensors.nested_tensors.Nested": "Nested",
    "appliance.trainer.datasets.sample_datasets.MapStyle": "Dataset",
    "appliance.trainer.datasets.sample_datasets.Rows": "Samples | Stored",
    "appliance.trainer.images.dataset.StoredImages": "Stored",
}
"""What the page shows for these internal types. Any other alias or constant is replaced by its definition."""


class PublicNames(griffe.Extension):
    """Turns the mentions of pages into links, and spells out the types that users can't import."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        if pkg.name != PACKAGE:
            return

        for member in _public_objects(pkg):
            if member.docstring is not None:
                member.docstring.value = MENTION.sub(_link, member.docstring.value)
            _spell_out_types(member)


def _public_objects(package: griffe.Module) -> Iterator[griffe.Object]:
    for name in package.exports:
        exported = package[name].final_target
        yield exported
        yield from exported.members.values()


def _link(mention: re.Match[str]) -> str:
    """Return a link with the section's title. Raises ValueError, which fails the build, if it has none."""
    page, anchor = mention.groups()
    path = DOCS / page
    text = path.read_text(encoding="utf-8") if path.exists() else ""

    for title in re.findall(r"^#+ (.*)$", text, re.MULTILINE):
        if anchor in (None, slugify(title, "-")):
            target = mention[0].removeprefix("docs/")
            return f"[{title}](../{target})"

    raise ValueError(f"a docstring refers to {mention[0]}, which does not exist")


def _spell_out_types(member: griffe.Object) -> None:
    modules = member.modules_collection
    if isinstance(member, griffe.Attribute):
        member.annotation = _spell_out(member.annotation, modules)
    elif isinstance(member, griffe.Function):
        member.returns = _spell_out(member.returns, modules)
        for parameter in member.parameters:
            parameter.annotation = _spell_out(parameter.annotation, modules)
            parameter.default = _spell_out(parameter.default, modules)


def _spell_out(expression: griffe.Expr | str | None, modules: griffe.ModulesCollection) -> str | None:
    if not isinstance(expression, griffe.Expr):
        return expression

    parts = []
    for part in expression.iterate(flat=True):
        text = _spell_out_name(part, modules) if isinstance(part, griffe.ExprName) else part
        parts.append(text)
    return "".join(parts)


def _spell_out_name(name: griffe.ExprName, modules: griffe.ModulesCollection) -> str | None:
    if not name.canonical_path.startswith("appliance."):
        return name.name

    target = modules[name.canonical_path]
    if target.canonical_path in TYPE_NAMES:
        return TYPE_NAMES[target.canonical_path]
    if target.is_attribute:
        return _spell_out(target.value, modules)
    return name.name
