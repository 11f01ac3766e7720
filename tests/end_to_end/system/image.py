"""The root file system that all guests share: Debian 11 with dnf and rpm, identifying as RHEL 8.10.

Debian 11 is nearly as old as RHEL 8: glibc 2.31, OpenSSL 1.1.1, systemd 247, firewalld 0.9, rpm 4.16. Python 3.11 and
3.12 come from conda-forge. If either source is unavailable, the guests fall back to Debian 12, and the output says so.
"""

from pathlib import Path

from tests.end_to_end.system.control import KEY, USER
from tests.end_to_end.system.guests import sh

PACKAGES = (
    "systemd,systemd-sysv,dbus,libpam-systemd,policykit-1,iproute2,iputils-ping,python3,python3-apt,openssh-server,"
    "nftables,firewalld,ipset,iptables,dnf,rpm,python3-rpm,python3-libdnf,ca-certificates,curl,netcat-openbsd,procps,kmod,"
    "libfaketime,sudo,openssh-sftp-server,gnupg,python3-firewall,python3-dnf"
)
PYTHONS = {"3.11": "python=3.11 openssl=1.1.1", "3.12": "python=3.12"}
"""RHEL 8 has both, with OpenSSL 1.1.1. conda-forge has no Python 3.12 with that one."""
FALLBACK = "THE GUESTS ARE DEBIAN 12, far newer than RHEL 8. Debian 11 needs micromamba, and a mirror that still has it"
OS_RELEASE = """\
NAME="Red Hat Enterprise Linux"
VERSION="8.10 (Ootpa)"
ID="rhel"
ID_LIKE="fedora"
VERSION_ID="8.10"
PLATFORM_ID="platform:el8"
PRETTY_NAME="Debian {version} that says it is Red Hat Enterprise Linux 8.10"
"""
MASKED = (
    "apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer fstrim.timer dnf-makecache.timer getty@.service "
    "console-getty.service systemd-networkd-wait-online.service"
)


def build(cache: Path) -> Path:
    """Return the root file system, made once and kept in ``cache``."""
    rootfs = cache / "rootfs"
    marker, recipe = rootfs / ".whole", Path(__file__).read_text()
    if marker.exists() and marker.read_text() == recipe:
        return rootfs
    try:
        _install_debian_11(rootfs)
    except AssertionError as error:
        print(f"test-system: {error}\ntest-system: {FALLBACK}", flush=True)
        recipe = "Debian 12, until Debian 11 can be had"
        install("bookworm", rootfs)
    mimic_rhel(rootfs)
    _add_ssh_user(rootfs)
    _configure_systemd(rootfs)
    marker.write_text(recipe)
    return rootfs


def _install_debian_11(rootfs: Path) -> None:
    pythons = [f"--setup-hook={_install_python(version)}" for version in PYTHONS]
    # As on RHEL, and on later Debians, /bin is /usr/bin.
    install("bullseye", rootfs, "--include=usrmerge", *pythons)
    for version in PYTHONS:
        (rootfs / f"usr/bin/python{version}").symlink_to(f"/opt/python{version}/bin/python{version}")
    # conda-forge built this one for a glibc that did not know of it yet.
    (rootfs / "opt/python3.11/lib/python3.11/sitecustomize.py").write_text("import os\n\nos.O_PATH = 0o10000000\n")


def install(release: str, rootfs: Path, *options: str, packages: str = PACKAGES) -> None:
    sh("rm", "-rf", rootfs)
    mirror = sh("apt-get", "indextargets", "--format", "$(REPO_URI)").split()[0]
    excluded = [f"--dpkgopt=path-exclude=/usr/share/{folder}/*" for folder in ("doc", "man", "locale")]
    minimal = ["--mode=root", "--variant=minbase", '--aptopt=Apt::Install-Recommends "false"', *excluded]
    sh("mmdebstrap", *minimal, *options, f"--include={packages}", release, rootfs, f"deb {mirror} {release} main")


def _install_python(version: str) -> str:
    """Return an mmdebstrap hook that installs this Python. $1 is the guests' root directory."""
    prefix = f"/opt/python{version}"
    # Nothing that needs a newer glibc than RHEL 8 has.
    return (
        f'CONDA_OVERRIDE_GLIBC=2.28 micromamba create --yes --quiet --prefix "$1{prefix}" --relocate-prefix {prefix} '
        f"--channel conda-forge {PYTHONS[version]}"
    )


def mimic_rhel(rootfs: Path) -> None:
    version = (rootfs / "etc/debian_version").read_text().strip()
    for name in ("os-release", "debian_version"):
        (rootfs / "etc" / name).unlink()
    (rootfs / "etc/os-release").write_text(OS_RELEASE.format(version=version))
    (rootfs / "etc/redhat-release").write_text("Red Hat Enterprise Linux release 8.10 (Ootpa)\n")
    (rootfs / "etc/dnf/vars").mkdir(parents=True, exist_ok=True)
    (rootfs / "etc/dnf/vars/releasever").write_text("8\n")
    (rootfs / "etc/dnf/dnf.conf").write_text("[main]\ngpgcheck=1\nclean_requirements_on_remove=True\nbest=True\n")
    (rootfs / "etc/yum.repos.d").mkdir(exist_ok=True)
    # What Ansible looks for on RHEL 8.
    (rootfs / "usr/libexec").mkdir(exist_ok=True)
    (rootfs / "usr/libexec/platform-python").symlink_to("/usr/bin/python3")
    (rootfs / "etc/pki/rpm-gpg").mkdir(parents=True, exist_ok=True)
    # Debian's rpm keeps its database in the user's home; RHEL's is here.
    (rootfs / "etc/rpm").mkdir(exist_ok=True)
    (rootfs / "etc/rpm/macros.here").write_text("%_dbpath /var/lib/rpm\n")
    sh("chroot", rootfs, "rpm", "--initdb")


def _add_ssh_user(rootfs: Path) -> None:
    """Give the control machine ssh access with sudo rights."""
    for path in (KEY, KEY.with_suffix(".pub")):
        path.unlink(missing_ok=True)
    sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "control", "-f", KEY)
    sh("chroot", rootfs, "useradd", "--create-home", "--shell", "/bin/bash", USER)
    ssh = rootfs / "home" / USER / ".ssh"
    ssh.mkdir()
    (ssh / "authorized_keys").write_text(KEY.with_suffix(".pub").read_text())
    sh("chroot", rootfs, "chown", "-R", f"{USER}:", f"/home/{USER}/.ssh")
    (rootfs / "etc/sudoers.d/here").write_text(f"{USER} ALL=(ALL) NOPASSWD: ALL\n")


def _configure_systemd(rootfs: Path) -> None:
    (rootfs / "etc/hostname").unlink(missing_ok=True)
    (rootfs / "etc/machine-id").write_text("")
    (rootfs / "var/log/journal").mkdir(exist_ok=True)
    (rootfs / "etc/systemd/journald.conf.d").mkdir(exist_ok=True)
    (rootfs / "etc/systemd/journald.conf.d/here.conf").write_text("[Journal]\nStorage=persistent\nSystemMaxUse=64M\n")
    for unit in MASKED.split():
        (rootfs / "etc/systemd/system" / unit).symlink_to("/dev/null")
    # As on RHEL: what is installed starts only when an operator says so. Debian's default is the opposite.
    (rootfs / "etc/systemd/system-preset").mkdir(exist_ok=True)
    (rootfs / "etc/systemd/system-preset/99-default-disable.preset").write_text("disable *\n")
    sh("chroot", rootfs, "systemctl", "enable", "firewalld.service", "ssh.service")
