"""A model of FIPS mode, as RHEL's Python 3.11 and 3.12 show it. It restricts hashes and TLS, but not ``hmac``."""

import functools
import hashlib
import site
import sys
import sysconfig
import venv
from pathlib import Path

_UNAPPROVED_HASHES = ("md5", "blake2b", "blake2s")
_MISSING_MODULES = ("_blake2", "_md5", "_sha1", "_sha2", "_sha256", "_sha512", "_sha3")
_TLS_POLICY = """\
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = policy
[policy]
Ciphersuites = TLS_AES_256_GCM_SHA384:TLS_AES_128_GCM_SHA256
Groups = P-256:P-384:P-521
SignatureAlgorithms = ECDSA+SHA256:ECDSA+SHA384:RSA-PSS+SHA256:RSA+SHA256
"""
"""A subset of what RHEL's FIPS policy allows. It has no ChaCha20, X25519 or Ed25519."""


def create_python(folder: Path) -> Path:
    """Create a Python in FIPS mode that has this one's packages, and return its executable.

    A ``sitecustomize`` on PYTHONPATH would not reach jobs and scripts, which get their own PYTHONPATH.
    """
    venv.create(folder, symlinks=True)
    (folder / "openssl.cnf").write_text(_TLS_POLICY)

    packages = Path(sysconfig.get_path("purelib", "venv", {"base": folder}))
    (packages / "fips_mode.py").symlink_to(__file__)
    lines = [
        # OpenSSL reads this variable when hashlib is imported.
        f"import os; os.environ['OPENSSL_CONF'] = '{folder}/openssl.cnf'",
        "import fips_mode; fips_mode.restrict_hashes()",
    ]
    for directory in site.getsitepackages():
        lines.append(f"import site; site.addsitedir({directory!r})")
    (packages / "fips_mode.pth").write_text("\n".join(lines))
    return folder / "bin/python"


@functools.cache  # Python may run a .pth file twice
def restrict_hashes() -> None:
    unrestricted = {name: getattr(hashlib, name) for name in _UNAPPROVED_HASHES}
    original_new = hashlib.new

    # Like OpenSSL's constructors, this one takes no ``digest_size`` and no ``key``.
    def new(name, data=b"", *, usedforsecurity=True):
        constructor = unrestricted.get(name.lower())
        if constructor is None:
            return original_new(name, data)
        if usedforsecurity:
            raise ValueError(f"{name} is disabled in FIPS mode")
        return constructor(data)

    hashlib.new = new
    for name in _UNAPPROVED_HASHES:
        setattr(hashlib, name, functools.partial(new, name))
    for name in _MISSING_MODULES:
        sys.modules[name] = None
