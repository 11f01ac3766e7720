"""The node records the code of a proposal, so that a command asks for consent even while the node is down."""

from unittest import mock

from appliance.consent.code_origins import read_origins, sources_digest
from appliance.node.handlers.code_origins import CodeOriginHandler
from appliance.node.proposals.store import Proposal
from tests.unit.cli.study.review_helpers import CODE, with_code
from tests.unit.federation.rounds.cores import START, new_core


def test_proposed_bundle_is_recorded_with_its_sources_and_not_as_own_code(tmp_path):
    study = with_code(CODE)
    proposal = Proposal(study=study, initial=None, bundle=CODE.digest, user="analyst", at=0.0, sequence_number=1)
    context = mock.Mock(core=new_core(study=None), clock=lambda: START)
    handler = CodeOriginHandler(context, tmp_path, read_bundle=mock.Mock())
    handler.proposals = lambda: [proposal]
    handler.find_proposed_bundle = {CODE.digest: CODE}.get

    handler.tick()
    recorded = [(origin.study, origin.is_own, origin.sources) for origin in read_origins(tmp_path)]
    assert recorded == [(study.digest, False, sources_digest(CODE))]
