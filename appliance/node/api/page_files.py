"""The console's static files, which the node serves and a report embeds."""

import graphlib
import re
from pathlib import Path

PAGE_DIR = Path(__file__).parent / "page"

_IMPORT = re.compile(r'^import (?P<names>\{[^}]*\}) from "\./(?P<module>[\w.]+)";$', re.MULTILINE)
_EXPORT = re.compile(r"^export (?P<declaration>(?:const|function|async function) (?P<name>\w+))", re.MULTILINE)


def link_modules(entry: str) -> str:
    """Return a module and all that it imports as one script. That needs one request, and can be inline."""
    sources = {}
    imports = {}
    unread = [entry]
    while unread:
        name = unread.pop()
        if name not in sources:
            sources[name] = (PAGE_DIR / name).read_text(encoding="utf-8")
            imports[name] = [match["module"] for match in _IMPORT.finditer(sources[name])]
            unread.extend(imports[name])

    order = graphlib.TopologicalSorter(imports).static_order()
    functions = [_as_function(name, sources[name]) for name in order]
    return "\nconst modules = {};\n" + "".join(functions)


def _as_function(name: str, source: str) -> str:
    """Return a statement that runs a module in a scope of its own, and stores its exports in ``modules``."""
    exports = ", ".join(match["name"] for match in _EXPORT.finditer(source))
    body = _IMPORT.sub(r'const \g<names> = modules["\g<module>"];', source)
    body = _EXPORT.sub(r"\g<declaration>", body)
    return f'modules["{name}"] = (() => {{\n{body}return {{ {exports} }};\n}})();\n'
