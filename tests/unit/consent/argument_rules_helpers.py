"""What ``test_argument_rules.py`` shares with other tests."""

from msgspec.structs import replace

from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study

DIGEST = "sha256:" + "a" * 64

ALLOWED = {"--lr": ("0.03", "-1")}


def script(arguments, **task):
    options = {"script": "train.py", "arguments": arguments.split()}
    settings = replace(TaskSettings(name="script", bundle=DIGEST, options=options), **task)
    return Study(name="base", task=settings, rounds=Rounds(last=3), privacy=Privacy("sealed", sites=("a", "b", "c")))
