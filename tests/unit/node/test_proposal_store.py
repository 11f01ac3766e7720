"""A proposal's name and digest can't come to stand for something that nobody has reviewed."""

import pytest

from appliance.common.errors import OperatorError
from appliance.node.proposals.store import PROPOSALS_DIR, Proposal, ProposalStore, mark_as_restored
from appliance.protocol.study import Study


def proposal(store, weights, name="a", description=""):
    study = Study(name=name, description=description, initial="w.safetensors")
    return Proposal(study=study, initial=store.uploads.put(weights), bundle=None, user="u", at=0.0, sequence_number=1)


def test_digest_stays_bound_to_its_weights_after_a_deletion_and_a_restart(tmp_path):
    store = ProposalStore(tmp_path)
    store.put(proposal(store, b"reviewed"))
    store.put(proposal(store, b"reviewed"))
    store.remove("a")

    store = ProposalStore(tmp_path)
    with pytest.raises(OperatorError, match="initial"):
        store.put(proposal(store, b"other"))
    store.put(proposal(store, b"other", description="changed"))
    assert store.by_name["a"].study.description == "changed"


def test_upload_is_removed_with_its_last_proposal(tmp_path):
    store = ProposalStore(tmp_path)
    for name in ("a", "b"):
        store.put(proposal(store, b"shared", name))

    store.remove("a")
    assert store.uploads.get(store.by_name["b"].initial) == b"shared"
    store.remove("b")
    assert not store.uploads.digests()


def test_restore_marks_only_the_proposals_of_the_backup(tmp_path):
    directory = tmp_path / PROPOSALS_DIR
    store = ProposalStore(directory)
    store.put(proposal(store, b"weights", "old"))
    mark_as_restored(tmp_path)

    store = ProposalStore(directory)
    store.put(proposal(store, b"weights", "new"))
    proposals = ProposalStore(directory).by_name
    assert proposals["old"].is_restored
    assert not proposals["new"].is_restored
