"""An exported program predicts like the network, and leaks neither data nor paths of the exporting machine."""

import io

import pytest
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from appliance.common.errors import OperatorError
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.datasets.sample_datasets import Samples, Stored
from appliance.trainer.export.program import export_program
from appliance.trainer.personalization.ensemble import PersonalizedModel
from appliance.trainer.personalization.store import EnsembleWeights
from appliance.trainer.tabular import boosting
from appliance.trainer.tabular.task import RegressionTask
from appliance.trainer.task import Task
from appliance.trainer.training.shared_tensors import Network
from tests.canary_search import found_in
from tests.unit.trainer.any_model_helpers import CustomTask
from tests.unit.trainer.export_helpers import CELLS, COLUMNS, FEATURES, PATHS, ROWS, Nested, classification_task

pytestmark = pytest.mark.slow


def exported(task: Task, personalized: PersonalizedModel | None = None) -> bytes:
    return export_program(task, Network(task, 0).to_bytes(), {}, personalized=personalized)


@pytest.mark.parametrize(
    "task",
    [
        classification_task(),
        RegressionTask(parse_options(COLUMNS), ROWS, ROWS, 0),
        CustomTask(Nested, ROWS, held_out=ROWS),
        CustomTask(Nested, ROWS, held_out=Stored(list(zip(ROWS.features, ROWS.targets, strict=True)))),
    ],
    ids=["classification", "regression", "plug-in", "dataset"],
)
def test_exported_program_contains_no_data_or_paths(task: Task) -> None:
    content = exported(task)
    assert found_in(content, [*CELLS, *PATHS]) == set()
    expected = task.answers(Network(task, 0).module(FEATURES))
    assert torch.allclose(torch.export.load(io.BytesIO(content)).module()(FEATURES), expected)


@pytest.mark.release
def test_exported_ensemble_with_trees_contains_no_data_or_paths() -> None:
    pytest.importorskip("lightgbm")
    task = classification_task()
    trees = boosting.fit_trees(task, seed=0, threads=1, should_stop=lambda: False)
    assert trees is not None
    assert (
        found_in(exported(task, PersonalizedModel(trees, "trees", EnsembleWeights(0.5, [0.0, 0.0]))), [*CELLS, *PATHS])
        == set()
    )


def test_canary_search_finds_data_and_paths_in_plain_torch_export() -> None:
    file = io.BytesIO()
    torch.export.save(torch.export.export(Nested(), (FEATURES[:3].clone(),)), file)
    assert found_in(file.getvalue(), [*CELLS, PATHS[-1]]) == {*CELLS[:12], PATHS[-1]}


@pytest.mark.parametrize("rows", [ROWS, Stored(Subset(TensorDataset(FEATURES, ROWS.targets), range(60)))])
def test_export_rejects_task_that_captures_view_of_data(rows) -> None:
    first = FEATURES[0]
    task = CustomTask(Nested, rows, held_out=rows, inputs=lambda features: features - first)
    with pytest.raises(OperatorError, match=r"view .*site's data"):
        exported(task)


class ArrayDataset:
    def __init__(self):
        self.rows, self.mean, self.tree = FEATURES.numpy().copy(), FEATURES.mean(0), {}
        self.tree["parent"] = self.tree

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index], ROWS.targets[index]


def test_export_rejects_view_of_lazy_datasets_array_but_not_its_constants() -> None:
    dataset = ArrayDataset()
    rows, first = Stored(dataset), torch.from_numpy(dataset.rows)[0]
    assert exported(CustomTask(Nested, rows, held_out=rows, inputs=lambda features: features - dataset.mean))
    with pytest.raises(OperatorError, match=r"view .*site's data"):
        exported(CustomTask(Nested, rows, held_out=rows, inputs=lambda features: features - first))


def test_export_supports_bfloat16_features() -> None:
    rows = Samples(FEATURES.bfloat16(), ROWS.targets)
    program = torch.export.load(io.BytesIO(exported(CustomTask(Nested, rows, held_out=rows, inputs=Tensor.float))))
    assert program.module()(rows.features).shape == (60, 3)
