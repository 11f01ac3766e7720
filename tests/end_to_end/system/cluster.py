"""Black-box queries and checks for the cluster on the guests."""

import json
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from tests.end_to_end.system.guests import Guest, until

CONFIGURATION = "/etc/p2pfl-node/node.toml"
APPROVED = "/etc/p2pfl-node/approved"
PKI = "/etc/p2pfl-node/pki"
STATE = "/var/lib/p2pfl-node"


def report(message: str) -> None:
    """Print an observation to the test output."""
    print(f"\n    {message}")


class Cluster:
    """The five nodes."""

    def __init__(self, guests: Sequence[Guest]) -> None:
        self.guests = list(guests)

    def __getitem__(self, name: str) -> Guest:
        return next(guest for guest in self.guests if guest.name == name)

    def others(self, *excluded: Guest) -> list[Guest]:
        """Return all guests but these."""
        return [guest for guest in self.guests if guest not in excluded]

    def status(self, guest: Guest) -> dict[str, Any] | None:
        """Return the node's status; None if the node does not answer."""
        output = guest.get("/v1/status")
        return dict(json.loads(output)) if output.startswith("{") else None

    def leader(self, among: Sequence[Guest] | None = None) -> tuple[Guest, int] | None:
        """Return the leader, and its term, if all of these follow it."""
        states = [self.status(guest) for guest in among or self.guests]
        seen = {(state["leader"], state["term"]) if state else (None, 0) for state in states}
        (name, term), *others = seen
        return (self[name], term) if name is not None and not others else None

    def leaders(self) -> dict[int, set[str]]:
        """Return the leaders of each term, from the elections that the nodes have seen since they started."""
        by_term: dict[int, set[str]] = defaultdict(set)
        for guest in self.guests:
            for election in json.loads(guest.get("/v1/elections")):
                if election["to"] == "leader":
                    by_term[election["term"]].add(election["node"])
        return by_term

    def wait_leader(self, among: Sequence[Guest] | None = None, within_s: float = 60.0) -> tuple[Guest, int]:
        """Wait for one leader."""
        return until(lambda: self.leader(among), "one leader", within_s)

    def wait_new_leader(self, among: Sequence[Guest], after_term: int) -> tuple[Guest, int]:
        """Wait until these nodes agree on a leader in a later term."""

        def new_leader() -> tuple[Guest, int] | None:
            leader = self.leader(among)
            return leader if leader is not None and leader[1] > after_term else None

        return until(new_leader, f"a leader of a term after {after_term}", 60)

    def version(self, guest: Guest) -> int:
        """Return the newest committed model's version that the node knows of; -1 if it knows of none."""
        state = self.status(guest)
        return -1 if state is None or state["model"] is None else int(state["model"]["version"])

    def wait_version(self, version: int, among: Sequence[Guest] | None = None, within_s: float = 90.0) -> None:
        """Wait until these nodes have at least this version. On failure, show the journal."""
        for guest in among or self.guests:

            def has_version(guest: Guest = guest) -> bool:
                return self.version(guest) >= version

            try:
                until(has_version, f"version {version} on {guest.name}", within_s)
            except AssertionError as error:
                raise AssertionError(f"{error}\n{guest.run('journalctl -q --no-pager -o cat -n 60')}") from None

    def wait_study(self, name: str) -> None:
        """Wait until every node's latest model is a trained model of this study."""
        for guest in self.guests:

            def trains(guest: Guest = guest) -> bool:
                lineage = json.loads(guest.get("/v1/lineage") or "[]")
                return len(lineage) > 1 and lineage[-1]["study"] == name

            until(trains, f"{guest.name} has a model of the study {name}", 90)

    def lineage(self, guest: Guest) -> list[str]:
        """Return the digests of the current study's committed models, in order."""
        return [model["digest"] for model in json.loads(guest.get("/v1/lineage"))]

    def check_lineages(self) -> int:
        """Check that no two nodes disagree on a version; return the length of the shortest lineage."""
        lineages = [self.lineage(guest) for guest in self.guests]
        shortest = min(map(len, lineages))
        assert len({tuple(lineage[:shortest]) for lineage in lineages}) == 1, "two nodes have different models"
        return shortest

    def check_no_model_lost(self, before: Sequence[str]) -> None:
        """Check that these models are still in the lineage, in order, and that rounds continue."""
        self.wait_version(len(before))
        assert self.lineage(self.guests[0])[: len(before)] == list(before), "a committed model is lost"

    def journal(self, guest: Guest, *matches: str) -> list[dict[str, Any]]:
        """Return the service's journal entries."""
        output = guest.run(f"journalctl -q -u p2pfl-node -o json --no-pager {' '.join(matches)} || true")
        return [json.loads(line) for line in output.splitlines()]


def show(guest: Guest, *properties: str, unit: str = "p2pfl-node") -> dict[str, str]:
    """Return properties of a service, as ``systemctl show`` has them."""
    output = guest.run(f"systemctl show {unit} {' '.join(f'-p {name}' for name in properties)}")
    return dict(line.split("=", 1) for line in output.splitlines())


def install_script(folder: str) -> str:
    """Return a script that installs a node's folder from ``init`` as the service's configuration."""
    return f"""
install -o p2pfl-node -g p2pfl-node -m 0600 {folder}/tls/* {PKI}
sed -e 's,^state = .*,state = "{STATE}",' -e 's,"tls/,"pki/,' {folder}/node.toml >{CONFIGURATION}
sed 's/^interval_s = .*/interval_s = 1.0/' {folder}/study.toml >/etc/p2pfl-node/study.toml
"""


def train_single_node(guest: Guest, options: str, study: str = "") -> None:
    """Create a single-node cluster and wait for its first trained model. ``study`` replaces the one from init."""
    replace_study = f"cat >/root/made/node0/study.toml <<'END'\n{study}\nEND" if study else ""
    guest.run(f"""
systemctl stop p2pfl-node p2pfl-trainer
rm -rf /root/made {STATE}/* {PKI}/*
p2pfl-node init /root/made --nodes 1 {options}
{replace_study}
{install_script("/root/made/node0")}
systemctl start p2pfl-node || {{ journalctl --no-pager -n 30; exit 1; }}
""")
    Cluster([guest]).wait_version(1)  # Version 0 is the untrained model.
