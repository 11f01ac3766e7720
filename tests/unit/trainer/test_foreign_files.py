"""Code that removes outdated files keeps those that it has not created."""

from types import SimpleNamespace

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.drafting.from_bundle import write_copy
from appliance.protocol.bundle import Bundle
from appliance.site.work_orders import IdlePolicy, SiteInfo
from appliance.trainer.personalization.store import LocalModelStore
from appliance.trainer.process.unfinished_work import CheckpointPruner
from appliance.trainer.training.local_layer_store import DELETION_GRACE_S, LOCAL_LAYERS_DIR, LocalLayerPruner

DIGEST = "a" * 64


def create(folder, *names):
    paths = [folder / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return paths


def count_existing(paths):
    return sum(path.exists() for path in paths)


def test_pruner_removes_only_the_checkpoints_of_studies_that_have_ended(tmp_path):
    names = ["open", "paused", "finished", "refused", "archived"]
    digests = {name: f"{number:064x}" for number, name in enumerate(names)}
    own = create(tmp_path / "checkpoint", *(f"study-{digest}" for digest in digests.values()))
    kept = create(tmp_path / "checkpoint", *(f"kept-{digest}/run/round-1" for digest in digests.values()))
    copies = create(tmp_path / "unpacked-bundles", *(f"pinned-{digest}/model.pt" for digest in digests.values()))
    foreign = create(tmp_path / "checkpoint", "private-1.pt", "kept-1/round-1")
    states = {"open": "open", "paused": "paused", "finished": "finished", "refused": "open"}
    site = SimpleNamespace(ask=lambda *_: msgspec.json.encode(SiteInfo(studies=states, refused=("refused",))))
    policy = IdlePolicy(studies={name: f"sha256:{digest}" for name, digest in digests.items()})

    pruner = CheckpointPruner(tmp_path, grace_s=60)
    pruner.prune(site, policy, now=0)
    assert [path.exists() for path in own] == [True, True, False, False, True]
    assert [path.exists() for path in kept] == [True, True, False, False, True]
    assert [path.exists() for path in copies] == [True, True, False, False, True]
    pruner.prune(site, policy, now=60)
    assert (count_existing(own), count_existing(kept), count_existing(foreign)) == (2, 2, 2)


@pytest.mark.parametrize(("refused", "is_kept"), [((), True), (("s",), False)])
def test_pruner_keeps_the_state_for_personal_epochs_unless_the_study_is_refused(tmp_path, refused, is_kept):
    (pending,) = create(tmp_path / "checkpoint", f"kept-{DIGEST}/s.personal")
    site = SimpleNamespace(ask=lambda *_: msgspec.json.encode(SiteInfo(studies={"s": "finished"}, refused=refused)))

    CheckpointPruner(tmp_path, grace_s=60).prune(site, IdlePolicy(studies={"s": f"sha256:{DIGEST}"}), now=0)
    assert pending.exists() == is_kept


@pytest.mark.parametrize("state", ["open", "finished"])
def test_pruner_keeps_the_state_of_all_revisions_while_the_study_may_continue(tmp_path, state):
    first, second = "1" * 64, "2" * 64
    kept = create(tmp_path / "checkpoint", f"kept-{first}/run/round-1", f"kept-{second}/s.yielded")
    (superseded,) = create(tmp_path / "checkpoint", f"study-{first}")
    policy = IdlePolicy(studies={"s": f"sha256:{second}"}, revisions={"s": (f"sha256:{first}", f"sha256:{second}")})

    def prune(**fields):
        info = SiteInfo(studies={"s": state}, refused=("s",), **fields)
        site = SimpleNamespace(ask=lambda *_: msgspec.json.encode(info))
        CheckpointPruner(tmp_path, grace_s=0).prune(site, policy, now=0)

    prune(continuable=("s",))
    assert (count_existing(kept), superseded.exists()) == (2, False)
    prune()
    assert count_existing(kept) == 0


def test_pruner_removes_only_local_layers(tmp_path):
    foreign = create(tmp_path / LOCAL_LAYERS_DIR, "copy/index", f"{DIGEST}/notes", f"{DIGEST}/index.unreadable")
    own = create(tmp_path / LOCAL_LAYERS_DIR / DIGEST, "index", f"{DIGEST}.layers")
    pruner = LocalLayerPruner(tmp_path)
    pruner.prune([], 0)
    pruner.prune([], DELETION_GRACE_S)
    assert (count_existing(foreign), count_existing(own)) == (3, 0)


def test_local_model_store_removes_only_its_training_state(tmp_path):
    store = LocalModelStore(tmp_path)
    foreign, own = create(store.training_dir("loans", is_large=True), "notes", "checkpoint")
    store.remove("loans")
    assert (foreign.exists(), own.exists()) == (True, False)


@pytest.mark.parametrize(("name", "is_link"), [("data", True), (".source", False), ("__pycache__/notes", False)])
def test_copy_of_a_bundle_is_not_replaced_if_something_was_added(tmp_path, name, is_link):
    bundle = Bundle({"app/train.py": ""})
    write_copy(bundle, None, tmp_path / "loans.toml", replaces=False)
    create(tmp_path / "loans.bundle", "app/__pycache__/train.pyc")
    write_copy(bundle, None, tmp_path / "loans.toml", replaces=True)

    [added] = create(tmp_path / "loans.bundle", name)
    if is_link:
        added.unlink()
        added.symlink_to(tmp_path)
    with pytest.raises(OperatorError):
        write_copy(bundle, None, tmp_path / "loans.toml", replaces=True)
    assert added.exists()
