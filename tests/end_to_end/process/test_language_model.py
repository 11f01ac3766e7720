"""Full fine-tuning of a pretrained language model on real nodes with default timers. It downloads distilgpt2."""

import contextlib
import re
import shutil
from pathlib import Path

import pytest

from appliance.protocol.settings import Consensus
from appliance.trainer.vision import declare_operators
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(1500)]

TEXT = "The sites keep their data, and the nodes elect one of them to combine the updates."
SCRIPT = """\
import sys
import torch
from transformers import AutoModelForCausalLM
from p2pfl_node import federate

model = AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.bfloat16)
tokens = torch.tensor([[int(token) for token in sys.argv[2:]]])
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)

@torch.no_grad()
def evaluate():
    return {"loss": model(tokens, labels=tokens).loss}

for epoch in federate(model, evaluate, train_samples=100, val_samples=20, keep=[optimizer], epochs=2):
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def is_receiving_a_sum(node):
    with contextlib.suppress(FileNotFoundError):
        has_trained = any(path.stat().st_size > 2**28 for path in node.config.state.glob("update/*.safetensors"))
        return has_trained and any(path.stat().st_blocks for path in node.config.state.glob("models/.arriving.*"))
    return False


def peak_memory(node):
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text())[1])


def test_study_survives_its_leader_and_its_export_loads_in_transformers(tmp_path):
    import torch  # noqa: PLC0415 - only this test needs them
    from transformers import AutoModelForCausalLM, AutoTokenizer  # noqa: PLC0415 - as above

    declare_operators()
    pretrained = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2", dtype=torch.bfloat16)
    pretrained.save_pretrained(tmp_path / "pretrained")
    tokens = AutoTokenizer.from_pretrained("distilbert/distilgpt2")(TEXT, return_tensors="pt").input_ids
    (tmp_path / "src").mkdir()
    (tmp_path / "src/train.py").write_text(SCRIPT)
    (tmp_path / "tuned").mkdir()
    shutil.copy(tmp_path / "pretrained/config.json", tmp_path / "tuned")

    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        for node in cluster.nodes.values():
            node.reconfigure(consensus=Consensus())
        cluster.start()
        cluster.wait_leader()
        arguments = [tmp_path / "pretrained", *tokens[0].tolist()]
        cluster.run("study", "new", "chat", "src/train.py", "--rounds", 2, "--", *arguments)
        cluster.run("study", "start", "chat.toml")

        def receiving_leader():
            leader = cluster.leader()
            return leader if leader is not None and is_receiving_a_sum(leader) else None

        leader = until(receiving_leader, "the leader receives a sum", within_s=600, every_s=0.05)
        leader.kill()
        cluster.wait_leader()
        cluster.start(leader.name)
        until(lambda: [each for each in leader.api.studies() if each.view.name == "chat"], "it has applied its log")
        cluster.wait_state("chat", "finished", within_s=900)

        assert [entry.updates for entry in cluster["node1"].lineage("chat")[-2:]] == [3, 3]
        assert max(map(peak_memory, cluster.nodes.values())) < 200e6
        cluster.run(
            "model", "export", "latest", "--dtype", "network", "--tied-once", "--out", "tuned/model.safetensors"
        )

    tuned, report = AutoModelForCausalLM.from_pretrained(tmp_path / "tuned", dtype="auto", output_loading_info=True)
    assert not any(report.values())
    assert tuned.dtype == torch.bfloat16
    assert tuned.lm_head.weight is tuned.transformer.wte.weight

    # All sites have the same text, so the study equals two steps at one site.
    optimizer = torch.optim.SGD(pretrained.parameters(), lr=0.001)
    for _ in range(2):
        pretrained(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    expected = pretrained(tokens, labels=tokens).loss.item()
    assert tuned(tokens, labels=tokens).loss.item() == pytest.approx(expected, rel=0.01)
