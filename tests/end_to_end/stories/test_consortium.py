"""Four organizations found a cluster, train, admit a fifth, renew their certificates and have a model audited.

Each has its own network namespace, user and file system. Files pass between them only as attachments of e-mails.
"""

import csv
import io
import os
import random
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from appliance.evidence import check
from tests.corporate_ca import CorporateCA, pem
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.consortium_helpers import _fingerprint
from tests.end_to_end.stories.machines import Machine, machines, needs_machines

pytestmark = [needs_machines, pytest.mark.skipif(shutil.which("tinyproxy") is None, reason="needs tinyproxy")]

ADDRESSES = {"alpine": "10.0.0.11", "baltic": "10.0.0.12", "coastal": "10.0.0.13", "delta": "10.0.0.14"}
NEWCOMER, NEWCOMER_ADDRESS, PROXY = "eastern", "10.0.0.15", "10.0.0.20"
HOSTS = "".join(f"{address} fl.{name}.example\n" for name, address in {**ADDRESSES, NEWCOMER: NEWCOMER_ADDRESS}.items())
HOME = "/var/lib/site"
PROXY_CONFIGURATION = f"""
Listen {PROXY}
Port 3128
Allow {ADDRESSES["delta"]}
BasicAuth delta proxy-secret
ConnectPort 443
ConnectPort 7000
"""


class Organization:
    """A machine and the unprivileged user who operates the node on it.

    Attributes:
        commands: the ``p2pfl-node`` commands that change something, in order.
    """

    def __init__(self, name: str, machine: Machine, uid: int, mailbox: list[str]) -> None:
        self.name, self.machine, self.commands, self._mailbox, self._uid = name, machine, [], mailbox, uid
        # The interpreter may be in root's home. The other organizations' files are in other mount namespaces.
        capabilities = "+dac_read_search" + ",+net_bind_service" * (name == "coastal")
        self._as_user = (
            f"setpriv --reuid {uid} --regid {uid} --clear-groups --inh-caps {capabilities} "
            f"--ambient-caps {capabilities} env -i HOME={HOME} PATH={shlex.quote(str(Path(sys.executable).parent))}"
            f":/usr/bin:/bin PYTHONPATH=$ROOT P2PFL_CONFIG={HOME}/node.toml OMP_NUM_THREADS=1"
        )
        machine.run(
            f"echo 'site:x:{uid}:{uid}::{HOME}:/bin/sh' >>/etc/passwd; install -d -m 0700 -o {uid} {HOME}; cd {HOME}"
        )
        self.write("data.csv", _loans(seed=uid))

    def shell(self, command: str) -> str:
        return self.machine.run(f"{self._as_user} sh -c {shlex.quote(command)} </dev/null", within_s=240)

    def run(self, arguments: str) -> str:
        self.commands.append(arguments)
        return self.shell(f"p2pfl-node {arguments}")

    def start(self) -> None:
        self.shell("setsid p2pfl-node run >log 2>&1 &")

    def wait_for(self, arguments: str, pattern: str) -> str:
        def find() -> str:
            output = self.shell(f"p2pfl-node {arguments} || true")
            return output if re.search(pattern, output) else ""

        return until(find, f"{arguments} at {self.name} shows {pattern}", within_s=90, every_s=1.0)

    def read(self, name: str) -> bytes:
        return self.machine.path(f"{HOME}/{name}").read_bytes()

    def write(self, name: str, content: bytes) -> None:
        path = self.machine.path(f"{HOME}/{name}")
        path.write_bytes(content)
        os.chown(path, self._uid, self._uid)

    def email(self, attachment: str, *recipients: "Organization") -> None:
        content = self.read(attachment)
        assert b"PRIVATE KEY" not in content
        self._mailbox.append(attachment)
        for recipient in recipients:
            recipient.write(attachment, content.replace(b"\n", b"\r\n"))


def _loans(seed: int) -> bytes:
    rng, text = random.Random(seed), io.StringIO()
    rows = [(rng.gauss(50, 15), rng.gauss(20, 5)) for _ in range(300)]
    csv.writer(text).writerows(
        [("income", "debt", "repaid"), *((income, debt, int(income - 2.5 * debt > 0)) for income, debt in rows)]
    )
    return text.getvalue().encode()


@pytest.fixture
def organizations(tmp_path: Path) -> Iterator[tuple[dict[str, Organization], list[str]]]:
    addresses, mailbox = {**ADDRESSES, NEWCOMER: NEWCOMER_ADDRESS}, []
    with machines(tmp_path, [*addresses.values(), PROXY]) as hosts:
        for address, machine in hosts.items():
            if address != ADDRESSES["delta"]:
                machine.run(f"printf %s {shlex.quote(HOSTS)} >>/etc/hosts")
        # delta resolves no names, and its packets reach only its proxy.
        hosts[ADDRESSES["delta"]].run(f"ip route del 10.0.0.0/24; ip route add {PROXY} dev eth0")
        hosts[PROXY].run(f"echo {shlex.quote(PROXY_CONFIGURATION)} >proxy.conf; tinyproxy -d -c proxy.conf >log 2>&1 &")
        sites = {
            name: Organization(name, hosts[address], uid, mailbox)
            for uid, (name, address) in enumerate(addresses.items(), start=61_001)
        }
        yield sites, mailbox


def _found(sites: list[Organization], corporate_ca: CorporateCA) -> None:
    alpine, baltic, coastal, delta = sites
    alpine.run("member create alpine --host fl.alpine.example")
    baltic.run("member create baltic --host fl.baltic.example --csr")
    issued = corporate_ca.issue(baltic.read("baltic.csr"), "CN=fl.baltic.example,O=Baltic Bank,C=EE")
    baltic.write("issued.pem", pem(issued, *corporate_ca.chain))
    baltic.run("member create baltic --host fl.baltic.example --certificate issued.pem")
    coastal.run("member create coastal --host fl.coastal.example --mesh-port 443")
    delta.run("member create delta --outbound-only")
    for site in sites[1:]:
        site.email(f"{site.name}.member.json", alpine)
    fingerprint = _fingerprint(alpine.run("member found banks *.member.json"))
    alpine.email("banks.cluster.json", *sites[1:])
    delta.shell("umask 077; echo delta:proxy-secret >proxy-credentials")
    for site in sites:
        proxy = f"--proxy http://{PROXY}:3128 --proxy-credentials proxy-credentials" * (site is delta)
        site.run(f"member join banks.cluster.json --fingerprint {fingerprint} --data table:data.csv {proxy}")


def _train(sites: list[Organization], study: str) -> None:
    starter = sites[0]
    starter.run(f"study new {study} --label repaid --yes")
    settings = starter.read(f"{study}.toml").decode()
    starter.write(f"{study}.toml", re.sub(r"(?m)^last = \d+", f"last = 2\nquorum = {len(sites)}", settings).encode())
    starter.run(f"study start {study}.toml")
    for site in sites[1:]:
        site.wait_for("study list", study)
        site.run(f"study approve {study}")
    starter.run(f"study wait {study}")
    assert f" {len(sites)}/{len(sites)} " in sites[-1].wait_for(f"model list --study {study}", r"\n *\*? *3 ")


@pytest.mark.release
def test_consortium_founds_trains_admits_renews_and_audits(organizations, tmp_path: Path) -> None:
    sites, mailbox = organizations
    alpine, baltic, coastal, delta, eastern = sites.values()
    founders, corporate_ca = [alpine, baltic, coastal, delta], CorporateCA.create("Baltic Bank")

    _found(founders, corporate_ca)
    assert ([len(site.commands) for site in founders], len(mailbox)) == ([3, 3, 2, 2], 4)
    founding_file = tmp_path / "banks.cluster.json"
    founding_file.write_bytes(delta.read("banks.cluster.json"))
    for site in founders[:3]:
        site.start()
    alpine.wait_for("status", "leads|leader")
    delta.shell("p2pfl-node check --peers")
    delta.start()
    _train(founders, "first")

    fingerprint = _fingerprint(eastern.run("member create eastern --host fl.eastern.example"))
    eastern.email("eastern.member.json", *founders)
    cluster_fingerprint = _fingerprint(coastal.run("member export --out export.json"))
    coastal.email("export.json", eastern)
    eastern.run(f"member join export.json --fingerprint {cluster_fingerprint} --data table:data.csv")
    eastern.start()
    for site in (alpine, delta):
        site.run(f"member add eastern.member.json --fingerprint {fingerprint}")
    pending = baltic.wait_for("member list", "alpine and delta .* eastern")
    assert not re.search("eastern.*votes", pending)
    baltic.run(f"member add eastern.member.json --fingerprint {fingerprint} --wait")
    eastern.wait_for("member list", "eastern.*votes")
    assert len(mailbox) == 6

    alpine.run("pki renew --ca alpine-ca")
    request = re.search(r"(\S+\.csr):", baltic.run("pki renew"))[1]
    issuing_ca = corporate_ca.root.create_intermediate("CN=Baltic Bank Issuing CA 3,O=Baltic Bank,C=EE")
    renewed = issuing_ca.issue(baltic.machine.path(request).read_bytes())
    baltic.write("renewed.pem", pem(renewed, *issuing_ca.chain))
    baltic.run("pki install renewed.pem")
    for site in (alpine, baltic):
        until(lambda: b"certificate renewed" in site.read("log"), "the new certificate")  # noqa: B023 - called at once
    _train([baltic, alpine, coastal, delta, eastern], "second")
    assert len(mailbox) == 6

    for site, study in ((delta, "first"), (eastern, "second")):
        site.run(f"evidence {study} --out evidence.json")
        site.run(f"model export latest --study {study} --format committed --out model.safetensors")
        for name in ("evidence.json", "model.safetensors"):
            (tmp_path / name).write_bytes(site.read(name))
        report = check.check(tmp_path / "evidence.json", founding_file, [tmp_path / "model.safetensors"])
        assert any(line.startswith("verified: ") and "model.safetensors is version" in line for line in report)
    for site in sites.values():
        assert b"Traceback" not in site.read("log")
    assert b"proxy-secret" not in delta.read("log") + delta.shell("p2pfl-node status || true").encode()
