"""A new member with a removed member's name is asked again."""

import shutil

from appliance.protocol.operator_requests import SetApproval, SetStudyState
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import SLOW_HEARTBEATS, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, require_approval, set_approval, submit_request
from tests.simulated.virtual.study_archive_helpers import restart, views
from tests.simulated.virtual.trust_anchors_helpers import FOUNDERS, found, membership

OPTIONS = {"nodes": 4, "start": False, "consensus": SLOW_HEARTBEATS, "rounds": Rounds(last=100, interval_s=5.0)}


def absence(cluster, seen_at):
    return views(cluster, seen_at)["toy"].sites["node3"].absence


@on_virtual_time
async def test_new_member_takes_no_part_until_it_approves(tmp_path):
    async with running(tmp_path, **OPTIONS) as cluster:
        consortium = await found(cluster)
        await remove_member(cluster, "node3")
        cluster.kill("node3")
        cluster.allow_file_loss()
        shutil.rmtree(cluster.state_dirs["node3"])
        cluster.state_dirs["node3"].mkdir()
        require_approval(cluster, "node3")
        consortium.create_member("node3")
        consortium.join("node3", consortium.export("node0"))
        cluster.start("node3")
        await consortium.admit("node3", by=FOUNDERS[:2])
        await cluster.until(lambda: "node3" in membership(cluster).voters)

        await cluster.until(lambda: cluster.lineage[-1].absent.get("node3") == "approval")
        assert absence(cluster, "node0") == "approval"
        await submit_request(cluster, "node0", SetStudyState("toy", "pause"))
        await restart(cluster, "node3")
        assert absence(cluster, "node3") == "approval"
        state = cluster["node3"]._core.studies.by_name["toy"]
        assert state.approvals["node3"], "a node of release 0.4 would have another state"

        await submit_request(cluster, "node3", SetApproval("toy", state.digest, approves=True))
        await restart(cluster, "node3")
        assert absence(cluster, "node3") != "approval"

        # Release 0.4 has recorded a site's own approval only in its file.
        await set_approval(cluster, "node3", "toy", approves=True)
        cluster.kill("node3")
        (cluster.state_dirs["node3"] / "own-approvals").unlink()
        cluster.start("node3")
        await submit_request(cluster, "node0", SetStudyState("toy", "resume"))
        await cluster.until(lambda: cluster.lineage[-1].updates == 4)
