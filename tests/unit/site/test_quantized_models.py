"""``federate`` with a frozen base model that bitsandbytes, torchao or PyTorch has quantized."""

import copy
from importlib import import_module

import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.site.program_model import ProgramModel
from appliance.site.pytorch.script_module import UNSHARED_STATE, ScriptModule
from appliance.site.pytorch.state_checks import StateChecks
from appliance.site.pytorch.state_encoding import decode_state, encode_state
from appliance.trainer_jobs.model.adapter_files import adapter_files, program_adapter
from p2pfl_node import declare_operators, federate_trainer
from tests.unit.site.one_site_study import OneSiteStudy

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("script_directory"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::UserWarning"),
]

STUDY = {"aggregation": {"strategy": "mean"}}


@pytest.fixture(autouse=True)
def _operators():
    declare_operators()


def to_four_bits(layer, **options):
    quantized = import_module("bitsandbytes").nn.Linear4bit(64, 64, quant_type="nf4", **options)
    quantized.load_state_dict(layer.state_dict())
    return quantized.to("cpu")


def to_eight_bits(layer):
    quantized = import_module("bitsandbytes").nn.Linear8bitLt(64, 64, has_fp16_weights=False)
    quantized.load_state_dict(layer.state_dict())
    return quantized.to("cpu")


def to_torchao(layer):
    quantization = import_module("torchao.quantization")
    quantization.quantize_(layer, quantization.Int8WeightOnlyConfig())
    return layer


QUANTIZERS = {
    "4 bits": to_four_bits,
    "4 bits in bfloat16": lambda layer: to_four_bits(layer, quant_storage=torch.bfloat16),
    "8 bits": to_eight_bits,
    "torchao": to_torchao,
    "dynamic": lambda layer: torch.ao.quantization.quantize_dynamic(nn.Sequential(layer)),
}


def build(name, *, scale=1.0, seed=0):
    torch.manual_seed(seed)
    layer = nn.Linear(64, 64).requires_grad_(False)
    layer.weight *= scale
    layer.bias.zero_()
    return nn.Sequential(QUANTIZERS[name](layer).requires_grad_(False), nn.Linear(64, 1))


def declare(model):
    module = ScriptModule(model)
    return ProgramModel(module.state_dict(), module.statistics, module.frozen)


@pytest.mark.parametrize("name", QUANTIZERS)
def test_site_with_other_codes_or_other_scales_is_detected(name):
    initial = declare(build(name)).initial_model(b"")
    used = build(name)
    used(torch.ones(2, 64))
    assert not declare(used).check(initial, STUDY)

    for other in (build(name, seed=1), build(name, scale=2.0)):
        with pytest.raises(OperatorError, match="frozen"):
            declare(other).check(initial, STUDY)


@pytest.mark.parametrize("name", ["4 bits", "8 bits", "torchao"])
def test_trained_bias_of_a_quantized_layer_is_loaded_and_nothing_else_is_exchanged(name):
    model = build(name)
    model[0].bias.requires_grad_()
    module = ScriptModule(model)
    model(torch.ones(2, 64))
    module.load({"0.bias": torch.ones(64)})

    assert model[0].bias.eq(1).all()
    assert module.state_dict().keys() - module.frozen.keys() == {"0.bias", "1.weight", "1.bias"}
    assert len(module.find_copies([copy.deepcopy(model)])) == 1


def test_change_of_a_quantized_weight_stops_the_site_but_packing_it_does_not():
    model = build("4 bits")
    checks = StateChecks(ScriptModule(model))
    checks.before_training()
    weight = model[0].weight
    pack = import_module("bitsandbytes.functional")._convert_weight_packed_for_cpu  # as an evaluation with AVX-512 does
    weight.data, _ = pack(weight.data, weight.quant_state)
    checks.after_training()

    checks.before_training()
    model[0].weight.data.zero_()
    with pytest.raises(OperatorError) as caught:
        checks.after_training()
    assert caught.value.kind == UNSHARED_STATE


def test_quantized_state_of_an_optimizer_is_kept_exactly():
    state = import_module("torchao.optim.subclass_8bit").OptimState8bit.zeros((256,))
    state.copy_(torch.randn(256))
    decoded = decode_state(memoryview(b"".join(encode_state(state))))

    assert type(decoded) is type(state)
    assert decoded.dequantize().equal(state.dequantize())


@pytest.mark.parametrize("option", ["load_in_4bit", "load_in_8bit"])
def test_trainer_trains_a_quantized_language_model_whose_adapter_exports(tmp_path, notices, option):
    transformers, peft = import_module("transformers"), import_module("peft")
    sizes = {"vocab_size": 32, "hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes)).save_pretrained("base")

    def load_base():
        quantization = transformers.BitsAndBytesConfig(**{option: True}, bnb_4bit_use_double_quant=True)
        base = transformers.AutoModelForCausalLM.from_pretrained("base", quantization_config=quantization)
        for layer in base.modules():
            layer.support_avx512bf16_for_cpu = False  # that kernel rounds the scales at each evaluation
        return peft.prepare_model_for_kbit_training(base, use_gradient_checkpointing=False)

    model = peft.get_peft_model(load_base(), peft.LoraConfig(task_type="CAUSAL_LM", r=4, target_modules="all-linear"))
    tokens = torch.randint(32, (8, 6))
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    arguments = transformers.TrainingArguments("output", max_steps=2, learning_rate=0.01, save_strategy="no")
    trainer = transformers.Trainer(model, arguments, train_dataset=rows, eval_dataset=rows)
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        federate_trainer(trainer, train_samples=8, val_samples=8, **study.arguments)
        trainer.train()

    for name, content in adapter_files(*program_adapter(study.models[2], None), {}).items():
        (tmp_path / name).write_bytes(content)
    loaded = peft.PeftModel.from_pretrained(load_base(), tmp_path)

    assert all(".lora_" in name and values.any() for name, values in study.final.items())
    torch.testing.assert_close(loaded.eval()(tokens).logits, model.eval()(tokens).logits)
    assert not notices
