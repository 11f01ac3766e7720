"""An ONNX model predicts like the network, and leaks neither data nor paths of the exporting machine."""

import sys

import numpy as np
import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.datasets.sample_datasets import Samples
from appliance.trainer.export import onnx_model as module
from appliance.trainer.export.onnx_model import _open_session, export_onnx, require_onnx
from appliance.trainer.export.program import load_predictor
from appliance.trainer.personalization.ensemble import PersonalizedModel
from appliance.trainer.personalization.store import EnsembleWeights
from appliance.trainer.tabular import boosting
from appliance.trainer.tabular.task import RegressionTask, TabularTask
from appliance.trainer.training.shared_tensors import Network
from tests.canary_search import found_in
from tests.unit.trainer.any_model_helpers import CustomTask
from tests.unit.trainer.architectures_helpers import build
from tests.unit.trainer.export_helpers import CELLS, COLUMNS, FEATURES, PATHS, ROWS, Nested, classification_task

pytestmark = pytest.mark.slow

CODED = torch.cat([FEATURES, (torch.arange(60.0) % 4)[:, None]], dim=1)
CODED_ROWS = Samples(CODED, ROWS.targets)
CODED_COLUMNS = {**COLUMNS, "categories": {"town": ["x", "y"]}}


def run(content, **inputs):
    return _open_session(content).run(None, {name: tensor.numpy() for name, tensor in inputs.items()})[0]


@pytest.mark.ci_cases("classification", "bins")
@pytest.mark.parametrize(
    "task",
    [
        TabularTask(parse_options({**CODED_COLUMNS, "classes": ["no", "yes"]}), CODED_ROWS, CODED_ROWS, 0),
        RegressionTask(parse_options(CODED_COLUMNS), CODED_ROWS, CODED_ROWS, 0),
        RegressionTask(parse_options({**CODED_COLUMNS, "numeric_bins": 8}), CODED_ROWS, CODED_ROWS, 0),
    ],
    ids=["classification", "regression", "bins"],
)
def test_tabular_model_predicts_rows_with_missing_values_and_contains_no_data_or_paths(task):
    network = Network(task, 0).module
    content = export_onnx(task, network, {})
    assert found_in(content, [*CELLS, *PATHS, "forward", "stack_trace"]) == set()
    assert _open_session(content).get_inputs()[0].shape == ["batch", 5]
    rows = CODED.clone()
    rows[::3, 1], rows[::5, 4] = torch.nan, torch.nan
    np.testing.assert_allclose(run(content, features=rows), task.answers(network(rows)).detach(), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("scale", [1e-7, 1e-18])
def test_column_of_tiny_values_keeps_its_logarithm(scale):
    rows = Samples(CODED * torch.tensor([scale, 1, 1, 1, 1]) / CODED.abs().max(), ROWS.targets)
    task = TabularTask(parse_options({**CODED_COLUMNS, "classes": ["no", "yes"]}), rows, rows, 0)
    network = Network(task, 0).module
    columns = task.table.astype(np.float64)
    network[0].pooled[2:] = torch.tensor(np.stack([columns.mean(0), columns.std(0)]))

    new_rows = rows.features.clone()
    new_rows[:6, 0] = torch.tensor([0, -scale, 1, 3e38, torch.inf, torch.nan])
    found = run(export_onnx(task, network, {}), features=new_rows)
    np.testing.assert_allclose(found, task.answers(network(new_rows)).detach(), atol=1e-5)


@pytest.mark.release
def test_personalized_model_with_local_trees_predicts_like_ensemble(monkeypatch):
    monkeypatch.setattr(boosting, "_MAX_ROUNDS", 5)
    task = classification_task()
    trees = boosting.fit_trees(task, seed=0, threads=1, should_stop=lambda: False)
    personalized = PersonalizedModel(trees, "trees", EnsembleWeights(0.5, [0.0, 0.0]))
    ensemble = load_predictor(task, Network(task, 0).to_bytes(), 0, personalized)
    content = export_onnx(task, ensemble, {})
    assert found_in(content, [*CELLS, *PATHS]) == set()
    rows = FEATURES.clone()
    rows[::3, 0] = torch.nan
    np.testing.assert_allclose(run(content, features=rows), ensemble(rows).detach(), atol=1e-5)


class TwoInputs(Nested):
    def forward(self, scan, age):
        return super().forward(scan) + age[:, None]


@pytest.mark.release
def test_inputs_are_named_by_keys_of_features():
    features = {"age": FEATURES[:, 0] / 1000, "scan": FEATURES / 1000}
    rows = Samples(features, ROWS.targets)
    network = TwoInputs()
    content = export_onnx(CustomTask(TwoInputs, rows, held_out=rows), network, {})
    assert found_in(content, PATHS) == set()
    np.testing.assert_allclose(run(content, **features), network(**features).detach(), atol=1e-5)


@pytest.mark.release
def test_convolution_accepts_image_size_that_no_sample_has():
    task = build("sizes")
    network, images = Network(task, 0).module, torch.randn(5, 1, 33, 33)
    found = run(export_onnx(task, network, {}), features=images)
    np.testing.assert_allclose(found, network(images).detach(), atol=1e-5)


class Noisy(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs) + torch.rand_like(inputs[:, :3])


class Unsupported(nn.Linear):
    def forward(self, inputs):
        return torch.special.bessel_j0(super().forward(inputs))


@pytest.mark.parametrize(("network", "cause"), [(Noisy, "differ"), (Unsupported, "bessel_j0")])
def test_network_that_onnx_runtime_does_not_reproduce_is_rejected(network, cause):
    with pytest.raises(OperatorError, match=f"{cause}.*--format torch"):
        export_onnx(CustomTask(Nested), network(4, 3), {})


def test_network_above_2_gb_is_rejected_before_tracing(monkeypatch):
    monkeypatch.delattr(module, "trace_program")
    with pytest.raises(OperatorError, match=r"2\.5 GB"):
        export_onnx(CustomTask(Nested), nn.Linear(25_000, 25_000, device="meta"), {})


@pytest.mark.parametrize("package", ["onnx", "onnxscript", "onnxruntime"])
def test_missing_package_names_extra(package, monkeypatch):
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(OperatorError, match="pip install onnx"):
        require_onnx()
