"""A virtual machine with SELinux enforcing: Debian 12 with its own kernel and policy, and the systemd 252 of RHEL 9.

The other guests share the host's kernel, so they can't load a policy. QEMU emulates the processor, and needs no KVM.
"""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.end_to_end.system import image
from tests.end_to_end.system.guests import CACHE, CONTROL, SUBNET, sh, until
from tests.end_to_end.system.repository import ROOT, VERSIONS

ADDRESS = f"{SUBNET}.11"
FOLDER = CACHE / "selinux"
RPMS = "/var/cache/rpms"
"""The guest's directory with the four packages."""
WHEELS = "/var/cache/wheels"
"""The guest's directory with regex, a small wheel with a compiled extension that the packages lack."""
# As on RHEL, dracut runs systemd in the initramfs, before the policy is loaded.
PACKAGES = (
    "systemd,systemd-sysv,udev,dbus,libpam-systemd,iproute2,procps,kmod,curl,sudo,openssh-server,python3,dnf,rpm,gnupg,"
    "linux-image-cloud-amd64,dracut,auditd,selinux-policy-default,policycoreutils,policycoreutils-python-utils,"
    "selinux-utils,netbase,openssl,python3-venv"
)
NETWORK_UNIT = f"""\
[Service]
Type=oneshot
ExecStart=ip link set eth0 up
ExecStart=ip address add {ADDRESS}/24 dev eth0

[Install]
WantedBy=multi-user.target
"""
TIME_LIMITS = "[Service]\nTimeoutStartSec=900\nWatchdogSec=300\n"
"""Emulation is too slow for the limits of the packaged units."""
KERNEL_OPTIONS = "root=/dev/vda rw console=ttyS0 net.ifnames=0 security=selinux mitigations=off panic=-1"


def build_rootfs(folder: Path) -> None:
    """Create the guest's root file system and ssh key in ``folder``, unless it has them."""
    marker = folder / ".whole"
    recipe = Path(__file__).read_text() + Path(image.__file__).read_text()
    if marker.exists() and marker.read_text() == recipe:
        return

    sh("rm", "-rf", folder)
    folder.mkdir()
    rootfs = folder / "rootfs"
    image.install("bookworm", rootfs, packages=PACKAGES)
    _configure(rootfs, folder / "key")
    marker.write_text(recipe)


def _configure(rootfs: Path, key: Path) -> None:
    image.mimic_rhel(rootfs)
    for parent in ("etc/selinux", "var/lib/selinux"):
        (rootfs / parent / "default").rename(rootfs / parent / "targeted")
    (rootfs / "etc/selinux/config").write_text("SELINUX=enforcing\nSELINUXTYPE=targeted\n")

    sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "control", "-f", key)
    sh("install", "-D", key.with_suffix(".pub"), rootfs / "root/.ssh/authorized_keys")
    (rootfs / "etc/hostname").write_text("node1\n")
    (rootfs / "etc/hosts").write_text("127.0.0.1 localhost node1\n")
    (rootfs / "etc/resolv.conf").write_text("")

    units = rootfs / "etc/systemd/system"
    (units / "address.service").write_text(NETWORK_UNIT)
    sh("chroot", rootfs, "systemctl", "enable", "address.service")
    sh("chroot", rootfs, "systemctl", "mask", "serial-getty@.service", *image.MASKED.split())
    for name in ("p2pfl-node", "p2pfl-trainer"):
        (units / f"{name}.service.d").mkdir()
        (units / f"{name}.service.d/emulation.conf").write_text(TIME_LIMITS)


def build_disk(folder: Path, rpms: Path) -> None:
    """Create the guest's disk and kernel in ``folder``, with the packages of the directory ``rpms``."""
    rootfs = folder / "staging"
    sh("rm", "-rf", rootfs, folder / "disk")
    sh("cp", "-a", folder / "rootfs", rootfs)
    sh("install", "-D", "-t", f"{rootfs}{RPMS}", *rpms.glob(f"p2pfl-*-{VERSIONS[0]}-*.rpm"))
    target = ("--python-version=3.11", "--platform=manylinux_2_28_x86_64", "--only-binary=:all:")
    pip = (sys.executable, "-m", "pip", "download", "--constraint", ROOT / "constraints.txt")
    sh(*pip, *target, "--dest", f"{rootfs}{WHEELS}", "regex")
    # Unpacking PyTorch is slow under emulation. The guest itself installs the services and the policy.
    unpacked = [*rpms.glob("el8-provides-*.rpm"), *rpms.glob(f"p2pfl-trainer-{VERSIONS[0]}-*.rpm")]
    sh("rpm", "--root", rootfs, "--dbpath", "/var/lib/rpm", "--install", "--nodeps", "--noscripts", *unpacked)
    # Unlike RHEL's rpm, Debian's labels nothing that it installs. This directory needs another label than its parent.
    (rootfs / "usr/lib64/p2pfl-node/bin").mkdir()

    sh("cp", *rootfs.glob("boot/vmlinuz-*"), folder / "kernel")
    sh("cp", *rootfs.glob("boot/initrd.img-*"), folder / "initramfs")
    sh("setfiles", "-F", "-r", rootfs, rootfs / "etc/selinux/targeted/contexts/files/file_contexts", rootfs)
    sh("mke2fs", "-q", "-t", "ext4", "-d", rootfs, folder / "disk", "12G")
    sh("rm", "-rf", rootfs)


class SelinuxGuest:
    """The guest that ``build_disk`` has created in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @contextlib.contextmanager
    def booted(self) -> Iterator[None]:
        """Run the guest, and then discard what it has written. This must run in its own network namespace."""
        sh("ip", "link", "set", "lo", "up")
        sh("ip", "tuntap", "add", "guest", "mode", "tap")
        sh("ip", "address", "add", f"{CONTROL}/24", "dev", "guest")
        sh("ip", "link", "set", "guest", "up")

        # Westmere has x86-64-v2, the least that the packages need.
        command = ["qemu-system-x86_64", "-nodefaults", "-no-reboot", "-cpu", "Westmere", "-m", "4G"]
        command += ["-kernel", "kernel", "-initrd", "initramfs", "-append", KERNEL_OPTIONS]
        command += ["-drive", "file=disk,if=virtio,format=raw,snapshot=on"]
        command += ["-nic", "tap,ifname=guest,script=no,downscript=no,model=virtio-net-pci"]
        command += ["-display", "none", "-serial", "file:console.log"]
        with subprocess.Popen(command, cwd=self._folder) as qemu:
            try:
                until(lambda: self.run("echo up", check=False), f"a login; see {self._folder}/console.log", 600)
                yield
            finally:
                qemu.kill()
                sh("ip", "link", "delete", "guest")

    def run(self, script: str, *, check: bool = True) -> str:
        """Run a script in a login of root, which has an administrator's SELinux context."""
        return sh("ssh", *self._ssh_options(), f"root@{ADDRESS}", "bash -eu", stdin=script, check=check)

    def upload(self, *paths: Path) -> None:
        """Copy files and directories to /root."""
        sh("scp", *self._ssh_options(), "-r", *paths, f"root@{ADDRESS}:")

    @property
    def inventory_variables(self) -> dict[str, str]:
        """The variables with which Ansible logs in."""
        options = " ".join(self._ssh_options())
        return {"ansible_host": ADDRESS, "ansible_user": "root", "ansible_ssh_common_args": options}

    def _ssh_options(self) -> list[str]:
        settings = ("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "BatchMode=yes", "ConnectTimeout=60")
        return ["-q", "-F", "none", "-i", str(self._folder / "key"), *(f"-o{setting}" for setting in settings)]
