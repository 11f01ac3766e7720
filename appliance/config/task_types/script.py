"""Training scripts that use the site API."""

from appliance.common.errors import OperatorError
from appliance.config.study_keys import KeyRule, KeyRules
from appliance.config.task_types.program import Program
from appliance.protocol.bundle import Bundle

_NEEDS_READING = KeyRule(text="applies only if the script reads it", is_warning=False)
_NEEDS_PENALTY = KeyRule(text="applies only if the script adds the penalty itself; otherwise this is not FedProx")
_NEEDS_NOISE = KeyRule(text="applies only if the script adds the noise itself; the node adds none")
_NEEDS_VERIFYING = KeyRule(
    text="applies only if the script verifies it, because each site starts the script itself",
    holds=lambda study: not study.task.bundle,
)


class Script(Program):
    """A script that the study carries in its bundle, or that each site starts itself."""

    noun = "a script"
    program_imports = ("msgspec", "numpy", "safetensors")

    def key_rules(self) -> KeyRules:
        rules = super().key_rules()
        for key in ("training.learning_rate", "training.epochs", "training.batch_size", "training.seed"):
            rules[key] += (_NEEDS_READING,)
        rules["training.proximal"] += (_NEEDS_PENALTY,)
        rules["privacy.epsilon"] += (_NEEDS_NOISE,)
        rules["privacy.delta"] += (_NEEDS_NOISE,)
        rules["task.packages"] += (_NEEDS_VERIFYING,)
        rules["task.files"] += (_NEEDS_VERIFYING,)
        return rules

    @property
    def entry_point(self) -> str:
        return f"the script {self.task.options.get('script')}"

    def _validate_entry_point(self, bundle: Bundle) -> None:
        script = str(self.task.options.get("script"))
        if not script.endswith(".py") or script not in bundle.files:
            raise OperatorError("task.options.script: must name a .py file among the files of task.bundle")
