"""A signed dnf repository with two versions of the product, served to the guests over HTTP."""

import contextlib
import functools
import http.server
import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from tests.end_to_end.system.guests import CONTROL, sh

ROOT = Path(__file__).parents[3]
VERSIONS = ("0.1.0", "0.1.1")
PYTHON = "python3.11"
"""The host's interpreter for whatever can't use that of the tests: the packages, a guest's libraries, and Ansible."""
URL = f"http://{CONTROL}:8080"
STUB = """\
Name: el8-provides
Version: 8.10
Release: 1
Summary: Stands in for what RHEL 8 has as packages, and these guests from Debian
License: MIT
BuildArch: noarch
Provides: python3.11 = 3.11.2, systemd = 239, firewalld-filesystem = 0.9.11, glibc = 2.28, libstdc++ = 8.5.0
Provides: selinux-policy-base = 3.14.3, policycoreutils = 2.9, policycoreutils-python-utils = 2.9
Provides: bash, /bin/sh, /usr/bin/sh, /bin/bash, /usr/bin/bash, /usr/bin/python3.11, /usr/bin/python3.12
%description
Stub.
%files
%package -n selinux-policy-targeted
Summary: Stands in for the policy that RHEL installs by default
%description -n selinux-policy-targeted
Stub.
%files -n selinux-policy-targeted
"""
INSTALL_RHEL_STUB = f"""
curl --silent --show-error --fail --max-time 5 --retry 9 --retry-all-errors --remote-name \\
    {URL}/el8-provides-8.10-1.noarch.rpm
rpm -i --quiet el8-provides-8.10-1.noarch.rpm
rm el8-provides-8.10-1.noarch.rpm
"""
"""Installs the stub package on a guest. It retries: a freshly booted guest once had no connection for two minutes."""
OWN_PYTHON = (
    "torch",
    "numpy",
    "msgspec",
    "safetensors",
    "click",
    "sdnotify",
    "pyarrow",
    "chardet",
    "packaging",
    "tomlkit",
)
"""The packages that a site's own Python needs, according to packaging/rpm/README.md."""


def build(cache: Path, versions: Sequence[str] = VERSIONS) -> Path:
    """Build these versions from this checkout, and return the folder of the signed repository."""
    rpms = cache / "rpms"
    shutil.rmtree(rpms, ignore_errors=True)
    build_rpm = ("env", f"PYTHON={PYTHON}", ROOT / "packaging/rpm/build-rpm", "--quick")
    with ThreadPoolExecutor() as pool:
        builds = [
            pool.submit(sh, *build_rpm, "--version", version, "--out", rpms, "--wheels", cache / "wheels")
            for version in versions
        ]
        for done in as_completed(builds):
            done.result()
    repository = cache / "repository"
    shutil.rmtree(repository, ignore_errors=True)
    (cache / "stub.spec").write_text(STUB)
    top = cache / "stub"
    sh("rpmbuild", "-bb", "--define", f"_topdir {top}", "--define", "_binary_payload w6.xzdio", cache / "stub.spec")
    for package in top.rglob("*.rpm"):
        shutil.copy(package, rpms)
    # A separate GnuPG home: the key is generated for this run and signs nothing else.
    home = cache / "gnupg"
    shutil.rmtree(home, ignore_errors=True)
    home.mkdir(mode=0o700)
    gpg_env = ("env", f"GNUPGHOME={home}")
    name = "test@p2pfl-node.invalid"
    sh(
        *gpg_env,
        "gpg",
        "--batch",
        "--quiet",
        "--passphrase",
        "",
        "--quick-generate-key",
        name,
        "rsa3072",
        "sign",
        "never",
    )
    sh(*gpg_env, ROOT / "packaging/rpm/make-repo", "--key", name, "--rpms", rpms, "--out", repository, "--url", URL)
    sh(*gpg_env, "gpgconf", "--kill", "all", check=False)
    return repository


def build_core_for_python_3_12(cache: Path, rootfs: Path) -> None:
    """Build the core as RHEL 10 needs it, with the guests' own Python 3.12. Guests of Debian 12 have none."""
    python, rpms = rootfs / "opt/python3.12/bin/python3.12", cache / "rpms-3.12"
    shutil.rmtree(rpms, ignore_errors=True)
    rpms.mkdir()
    if python.exists():
        build_rpm = ("env", f"PYTHON={python}", ROOT / "packaging/rpm/build-rpm", "--quick", "--python", "3.12")
        sh(*build_rpm, "--core", "--out", rpms, "--wheels", cache / "wheels-3.12")


def build_own_python(cache: Path) -> None:
    """Build a site's own Python for /opt/torch: a virtual environment with PyTorch, on the guests' interpreter."""
    folder = cache / "torch"
    marker, recipe = folder / ".whole", " ".join(OWN_PYTHON)
    if marker.exists() and marker.read_text() == recipe:
        return
    shutil.rmtree(folder, ignore_errors=True)
    target = folder / "lib/python3.11/site-packages"
    constraints = ("--constraint", ROOT / "constraints.txt")
    sh(PYTHON, "-m", "pip", "install", "--quiet", "--no-compile", "--target", target, *constraints, *OWN_PYTHON)
    (folder / "bin").mkdir(exist_ok=True)
    (folder / "bin/python").symlink_to("/usr/bin/python3.11")
    (folder / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
    marker.write_text(recipe)


@contextlib.contextmanager
def served(repository: Path) -> Iterator[None]:
    """Serve the repository on the bridge's address."""
    handler = functools.partial(_QuietHandler, directory=str(repository))
    with http.server.ThreadingHTTPServer((CONTROL, 8080), handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()


class _QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the library's name
        """Suppress request logging."""
