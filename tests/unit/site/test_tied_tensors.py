"""A script exchanges a tensor once, although its state dict has it under several names."""

import pytest
import torch
from safetensors.numpy import load

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.config import config
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.readiness.program import dry_run_program
from appliance.simulation.program_site import ProgramSite
from appliance.simulation.site import Submission
from appliance.site.payloads import decode_weights
from appliance.site.program_model import ProgramModel
from appliance.site.work_orders import WorkResult
from tests.unit.cli.study.review_helpers import CODE, with_code


def tied_network():
    network = torch.nn.Sequential(torch.nn.Embedding(5, 3), torch.nn.Linear(3, 5, bias=False))
    network[1].weight = network[0].weight
    return network.state_dict()


@pytest.mark.parametrize(("is_stored_tied", "tensors"), [(True, 1), (False, 2)])
def test_update_has_the_tensors_of_the_model_and_the_script_gets_all_names(is_stored_tied, tensors):
    first = tied_network()
    copies = {name: tensor.clone() for name, tensor in first.items()}
    base = ProgramModel(first if is_stored_tied else copies).initial_model(b"")
    other_site = ProgramModel(tied_network())

    assert (other_site.weights(base)["1.weight"] == first["1.weight"].numpy()).all()
    assert decode_weights(base).keys() == first.keys()
    update = bytes(other_site.encode_update(tied_network(), lambda: base))
    assert len(load(base)) == len(load(update)) == tensors


def test_tensors_that_have_diverged_are_not_dropped():
    model = ProgramModel(tied_network())
    base = model.initial_model(b"")
    model.weights(base)
    with pytest.raises(OperatorError, match="differ"):
        model.encode_update({**tied_network(), "1.weight": torch.zeros(5, 3)}, lambda: base)


def test_dry_run_evaluates_an_update_with_all_names(tmp_path, monkeypatch):
    program = ProgramModel(tied_network())
    loaded_names = []

    def execute(_, order, base, is_enough=None):
        if base is None:
            weights = program.initial_model(b"")
        else:
            loaded_names.append(set(program.weights(base)))
            weights = bytes(program.encode_update(tied_network(), lambda: base))
        return Submission(result=WorkResult(compute_digest(weights), samples=100), weights=weights)

    monkeypatch.setattr(ProgramSite, "execute", execute)
    [file] = create_cluster(tmp_path / "c", ClusterPlan(nodes=1))
    dry_run_program(config.load(file), with_code(CODE), CODE, None)
    assert loaded_names == [{"0.weight", "1.weight"}] * 3
