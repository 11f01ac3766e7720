"""A site with several datasets, and studies for it."""

from pathlib import Path

from appliance.config.config import Config
from appliance.protocol.settings import Cluster, Identity, Machine, Member, Privacy, TaskSettings
from appliance.protocol.study import Study

_BUNDLE = "sha256:" + "0" * 64
_PRIVACY = Privacy("sealed", trusted_sites=True)
SCRIPT = Study(
    "script", task=TaskSettings("script", data="own", bundle=_BUNDLE, options={"script": "a.py"}), privacy=_PRIVACY
)
TASK = Study("task", task=TaskSettings("main:make", data="own", bundle=_BUNDLE), privacy=_PRIVACY)


def site_config(directory, *, allows_unconfined=False, **datasets):
    return Config(
        node="node0",
        cluster=Cluster(name="test", members={"node0": Member(host="127.0.0.1")}),
        identity=Identity(ca=Path("ca"), certificate=Path("certificate"), private_key=Path("key")),
        state=directory / "state",
        data=datasets,
        trainer=Machine(allow_unconfined_code=allows_unconfined),
    )


def create_files(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(name)
