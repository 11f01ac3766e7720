"""Derives the licence expression and the software bill of materials (CycloneDX 1.6) from a directory of wheels.

Usage: sbom.py licence WHEELS | sbom.py write WHEELS PACKAGE VERSION   (the RPM's build calls it)

Many wheels include an SBOM of their compiled-in code (PEP 770). UNDECLARED_LIBRARIES lists the rest.
"""

import hashlib
import json
import re
import sys
import uuid
import zipfile
from collections.abc import Iterator
from email.parser import Parser
from pathlib import Path
from typing import Any

Component = dict[str, Any]

GCC = "GPL-3.0-or-later WITH GCC-exception-3.1"
UNDECLARED_LIBRARIES = {
    "matplotlib": {
        "fonts": "Bitstream-Charter AND Bitstream-Vera AND LicenseRef-BaKoMa AND OFL-1.1",
        "FreeType": "FTL OR GPL-2.0-or-later",
        "HarfBuzz": "MIT-Modern-Variant",
        "libraqm": "MIT",
        "Qhull": "Qhull",
        "SheenBidi": "Apache-2.0",
    },
    "ml_dtypes": {"Eigen": "MPL-2.0"},
    "numpy": {
        "OpenBLAS": "BSD-3-Clause AND BSD-3-Clause-Open-MPI",
        "libgfortran": GCC,
        "libquadmath": "LGPL-2.1-or-later",
    },
    # Its ThirdPartyNotices.txt lists the libraries of all its builds.
    "onnxruntime": {"Abseil": "Apache-2.0", "Eigen": "MPL-2.0", "Protocol Buffers": "BSD-3-Clause"},
    "pip": {
        "CacheControl": "Apache-2.0",
        "certifi": "MPL-2.0",
        "distlib": "PSF-2.0",
        "distro": "Apache-2.0",
        "idna": "BSD-3-Clause",
        "msgpack": "Apache-2.0",
        "packaging": "Apache-2.0 OR BSD-2-Clause",
        "Pygments": "BSD-2-Clause",
        "requests": "Apache-2.0",
        "resolvelib": "ISC",
    },
    "scipy": {
        "OpenBLAS": "BSD-3-Clause AND BSD-3-Clause-Open-MPI",
        "libgfortran": GCC,
        "libquadmath": "LGPL-2.1-or-later",
    },
    "torch": {"libgomp": GCC, "Intel oneMKL": "LicenseRef-Intel-Simplified-Software-License"},
}
"""Libraries inside wheels that their metadata does not declare."""
LICENCES = {
    "aiohappyeyeballs": "PSF-2.0",
    "aiosignal": "Apache-2.0",
    "contourpy": "BSD-3-Clause",
    "cycler": "BSD-3-Clause",
    "dm-tree": "Apache-2.0",
    "dp-accounting": "Apache-2.0",
    "flatbuffers": "Apache-2.0",
    "fonttools": "MIT",
    "frozenlist": "Apache-2.0",
    "Jinja2": "BSD-3-Clause",
    "kiwisolver": "BSD-3-Clause",
    "markdown-it-py": "MIT",
    "matplotlib": "Apache-2.0 AND CC0-1.0 AND MIT AND PSF-2.0",
    "mdurl": "MIT",
    "mpmath": "BSD-3-Clause",
    "onnxruntime": "MIT",
    "onnxscript": "MIT",
    "pathspec": "MPL-2.0",
    "propcache": "Apache-2.0",
    "protobuf": "BSD-3-Clause",
    # Its metadata has only its own licence. LICENSE.txt lists those of the linked libraries.
    "pyarrow": "Apache-2.0 AND BSD-2-Clause AND BSD-3-Clause AND BSL-1.0 AND MIT AND Zlib AND ZPL-2.1",
    "raftos": "MIT",
    "rich": "MIT",
    "safetensors": "Apache-2.0",
    # As for pyarrow: these come from the licences in its source tree.
    "scipy": "BSD-2-Clause AND BSD-3-Clause AND BSL-1.0 AND MIT AND Qhull",
    "sdnotify": "MIT",
    "sympy": "BSD-3-Clause",
    "torchvision": "BSD-3-Clause",
    "tzdata": "Apache-2.0",
    "yarl": "Apache-2.0",
}
"""Licences of wheels whose metadata has no SPDX expression, taken from their licence files."""


def main() -> None:
    """Run the subcommand given in the first argument."""
    command, folder, *package = sys.argv[1:]
    components = [_component(wheel) for wheel in sorted(Path(folder).glob("*.whl"))]
    licences = {part for component in _flatten(components) for part in _licences(component)}
    if command == "licence":
        print(" AND ".join(sorted(licences)))
        return
    name, version = package
    about: Component = {"type": "application", "name": name, "version": version}
    content = json.dumps(components)
    bill = {
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, content)}",
        "version": 1,
        "metadata": {"component": about},
        "components": components,
    }
    print(json.dumps(bill, indent=1))


def _component(wheel: Path) -> Component:
    with zipfile.ZipFile(wheel) as archive:
        inside = archive.namelist()
        about = Parser().parsestr(archive.read(next(n for n in inside if n.endswith(".dist-info/METADATA"))).decode())
        sboms = [json.loads(archive.read(name)) for name in inside if re.search(r"\.dist-info/sboms/.*\.json$", name)]
    name, version = about["Name"], about["Version"].partition("+")[0]
    licence = LICENCES.get(name) or about["License-Expression"]
    if not licence:
        raise SystemExit(f"sbom.py: {wheel.name} has no License-Expression; read its licence, and add it to LICENCES")
    declared = [
        _identifying_fields(part) for bill in sboms for part in bill.get("components", []) if part["name"] != name
    ]
    undeclared = [_library(library, licence) for library, licence in UNDECLARED_LIBRARIES.get(name, {}).items()]
    return {
        **_library(name, licence),
        "version": version,
        "purl": f"pkg:pypi/{re.sub(r'[-_.]+', '-', name).lower()}@{version}",
        "hashes": [{"alg": "SHA-256", "content": hashlib.sha256(wheel.read_bytes()).hexdigest()}],
        "components": declared + undeclared,
    }


def _library(name: str, licence: str) -> Component:
    return {"type": "library", "name": name, "licenses": [{"expression": licence}]}


def _identifying_fields(part: Component) -> Component:
    """Return only a component's identifying fields, without the upstream builder's paths."""
    fields = {key: part[key] for key in ("type", "name", "version", "licenses") if part.get(key)}
    return fields | ({"purl": part["purl"].partition("?")[0]} if "purl" in part else {})


def _flatten(components: list[Component]) -> Iterator[Component]:
    for component in components:
        yield component
        yield from component.get("components", [])


def _licences(component: Component) -> Iterator[str]:
    """Yield the AND-terms of a component's licence expressions, with OR-alternatives sorted."""
    for licence in component.get("licenses", []):
        text = licence.get("expression") or licence["license"].get("id") or licence["license"]["name"]
        for part in re.split(r" AND (?![^(]*\))", text):
            alternatives = sorted(each.strip() for each in part.strip("()").replace("/", " OR ").split(" OR "))
            yield f"({' OR '.join(alternatives)})" if len(alternatives) > 1 else alternatives[0]


if __name__ == "__main__":
    main()
