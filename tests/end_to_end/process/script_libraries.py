"""The slow imports of the scripts in ``shapes``, for the process from which they are forked."""

from importlib import import_module

from p2pfl_node import declare_operators

MODULES = (
    "torch._dynamo",
    "lightning",
    "peft",
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
    "appliance.site.pytorch.federated_range",
    "appliance.site.pytorch.federated_trainer",
)

declare_operators()
for module in MODULES:
    import_module(module)
