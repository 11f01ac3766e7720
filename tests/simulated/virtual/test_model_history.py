"""The methods and the result of a model cover the earlier studies from which it descends."""

import safetensors.numpy
from msgspec.structs import replace

from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy
from appliance.sdk.methods.builder import describe_methods
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study

TRAINING_SITES = ("node0", "node1", "node2")


async def run(cluster, name, rounds, initial, sites=TRAINING_SITES, uploaded=None):
    study = toy_study(name, rounds, initial=initial, exchange="sum")
    privacy = Privacy("sum", site_metrics="shared", sites=sites, trusted_sites=True)
    await start(cluster, "node0", replace(study, privacy=privacy), uploaded)
    await finish(cluster, name)


async def finish(cluster, name):
    node = cluster["node0"]
    await cluster.until(lambda: [each.view.state for each in node.studies_named(name)] == ["finished"])


async def upload_untrained_model(node):
    _, content = await node.find_model("0", "toy")
    tensors = {name: array + 0.01 for name, array in safetensors.numpy.load(bytes(content[:])).items()}
    file = safetensors.numpy.save(tensors)

    async def chunks():
        yield file

    return await node.store_initial_model(chunks(), len(file))


def methods_of(node, name):
    return describe_methods(node.studies_named(name)[0], node.studies(), node.summary)


@on_virtual_time
async def test_chain_from_a_file_has_its_rounds_its_variants_and_the_site_that_never_trained(tmp_path):
    async with running(tmp_path, nodes=4, rounds=toy_study("toy", 1).rounds) as cluster:
        await cluster.until(lambda: len(cluster.up) == 4)
        await finish(cluster, "toy")
        node = cluster["node0"]
        await run(cluster, "first", 2, "random.safetensors", uploaded=await upload_untrained_model(node))
        await run(cluster, "short", 1, "study:first")
        await run(cluster, "long", 3, "study:first")
        await run(cluster, "exam", 0, "study:long", sites=(*TRAINING_SITES, "node3"))
        summary = node.summary("exam")
        methods = methods_of(node, "exam")
        best_rounds = [node.lineage(study=name)[node.summary(name).version].study_round for name in ("first", "long")]

        await submit_request(cluster, "node0", SetStudyState("first", "delete"))
        await cluster.until(lambda: not node.studies_named("first"))
        later_summary = node.summary("exam")
        later = dict(methods_of(node, "exam").chain)

    assert [(group.name, group.sites) for group in summary.groups[:-1]] == [
        ("internal", list(TRAINING_SITES)),
        ("possibly external", ["node3"]),
    ]
    assert "in this cluster" in summary.sites[-1].training
    assert any("node3" in note and "in this cluster" in note for note in summary.notes)

    chain = dict(methods.chain)
    assert [chain[f"Earlier study {number}"].partition(";")[0] for number in (1, 2)] == ["first", "long"]
    assert chain["Rounds before this study"].startswith(f"{sum(best_rounds)} ")
    assert chain["Sites that never trained"].startswith("node3 did not train the model in this cluster")
    assert "rounds.last 1" in dict(methods.variants)["Variant short"]
    assert "random.safetensors" not in str(methods)

    assert all(part in later["Earlier study 1"] for part in ("first", "deleted", "unknown", "node2"))
    assert "unknown" in later["Rounds before this study"]
    assert "in this cluster" not in later["Sites that never trained"] + str(later_summary)
    assert later_summary.groups == summary.groups
