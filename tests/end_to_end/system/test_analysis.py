"""A paper's analysis runs under the packaged units."""

import json

from tests.end_to_end.system.cluster import CONFIGURATION, Cluster, report
from tests.unit.analysis.statistics.public_tables import write_sites
from tests.unit.analysis.statistics.test_textbook_analyses import assert_mayo_model

TABLE = "/var/lib/p2pfl-trainer/pbc.csv"


def test_mayo_model_on_four_sites_equals_lifelines(cluster: Cluster, tmp_path) -> None:
    (pooled, files), guests = write_sites("pbc", tmp_path), cluster.guests[:4]
    names = [guest.name for guest in guests]
    for guest, file in zip(guests, files, strict=True):
        guest.run(f"""
cat >{TABLE} <<'END'
{file.read_text()}END
chown p2pfl-trainer {TABLE}
cp -p {CONFIGURATION} /root/node.toml
printf '[data.table]\\nsource = "table"\\npath = "{TABLE}"\\n' >>{CONFIGURATION}
systemctl restart p2pfl-trainer
""")
    study = (tmp_path / "paper.toml").read_text().replace('"sum" }', f'"sum", sites = {json.dumps(names)} }}')
    guests[0].run(
        f"cat >/root/paper.toml <<'END'\n{study}END\ntimeout 300 p2pfl-node study start /root/paper.toml --wait"
    )
    assert "results by site are released" in " ".join(guests[1].run("p2pfl-node study show paper").split())
    result = json.loads(guests[1].run("p2pfl-node study result paper --json"))
    assert_mayo_model(result["tables"], pooled, names)
    guests[0].run("p2pfl-node study delete paper --yes")
    for guest in guests:
        guest.run(f"cp -p /root/node.toml {CONFIGURATION}; rm {TABLE}; systemctl restart p2pfl-trainer")
    report(f"the Mayo model of pbc, with each site's estimates, took {result['sums']} sums")
