"""Writes the console's modules and styles, and a snapshot of a study, into one HTML file."""

import base64
import hashlib
from collections.abc import Mapping

import msgspec

from appliance.node.api.page_files import PAGE_DIR, link_modules

REPORT_FILE = "report.html"
_ENTRY_MODULE = "report.js"
_STYLESHEETS = ("console.css", "charts.css", "print.css")

_TEMPLATE = """<!doctype html>
<html lang="en" class="report">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>Report</title>
<link rel="icon" href="data:,">
<style>{style}</style>
</head>
<body>
<main aria-busy="true"></main>
<noscript><p>This report needs JavaScript. If it has CSV files beside it, they have the same tables.</p></noscript>
<script type="application/json" id="snapshot">{snapshot}</script>
<script type="module">{script}</script>
</body>
</html>
"""


def render_report(snapshot: Mapping[str, object]) -> bytes:
    """Return a page that shows the snapshot. Its policy lets it run only its own script, and request nothing."""
    script = link_modules(_ENTRY_MODULE)
    style = "".join((PAGE_DIR / name).read_text(encoding="utf-8") for name in _STYLESHEETS)
    policy = (
        f"default-src 'none'; script-src {_hash_source(script)}; style-src {_hash_source(style)}; img-src data:; "
        "base-uri 'none'; form-action 'none'"
    )

    # Only "<" can end a script element or begin a comment in it. JSON has that character only in strings.
    encoded = msgspec.json.encode(snapshot).decode().replace("<", "\\u003c")
    return _TEMPLATE.format(policy=policy, style=style, snapshot=encoded, script=script).encode()


def _hash_source(text: str) -> str:
    digest = hashlib.sha256(text.encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"
