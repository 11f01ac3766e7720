"""``model export`` against a fake node: each file loads in the library that it is for."""

import asyncio
import functools
import importlib
import json
import re
import shutil
import sys
import threading

import numpy as np
import pytest
import safetensors.torch
import torch
from msgspec.structs import replace
from safetensors.torch import load_file
from torch import nn

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import network_arrays, read_metadata, serialize_arrays, state_name
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.drafting.from_code import render_plugin
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import TaskSettings, Training
from appliance.protocol.study import Study
from appliance.readiness.start import find_origin
from appliance.sdk.client import NodeApi
from appliance.sdk.node import Node
from appliance.site.own_model import BASE_KEY
from appliance.site.program_model import ProgramModel
from appliance.site.pytorch.script_module import ScriptModule
from appliance.study_setup.study_file import read_initial_model
from appliance.trainer.export.onnx_model import _open_session
from appliance.trainer.export.synthetic_task import create_synthetic_task
from appliance.trainer.loading import task_loader
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.personalization.store import LocalModelStore
from appliance.trainer.task import fingerprint
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.local_layer_state import LocalLayerState
from appliance.trainer.training.local_layer_store import LocalLayerStore
from appliance.trainer.training.shared_tensors import Network
from appliance.trainer.vision import declare_operators
from tests.canary_search import found_in
from tests.ports import free_ports
from tests.unit.aggregation.trees.monotone_helpers import DIRECTIONS, MONOTONE, NUMBERS, grown
from tests.unit.cli.model.command_helpers import _error_message, _invoke
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.fake import FakeNode, served

pytestmark = pytest.mark.slow

STATES = {"fedavg": (), "fedavgm": ("first",), "fedadam": ("first", "second")}
CODE = """
import torch
from torch import nn
from p2pfl_node import Samples, Task

ROWS = torch.rand(40, 4, generator=torch.Generator().manual_seed(0))

class Plain(Task):
    name, classes = "plain", 3

    def network(self):
        layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 3))
        if "tied" in self.options:
            layers[2].weight = layers[0].weight
        if "frozen" in self.options:
            layers[3].requires_grad_(False)
            layers.register_buffer("order", torch.arange(3))
        if "frozen tie" in self.options:
            layers[2].weight = layers[0].weight.requires_grad_(False)
        if "view" in self.options:
            layers.register_parameter("row", nn.Parameter(ROWS[0], requires_grad=False))
        if "adapter" in self.options:
            import peft
            layers = peft.get_peft_model(layers, peft.LoraConfig(r=2, target_modules=["0"], modules_to_save=["3"]))
        return nn.Sequential(layers, nn.Linear(3, 3)) if "outer" in self.options else layers

def make(data, options, cache):
    task = Plain(*[Samples(ROWS, (3 * ROWS[:, 0]).long())] * 2)
    task.options, task.local_layers = options, options.get("local", ())
    return task
"""


class Site:
    """A node with one trained model of the task in its code directory."""

    def __init__(self, root):
        self.file = create_cluster(root / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))[0]
        text = re.sub(r"(?m)^first = .*", 'code = "tasks"', self.file.read_text())
        self.file.write_text(text.replace('accept = "all"', 'accept = "ask"'))
        self.config, self.out, self.node = load(self.file), root / "out", FakeNode()
        self.code = self.config.studies.code
        self.code.mkdir(exist_ok=True)
        (self.code / "exported_task.py").write_text(CODE)

    def load_task(self, settings):
        return task_loader.load(settings, self.config.data["digits"], self.config.state, self.code)

    def train(self, strategy="fedavg", module="exported_task", **options):
        """Return the trained network."""
        importlib.invalidate_caches()
        name = f"{module}:make"
        settings = TaskSettings(name, code=code_digest(name, self.code), options=options)
        self.task = self.load_task(settings)
        self.trainer = Trainer(Training(learning_rate=0.02, epochs=1, batch_size=80), self.task)
        initial = self.trainer.initial_model()
        update = self.trainer.train(initial, round=1, stop=threading.Event()).weights
        model = serialize_arrays(network_arrays(update), read_metadata(initial))
        self.commit(settings, model, strategy)
        return self.trainer.network.load(model).eval()

    def commit(self, settings, model, strategy):
        arrays = network_arrays(model)
        state = {state_name(moment, name): array + 1 for moment in STATES[strategy] for name, array in arrays.items()}
        self.model, self.study = serialize_arrays(arrays | state, read_metadata(model)), Study("digits", task=settings)
        self.node.entries = [replace(entry(1, 0.9), digest=compute_digest(self.model), base=compute_digest(b"base"))]
        self.node.bytes, self.node.details = {compute_digest(self.model): self.model}, [details(self.study)]
        Approvals.of_node(self.file, self.config.studies).add(self.study, "root")

    async def invoke(self, *options):
        return await _invoke(self.file.parent, self.node, "export", 1, "--out", self.out, "--force", *options)

    async def export(self, *options):
        """Return the notes, on one line."""
        result = await self.invoke(*options)
        assert result.exit_code == 0, result.output
        return " ".join(result.stderr.split())

    def as_initial_model(self):
        return read_initial_model(replace(self.study, initial=self.out.name), self.out.parent)[:]


@pytest.fixture
def site(tmp_path, monkeypatch):
    declare_operators()
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield Site(tmp_path)
    for name in ("exported_task", "letters_task"):
        sys.modules.pop(name, None)


def assert_same_outputs(network, trained):
    rows = torch.rand(9, 4)
    assert torch.equal(network.eval()(rows), trained(rows))


@pytest.mark.parametrize("strategy", STATES)
@pytest.mark.parametrize("options", [{}, {"tied": True}], ids=["batch norm", "tied"])
async def test_weights_of_task_load_strictly_and_start_another_study(site, strategy, options):
    trained = site.train(strategy, **options)
    notes = await site.export()
    network = site.task.network()
    network.load_state_dict(load_file(site.out))
    assert_same_outputs(network, trained)
    is_committed = strategy == "fedavg" and not options
    assert (site.out.read_bytes() == site.model) == is_committed
    assert ("--format committed" in notes) != is_committed
    assert "strict=False" not in notes
    metadata = json.loads(site.out.with_suffix(".json").read_text())
    assert metadata["digest"] == compute_digest(site.model)
    assert metadata["file_digest"] == compute_digest(site.out.read_bytes())
    assert site.trainer.initial_model(site.as_initial_model()) == site.trainer.initial_model(site.model)


@pytest.mark.parametrize("strategy", STATES)
async def test_weights_of_program_load_strictly_and_name_their_study(site, strategy, monkeypatch):
    trained = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    trained(torch.rand(9, 4))
    state = {name: tensor.float().numpy() for name, tensor in trained.state_dict().items()}
    site.commit(TaskSettings("script"), serialize_arrays(state), strategy)
    await site.export()
    network = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    network.load_state_dict(load_file(site.out))
    assert_same_outputs(network, trained.eval())
    assert network[1].num_batches_tracked == 1
    monkeypatch.setattr(NodeApi, "studies", lambda *_, **__: site.node.details)
    monkeypatch.setattr(NodeApi, "lineage", lambda *_: site.node.entries)
    assert find_origin(NodeApi(site.config.state), site.as_initial_model()) == site.study
    await site.export("--format", "committed")
    assert site.out.read_bytes() == site.model


async def test_negative_variance_is_exported_as_sites_evaluate_it(site):
    site.train()
    model = serialize_arrays({**network_arrays(site.model), "1.running_var": np.float32([-0.1, 0, 1, 2])})
    site.commit(site.study.task, model, "fedavg")
    await site.export()
    network = site.task.network()
    network.load_state_dict(load_file(site.out))
    assert_same_outputs(network, site.trainer.network.load(model).eval())


async def test_frozen_tensors_are_named_and_complete_adds_them(site):
    trained = site.train("fedadam", frozen=True, tied=True)
    assert "lacks 3 of" in await site.export()
    assert {*trained.load_state_dict(load_file(site.out), strict=False).missing_keys} == {"order", "3.weight", "3.bias"}
    await site.export("--complete")
    network = site.task.network()
    network.load_state_dict(load_file(site.out))
    assert_same_outputs(network, trained)
    assert site.trainer.initial_model(site.as_initial_model()) == site.trainer.initial_model(site.model)


@pytest.mark.parametrize("tie", ["tied", "frozen tie"])
async def test_complete_writes_tied_tensors_once_only_on_request(site, tie):
    site.train(frozen=True, **{tie: True})
    await site.export("--complete")
    twice = load_file(site.out)
    assert torch.equal(twice["2.weight"], twice["0.weight"])

    await site.export("--complete", "--tied-once", "--dtype", "network")
    assert load_file(site.out).keys() == twice.keys() - {"2.weight"}
    assert site.trainer.initial_model(site.as_initial_model()) == site.trainer.initial_model(site.model)


@pytest.mark.release
async def test_language_model_in_its_own_dtype_loads_in_transformers_and_starts_another_study(site, tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=20, n_positions=8, n_embd=8, n_layer=1, n_head=1)
    network = transformers.GPT2LMHeadModel(config).to(torch.bfloat16)
    program = ProgramModel(network.state_dict())
    site.commit(TaskSettings("script"), bytes(program.initial_model(b"")[:]), "fedadam")
    config.save_pretrained(tmp_path / "chat")
    site.out = tmp_path / "chat" / "model.safetensors"

    await site.export("--dtype", "network", "--tied-once")
    assert "lm_head.weight" not in load_file(site.out)
    assert {tensor.dtype for tensor in load_file(site.out).values()} == {torch.bfloat16}
    loaded = transformers.AutoModelForCausalLM.from_pretrained(site.out.parent, dtype=torch.bfloat16)
    torch.testing.assert_close(loaded.state_dict(), network.state_dict(), rtol=0, atol=0)
    assert program.initial_model(site.as_initial_model())[:] == program.initial_model(b"")[:]


async def test_complete_says_that_it_adds_nothing_to_the_model_of_a_script(site):
    site.commit(TaskSettings("script"), safetensors.torch.save({"weight": torch.ones(2)}), "fedadam")
    assert "--complete" not in await site.export()
    assert "--complete" in await site.export("--complete", "--force")


async def test_complete_rejects_frozen_view_of_row(site):
    site.train(view=True)
    assert "site's data" in _error_message(await site.invoke("--complete"))
    assert not site.out.exists()


async def test_local_layers_are_added_only_with_own(site):
    trained = site.train(local=["3"])
    layers = LocalLayerState(site.trainer.network, store := LocalLayerStore(site.config.state / "trainer", site.study))
    layers.assign(Network(site.task, 1).to_bytes(), is_first_round=True)
    nn.init.normal_(trained[3].weight)
    layers.save()
    LocalLayerState(Network(site.task, 0), store).assign(site.model)
    assert "--own" in await site.export()
    assert "3.weight" not in load_file(site.out)
    assert "--own" in _error_message(await site.invoke("--complete"))
    await site.export("--own")
    network = site.task.network()
    network.load_state_dict(load_file(site.out))
    assert_same_outputs(network, trained)
    assert "warning" in json.loads(site.out.with_suffix(".json").read_text())


async def test_tied_weights_are_exported_without_the_tasks_code(site):
    trained = site.train(tied=True)
    del sys.modules["exported_task"]
    (site.code / "exported_task.py").unlink()
    await site.export()
    assert load_file(site.out).keys() == trained.state_dict().keys() - {"1.num_batches_tracked"}


async def test_stored_model_without_description_is_exported_unchanged_and_complete_loads_strictly(site):
    trained = site.train(tied=True)
    site.commit(site.study.task, serialize_arrays(network_arrays(site.model)), "fedavg")
    assert "--complete" in await site.export()
    assert site.out.read_bytes() == site.model
    await site.export("--complete")
    network = site.task.network()
    network.load_state_dict(load_file(site.out))
    assert_same_outputs(network, trained)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_state_dict_that_a_user_saved_starts_a_study(site, dtype):
    site.train(tied=True, frozen=True)
    network = site.task.network().to(dtype)
    network(torch.rand(9, 4, dtype=dtype))
    safetensors.torch.save_model(network, site.out)
    assert_same_outputs(
        site.trainer.network.load(site.trainer.initial_model(site.as_initial_model())).eval(), network.float().eval()
    )


@pytest.mark.release
async def test_onnx_model_predicts_like_network_and_carries_metadata(site):
    trained, rows = site.train("fedadam", frozen=True), torch.rand(9, 4)
    await site.export("--format", "onnx")
    session = _open_session(site.out.read_bytes())
    (found,) = session.run(["predictions"], {"features": rows.numpy()})
    np.testing.assert_allclose(found, trained(rows).detach(), atol=1e-5)
    embedded = session.get_modelmeta().custom_metadata_map["p2pfl-node.json"]
    assert json.loads(embedded) == json.loads(site.out.with_suffix(".json").read_text())


TABLE = {"label": "y", "numbers": ["a", "b"], "categories": {"c": ["x", "z"]}}
TABLE_ROWS = torch.tensor([[0.5, -2, 1], [torch.nan, 3, 0], [1, 1, 3], [0, 0, 2]])
BUILT_IN_TASKS = {
    "classification": ("tabular", TABLE | {"classes": [0, 1]}, TABLE_ROWS),
    "regression": ("tabular", TABLE, TABLE_ROWS),
    "categories": ("tabular", TABLE | {"classes": [0, 1], "numbers": []}, TABLE_ROWS[:, 2:]),
    "digits": ("cnn", {}, torch.full((4, 28, 28), 99, dtype=torch.uint8)),
    "images": (
        "image-classification",
        {"classes": ["a", "b"], "architecture": "squeezenet1_1", "size": 32},
        torch.full((4, 3, 32, 32), 0.3),
    ),
}


@pytest.mark.ci_cases("digits")
@pytest.mark.parametrize("kind", BUILT_IN_TASKS)
async def test_built_in_task_is_exported_without_its_dataset(site, kind):
    name, options, features = BUILT_IN_TASKS[kind]
    settings = TaskSettings(name, data="elsewhere", options=options)
    task = create_synthetic_task(settings, serialize_arrays({"weight": np.float32([0])}), None)
    network = task.network().eval()
    site.commit(settings, safetensors.torch.save(network.state_dict()), "fedavg")

    await site.export("--format", "torch")
    with site.out.open("rb") as file:
        program = torch.export.load(file).module()
    torch.testing.assert_close(program(features), task.answers(network(task.inputs(features))))


async def test_user_without_the_trainers_directory_gets_only_the_global_model(site, monkeypatch):
    monkeypatch.setattr("appliance.cli.model.export.can_read_trainer_dir", lambda _: False)
    commit_trees(site, DIRECTIONS)
    assert "global model only" in await site.export("--format", "torch")
    assert "sudo" in _error_message(await site.invoke("--format", "torch", "--own"))


async def test_python_client_exports_and_relays_notes_and_errors(site, caplog):
    commit_trees(site, DIRECTIONS)
    export = functools.partial(asyncio.to_thread, Node(site.file).export, "digits", site.out, 1, format="lightgbm")
    async with served(site.node, site.config.state):
        path = await export()
        assert "monotone_constraints" in path.read_text()
        assert "every tree" in caplog.text

        with pytest.raises(OperatorError, match="already exists"):
            await export(force=False)
        with pytest.raises(OperatorError, match="--colour"):
            await export(colour="red")
        await export(force=True)


async def test_onnx_for_boosted_trees_names_other_formats(site):
    options = {"label": "y", "numbers": ["a"], "model": "trees"}
    site.commit(TaskSettings("tabular", options=options), serialize_arrays({"splits": np.float32([0])}), "fedavg")
    assert "--format lightgbm" in _error_message(await site.invoke("--format", "onnx"))


async def test_range_that_a_script_has_left_empty_is_exported_with_its_infinities(site):
    values = {"empty.min": 0, "empty.max": 0, "set.min": 0, "set.max": 3}
    arrays = {name: np.array(value, np.float32) for name, value in values.items()}
    script = ScriptMetadata(ranges=(("empty.min", "empty.max"), ("set.min", "set.max")))
    site.commit(TaskSettings("script"), serialize_arrays(arrays, script.encode()), "fedavg")

    await site.export()
    exported = {name: tensor.item() for name, tensor in load_file(site.out).items()}
    assert exported == values | {"empty.min": np.inf, "empty.max": -np.inf}


def commit_trees(site, directions):
    options = {"label": "y", "classes": [0, 1], "numbers": NUMBERS, "categories": {"a": 4, "b": 39}, "model": "trees"}
    model = serialize_arrays(grown(2, directions).to_arrays())
    site.commit(TaskSettings("tabular", options=options | {"trees": {"monotone": MONOTONE}}), model, "fedavg")


async def test_monotone_constraints_are_in_the_file_its_metadata_and_the_notes(site):
    commit_trees(site, DIRECTIONS)
    assert "as down rises" in await site.export("--format", "lightgbm")
    assert "monotone_constraints=1 0 -1 0 0" in site.out.read_text().splitlines()
    assert json.loads(site.out.with_suffix(".json").read_text())["monotone"] == MONOTONE


async def test_trees_that_violate_a_constraint_are_exported_only_as_evidence(site):
    commit_trees(site, {0: 1})
    for form in ("lightgbm", "safetensors"):
        assert "decreasing in down" in _error_message(await site.invoke("--format", form))
    assert not site.out.exists()

    await site.export("--format", "committed")
    assert "monotone" not in json.loads(site.out.with_suffix(".json").read_text())


# --- PEFT -------------------------------------------------------------------------------------------------------------


def load_adapter(base, directory):
    return importlib.import_module("peft").PeftModel.from_pretrained(base, directory)


@pytest.fixture
def letters(site):
    """The LoRA template, and base models without a pooler or a classifier. PEFT has no defaults for DistilBERT."""
    transformers = importlib.import_module("transformers")
    file, source, _ = render_plugin("letters", "lora", site.code)
    file.write_text(source)
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "staff", "was", "good", "kind", "bad", "rude"]
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=11, **sizes)).save_pretrained(site.code / "bert")
    tokenizer = transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)})
    tokenizer.save_pretrained(site.code / "bert")
    config = transformers.DistilBertConfig(vocab_size=11, dim=8, n_layers=1, n_heads=2, hidden_dim=8)
    for part in (transformers.DistilBertForMaskedLM(config), tokenizer):
        part.save_pretrained(site.code / "distilbert")
    config = transformers.ElectraConfig(vocab_size=11, embedding_size=8, **sizes)  # its head has layers of its own
    for part in (transformers.ElectraForMaskedLM(config), tokenizer):
        part.save_pretrained(site.code / "electra")
    return {"module": "letters_task", "rank": 2, "max_tokens": 8}


@pytest.mark.release
@pytest.mark.parametrize(
    "options", [{}, *({"base_model": each} for each in ("bert", "distilbert", "electra"))], ids=str
)
async def test_adapter_of_lora_template_predicts_like_network(site, letters, options, tmp_path):
    site.train("fedadam", **letters, **options)
    assert "WARNING" not in site.trainer.dry_run(site.model)
    trained = site.trainer.network.load(site.model).eval()
    await site.export("--format", "peft")
    code = sys.modules["letters_task"]
    if options:
        base = code.AutoModelForSequenceClassification.from_pretrained(site.task.base_model)
    else:
        base, _ = code.load_base_model(None)
    features = site.task.held_out.features
    torch.testing.assert_close(load_adapter(base, site.out)(**features).logits, trained(features))
    config = json.loads((site.out / "adapter_config.json").read_text())
    assert (config["base_model_name_or_path"] or None) == options.get("base_model")
    assert not any(found_in(file.read_bytes(), [str(tmp_path)]) for file in site.out.iterdir())


@pytest.mark.parametrize(("file", "is_same"), [("model.safetensors", False), ("tokenizer.json", False), ("", True)])
def test_fingerprint_of_lora_template_covers_base_model(site, letters, file, is_same):
    name = f"{letters.pop('module')}:make"
    shutil.copytree(site.code / "bert", site.code / "copy")
    if file:
        with (site.code / "copy" / file).open("ab") as changed:
            changed.write(b" ")
    settings = TaskSettings(name, code=code_digest(name, site.code))
    ours, theirs = (
        fingerprint(site.load_task(replace(settings, options={**letters, "base_model": directory})), ())
        for directory in ("bert", "copy")
    )
    assert (ours == theirs) == is_same


async def test_adapter_includes_batch_norm_statistics_of_base_model(site):
    trained = site.train(adapter=True)
    await site.export("--format", "peft")
    site.task.options = {}
    assert_same_outputs(load_adapter(Network(site.task, 0).module, site.out), trained)


@pytest.mark.parametrize(
    ("options", "cause"), [({}, "0 adapters"), ({"adapter": True, "outer": True}, "tensor 1.bias")]
)
async def test_network_that_is_more_than_base_model_and_adapter_is_rejected(site, options, cause):
    site.train(**options)
    assert cause in _error_message(await site.invoke("--format", "peft"))
    assert not site.out.exists()


async def test_adapter_of_program_needs_its_configuration_and_peft_names(site, tmp_path):
    trained, peft = site.train(adapter=True), importlib.import_module("peft")
    trained.peft_config["default"].base_model_name_or_path = str(tmp_path)
    trained.peft_config["default"].save_pretrained(tmp_path)
    options = "--format", "peft", "--adapter-config", tmp_path / "adapter_config.json"
    site.commit(TaskSettings("script"), site.model, "fedadam")
    assert "get_peft_model_state_dict" in _error_message(await site.invoke(*options))
    state = peft.get_peft_model_state_dict(trained, save_embedding_layers=False)
    site.commit(TaskSettings("script"), safetensors.torch.save(state), "fedadam")
    assert "--adapter-config" in _error_message(await site.invoke("--format", "peft"))
    await site.export(*options)
    assert str(tmp_path) not in (site.out / "adapter_config.json").read_text()
    site.task.options = {}
    base = Network(site.task, 0).module
    base[1].load_state_dict(trained.base_model.model[1].state_dict())
    assert_same_outputs(load_adapter(base, site.out), trained)


async def test_own_adapter_of_script_has_the_personal_weights_and_the_local_head(site, tmp_path):
    trained = site.train(adapter=True)
    module = ScriptModule(trained, local=["*.3.modules_to_save.*"])
    shared = {name: tensor.float() for name, tensor in module.state_dict().items() if "lora" in name}
    metadata = {"script_epochs": "3", **module.adapter_metadata()}
    global_model = safetensors.torch.save({name: tensor * 0 for name, tensor in shared.items()}, metadata)
    site.commit(TaskSettings("script"), global_model, "fedadam")
    assert "personal_epochs" in _error_message(await site.invoke("--own"))

    own = safetensors.torch.save(shared | module.local_tensors(), {BASE_KEY: compute_digest(site.model)})
    (tmp_path / "own").write_bytes(own)
    LocalModelStore(site.config.state / "trainer").adopt_model(site.study, tmp_path / "own")
    assert "safetensors and peft" in _error_message(await site.invoke("--own", "--format", "committed"))
    await site.export("--own", "--format", "peft")

    site.task.options = {}
    base = Network(site.task, 0).module
    base[1].load_state_dict(trained.base_model.model[1].state_dict())
    assert_same_outputs(load_adapter(base, site.out), trained)

    (site.config.state / "trainer/own/digits.safetensors").write_bytes(own[:-1])
    assert "damaged" in _error_message(await site.invoke("--own", "--format", "peft"))
