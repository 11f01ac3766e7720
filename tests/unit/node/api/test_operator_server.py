"""The operator API over real sockets: the documented contract (docs/reference/operator-api.md) and access control."""

import asyncio
import json
import logging
import os
import pwd
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import aiohttp
import msgspec
import pytest

from appliance.common.errors import ERROR_HEADER, OperatorError, parse_error_header
from appliance.node.api.admin_routes import MAX_DOCUMENT_BYTES
from appliance.node.api.operator_server import operator_api
from appliance.protocol.operator_requests import RemoveMember, Request, RollBack
from appliance.protocol.settings import Operator
from appliance.protocol.study_validation import MAX_STUDY_BYTES
from appliance.sdk.views.status import ReadinessView
from tests.compatibility.vectors.make_messages import DIGEST as DECIDED
from tests.compatibility.vectors.make_messages import FAILURE_RECORD, REQUESTS
from tests.ports import free_ports
from tests.unit.node.api.entries import LOANS, details
from tests.unit.node.api.fake import DIGEST, NO_LEADER, WEIGHTS, FakeNode, served

DOCUMENTED_KEYS = {
    *("node", "role", "term", "leader", "participant", "aggregator", "round", "model", "peers", "period_left_s"),
    *("ready", "version"),
}
"""The keys of docs/reference/operator-api.md."""


@pytest.fixture
def node() -> FakeNode:
    """A leader with one peer up."""
    return FakeNode()


@pytest.fixture
async def port(node: FakeNode, tmp_path: Path) -> AsyncIterator[int]:
    """The node's port on loopback."""
    async with served(node, tmp_path) as port:
        yield port


@pytest.fixture
async def api(port: int, tmp_path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    """A client that may operate the node."""
    connector = aiohttp.UnixConnector(str(tmp_path / "operator.sock"))
    async with aiohttp.ClientSession("http://node", connector=connector) as session:
        yield session


@pytest.fixture
async def reader(port: int) -> AsyncIterator[aiohttp.ClientSession]:
    """A client on the node's machine that may only read."""
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        yield session


async def test_status_has_every_key_that_scripts_rely_on(api: aiohttp.ClientSession, node: FakeNode) -> None:
    async with api.get("/v1/status") as response:
        assert response.content_type == "application/json"
        status = await response.json()
    assert set(status) >= DOCUMENTED_KEYS
    assert {"version", "digest", "accuracy", "loss"} <= set(status["model"])
    assert (status["node"], status["role"], status["term"], status["leader"]) == ("node0", "leader", 3, "node0")
    assert status["peers"] == {"node1": "up", "node2": "down"}
    assert (status["participant"], status["aggregator"], status["ready"]) == ("active", "active", True)
    node.state = NO_LEADER
    async with api.get("/v1/status") as response:
        status = await response.json()
    assert set(status) >= DOCUMENTED_KEYS
    assert (status["leader"], status["model"], status["period_left_s"], status["ready"]) == (None, None, None, False)


async def test_lineage_and_elections_have_documented_keys(api: aiohttp.ClientSession) -> None:
    async with api.get("/v1/lineage") as response:
        lineage = await response.json()
    assert [entry["version"] for entry in lineage] == [0, 1]
    documented = {
        "version",
        "round",
        "term",
        "leader",
        "digest",
        "updates",
        "members",
        "samples",
        "metrics",
        "committed_at",
    }
    assert all(documented <= set(entry) for entry in lineage)
    async with api.get("/v1/elections") as response:
        assert response.content_type == "application/json"
        [change] = await response.json()
    assert set(change) == {"at", "term", "node", "from", "to"}


async def test_model_endpoint_supports_etag_and_gives_404_without_model(
    api: aiohttp.ClientSession, node: FakeNode
) -> None:
    async with api.get("/v1/model") as response:
        assert (response.status, await response.read()) == (200, WEIGHTS)
        etag = response.headers["ETag"]
    assert etag == f'"{DIGEST}"'
    async with api.get("/v1/model", headers={"If-None-Match": etag}) as response:
        assert (response.status, await response.read(), response.headers["ETag"]) == (304, b"", etag)
    async with api.get("/v1/model", headers={"If-None-Match": '"sha256:another"'}) as response:
        assert (response.status, await response.read()) == (200, WEIGHTS)
    node.stored = None
    async with api.get("/v1/model") as response:
        assert response.status == 404
        assert "no global model" in await response.text()


async def test_healthz_gives_503_without_leader(api: aiohttp.ClientSession, node: FakeNode) -> None:
    async with api.get("/healthz") as response:
        assert (response.status, await response.text()) == (200, "leader of term 3, round 7, 1/2 peers up\n")
    node.state = NO_LEADER
    async with api.get("/healthz") as response:
        assert response.status == 503
        assert "no leader" in await response.text()


async def test_members_endpoint_lists_voters_and_learners(api: aiohttp.ClientSession) -> None:
    async with api.get("/v1/members") as response:
        assert await response.json() == {
            "voters": {"node0": {"host": "10.0.0.1", "mesh_port": 7000, "consensus_port": 7001}},
            "learners": {"node1": {"host": "10.0.0.2", "mesh_port": 7010, "consensus_port": 7011}},
            "removals": {},
            "askers_needed": 1,
            "requests": [],
            "changes": [],
            "fingerprints": {},
            "cluster_fingerprint": "",
            "record": None,
            "trust_notice": "",
        }


# --- studies and requests to the leader -------------------------------------------------------------------------------


async def test_studies_endpoint_returns_view_settings_and_digest(api: aiohttp.ClientSession, node: FakeNode) -> None:
    node.details = [details()]
    async with api.get("/v1/studies") as response:
        assert response.content_type == "application/json"
        [listed] = await response.json()
    assert listed["view"]["name"] == listed["study"]["name"] == "loans"
    assert (listed["by"], listed["digest"]) == ("node1", LOANS.digest)


async def test_post_studies_validates_study_and_uses_uploaded_initial_model(
    api: aiohttp.ClientSession, node: FakeNode
) -> None:
    study = LOANS
    async with api.post("/v1/models", data=WEIGHTS) as response:
        assert (response.status, await response.text()) == (200, DIGEST)
    assert node.bytes == {DIGEST: WEIGHTS}
    for query, initial in (("", None), (f"?initial={DIGEST}", DIGEST)):
        async with api.post(f"/v1/studies{query}", data=msgspec.json.encode(study)) as response:
            assert response.status == 204
        assert node.started[-1] == (study, initial)
    async with api.post("/v1/studies?initial=x", data=msgspec.json.encode(study)) as response:
        assert response.status == 400
    async with api.post("/v1/studies", json={"name": "loans", "rouns": {}}) as response:
        assert (response.status, await response.text()) == (400, "not a study: Object contains unknown field `rouns`\n")
        assert "rouns" in parse_error_header(response.headers[ERROR_HEADER], "").cause
    long = msgspec.structs.replace(study, description="", initial="x" * 1000, name="l" * 63)
    options = {**study.task.options, "note": "x" * (MAX_STUDY_BYTES - 2000)}
    long = msgspec.structs.replace(long, task=msgspec.structs.replace(study.task, options=options))
    async with api.post("/v1/studies", data=msgspec.json.encode(long)) as response:
        assert response.status == 204, "the API accepts any study that fits in the log"
    node.refusal = "there is a study loans already"
    async with api.post("/v1/studies", data=msgspec.json.encode(study)) as response:
        assert (response.status, await response.text()) == (409, "there is a study loans already\n")
    assert len(node.started) == 3


@pytest.mark.parametrize("path", ["/v1/studies", "/v1/proposals", "/v1/requests"])
async def test_deeply_nested_body_gives_400(api, path):
    body = '{"name": "loans", "task": {"options": {"a": ' + "[" * 2500 + "]" * 2500 + "}}}"
    async with api.post(path, data=body) as response:
        assert response.status == 400


@pytest.mark.parametrize(("given", "stored"), [({}, {"calibrate": True}), ({"calibrate": "unset"}, {})])
async def test_posted_study_gets_the_defaults_of_a_study_file(api, node, given, stored):
    task = {"name": "tabular", "data": "loans", "options": {"label": "amount", **given}}
    async with api.post("/v1/studies", json={"name": "loans", "task": task}) as response:
        assert response.status == 204
    [(study, _)] = node.started
    assert study.task.options == {"label": "amount", **stored}


@pytest.mark.parametrize("request_", REQUESTS, ids=lambda request: type(request).__name__)
async def test_request_is_forwarded_and_rejection_gives_409(
    api: aiohttp.ClientSession, node: FakeNode, request_: Request
) -> None:
    if isinstance(request_, RollBack):
        request_ = RollBack(0)
    async with api.post("/v1/requests", data=msgspec.json.encode(request_)) as response:
        assert response.status == 204
    assert node.requests == [request_]
    node.refusal = "there is no leader"
    async with api.post("/v1/requests", data=msgspec.json.encode(request_)) as response:
        assert (response.status, await response.text()) == (409, f"{node.refusal}\n")


@pytest.mark.parametrize(
    "body",
    [b"", b"{", b"[]", b'{"type": "Dance"}', b'{"type": "AddMember", "node": "NO", "host": "h"}',
     b'{"type": "AddMember", "node": "n"}', b'{"type": "AddMember", "node": "n", "host": "two words"}',
     b'{"type": "AddMember", "node": "n", "host": "h", "mesh_port": 0}', b'{"type": "RollBack", "version": -1}',
     b'{"type": "RollBack", "version": 0, "force": true}', b'{"type": "Steer", "study": "s", "to": "dance"}'],
)  # fmt: skip
async def test_malformed_request_gives_400(api: aiohttp.ClientSession, node: FakeNode, body: bytes) -> None:
    async with api.post("/v1/requests", data=body) as response:
        assert (response.status, (await response.text())[:14]) == (400, "not a request:")
    assert node.requests == []


async def test_chunked_request_is_accepted_and_oversized_request_gives_413(
    api: aiohttp.ClientSession, node: FakeNode
) -> None:
    arrived = asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        yield b'{"type": "RemoveMember", '
        async with api.get("/healthz"):  # answered on another connection, after the first piece was sent
            arrived.set()
        yield b'"node": "node0"}'

    async with api.post("/v1/requests", data=chunks()) as response:
        assert (response.status, arrived.is_set()) == (204, True)
    assert node.requests == [RemoveMember("node0")]
    async with api.post(
        "/v1/requests", data=b" " * MAX_DOCUMENT_BYTES + b'{"type": "RollBack", "version": 0}'
    ) as response:
        assert response.status == 413
    assert len(node.requests) == 1


async def test_preparation_ends_once_its_client_has_gone(api, node: FakeNode, monkeypatch) -> None:
    monkeypatch.setattr("appliance.node.api.admin_routes._DISCONNECT_POLL_S", 0.005)
    began, ended = asyncio.Event(), asyncio.Event()

    async def prepare(*_) -> None:
        began.set()
        await ended.wait()

    node.start_study = prepare
    node.cancel_preparation = lambda _: ended.set()
    request = asyncio.ensure_future(api.post("/v1/studies", data=b'{"name": "loans"}'))
    await asyncio.wait_for(began.wait(), 5)
    assert not ended.is_set()
    request.cancel()
    await asyncio.wait_for(ended.wait(), 5)


async def test_resign_gives_202_or_409_with_reason(api: aiohttp.ClientSession, node: FakeNode) -> None:
    async with api.post("/v1/resign") as response:
        assert response.status == 202
    node.resign_problem = "there is no leader"
    async with api.post("/v1/resign") as response:
        assert (response.status, await response.text()) == (409, "there is no leader\n")
    assert node.resign_calls == 2


# --- access control ---------------------------------------------------------------------------------------------------

PRIVILEGED_ROUTES = [
    ("GET", "/v1/model"),
    ("GET", "/v1/models/1"),
    ("POST", "/v1/models"),
    ("POST", "/v1/studies"),
    ("POST", "/v1/requests"),
    ("POST", "/v1/resign"),
    ("POST", "/v1/studies/loans/end-wait"),
    ("GET", "/v1/studies/loans/traceback"),
    ("POST", "/v1/studies/loans/traceback"),
    ("POST", "/v1/reload"),
    ("POST", "/v1/revocations"),
    ("GET", "/v1/reviews"),
    ("POST", "/v1/reviews"),
]


@pytest.mark.parametrize(("method", "path"), PRIVILEGED_ROUTES)
async def test_privileged_routes_give_403_on_tcp_port(
    reader: aiohttp.ClientSession, node: FakeNode, tmp_path: Path, method: str, path: str
) -> None:
    node.bytes = before = {node.entries[1].digest: WEIGHTS}
    body = {"/v1/studies": b'{"name": "loans"}', "/v1/requests": b'{"type": "RemoveMember", "node": "node0"}'}
    async with reader.request(method, path, data=body.get(path, b"model")) as response:
        assert response.status == 403
        assert f"curl --unix-socket {tmp_path}/operator.sock" in await response.text()
    assert (node.started, node.requests, node.bytes, node.resign_calls, node.crls) == ([], [], before, 0, [])


async def test_read_only_routes_are_open_on_tcp_port(reader: aiohttp.ClientSession) -> None:
    for path in ("status", "lineage", "studies", "elections", "members"):
        async with reader.get(f"/v1/{path}") as response:
            assert response.status == 200
    for path in ("/healthz", "/metrics"):
        async with reader.get(path) as response:
            assert response.status == 200


async def test_audit_log_names_user_and_action(
    api: aiohttp.ClientSession, node: FakeNode, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "appliance")
    user = f"{pwd.getpwuid(os.getuid()).pw_name} (uid {os.getuid()})"
    for request in (*REQUESTS[1:3], RollBack(1)):
        async with api.post("/v1/requests", data=msgspec.json.encode(request)) as response:
            assert response.status == 204
    node.refusal = "there is no such node"
    async with api.post("/v1/requests", data=msgspec.json.encode(RemoveMember("node7"))) as response:
        assert response.status == 409
    async with api.post("/v1/studies", data=msgspec.json.encode(LOANS)) as response:
        assert response.status == 409
    refused = f"request by {user} rejected: there is no such node"
    assert caplog.messages == [
        f"{user} approves the study loans ({DECIDED})",
        f"{user} asks to pause the study loans",
        f"{user} rolls back to version 1",
        *(f"{user} removes node7", refused),
        *(f"{user} starts the study loans ({LOANS.digest})", refused),
    ]


# --- browsers ---------------------------------------------------------------------------------------------------------


async def test_cross_origin_request_gives_403(reader: aiohttp.ClientSession, port: int) -> None:
    for origin in ("http://evil.example", f"http://127.0.0.1:{port + 1}", "null"):
        async with reader.get("/v1/status", headers={"Origin": origin}) as response:
            assert response.status == 403
    async with reader.get("/v1/status", headers={"Origin": f"http://127.0.0.1:{port}"}) as response:
        assert response.status == 200


@pytest.mark.parametrize("name", ["evil.example", "evil.example:7002", "127.0.0.1.evil.example", "a b", "[", "::1"])
async def test_foreign_host_header_is_rejected(reader: aiohttp.ClientSession, name: str) -> None:
    """DNS rebinding: evil.example resolves to 127.0.0.1, so the page's requests count as same-origin."""
    for path in ("/v1/status", "/metrics"):
        async with reader.get(path, headers={"Host": name}) as response:
            assert response.status in {400, 403}
            assert b"node0" not in await response.read()


@pytest.mark.parametrize("name", ["localhost", "LOCALHOST:1", "127.0.0.1:7002", "[::1]:7002", "[::1]", "10.1.2.3", ""])
async def test_ip_address_or_localhost_in_host_header_is_accepted(reader: aiohttp.ClientSession, name: str) -> None:
    async with reader.get("/healthz", headers={"Host": name}) as response:
        assert response.status == 200


# --- monitoring -------------------------------------------------------------------------------------------------------


async def test_metrics_listener_serves_only_metrics_and_healthz(node: FakeNode, tmp_path: Path) -> None:
    port = free_ports()
    async with served(node, tmp_path, metrics=f"0.0.0.0:{port}"), aiohttp.ClientSession() as session:
        for path, status in {"/metrics": 200, "/healthz": 200, "/v1/status": 404, "/v1/model": 404, "/": 404}.items():
            async with session.get(f"http://127.0.0.1:{port}{path}", headers={"Host": "node0.example.org"}) as response:
                assert response.status == status, path


async def test_unknown_path_gives_404(api: aiohttp.ClientSession) -> None:
    async with api.get("/v1/keys") as response:
        assert response.status == 404


async def test_port_in_use_error_names_config_key(port: int, tmp_path: Path) -> None:
    for key, settings in (
        ("operator.port", Operator(port=port)),
        ("operator.metrics", Operator(port=free_ports(), metrics=f"127.0.0.1:{port}")),
    ):
        with pytest.raises(OperatorError) as raised:
            async with operator_api(settings, tmp_path):
                raise AssertionError("it must not serve")
        assert str(raised.value).startswith(f"{key}: can't listen on 127.0.0.1:{port} (Address already in use)")


async def test_api_gives_503_with_reason_while_no_node_is_attached(tmp_path: Path) -> None:
    settings = Operator(port=free_ports())
    async with operator_api(settings, tmp_path) as server, aiohttp.ClientSession() as session:
        for reason in ("the node is starting", "the disk is full"):
            for path in ("/v1/status", "/healthz", "/metrics"):
                async with session.get(f"http://127.0.0.1:{settings.port}{path}") as response:
                    assert (response.status, await response.text()) == (503, f"{reason}\n")
            server.set_unavailable_reason("the disk is full")


async def test_json_responses_contain_no_nan_or_infinity(api: aiohttp.ClientSession) -> None:
    for path in ("/v1/status", "/v1/lineage", "/v1/elections"):
        async with api.get(path) as response:
            json.loads(await response.read(), parse_constant=pytest.fail)


# --- committed models -------------------------------------------------------------------------------------------------


async def test_model_can_be_fetched_by_version_or_digest(api: aiohttp.ClientSession, node: FakeNode) -> None:
    digest = node.entries[1].digest
    node.bytes = {digest: WEIGHTS}
    for reference in ("1", digest):
        async with api.get(f"/v1/models/{reference}") as response:
            assert (response.status, await response.read()) == (200, WEIGHTS)
            assert response.headers["ETag"] == f'"{digest}"'
    for reference in ("0", "x", "..%2F..%2Fetc%2Fpasswd"):
        async with api.get(f"/v1/models/{reference}") as response:
            assert response.status == 404
            assert (await response.text()).endswith("is not stored on this node\n")
    async with api.get("/v1/lineage") as response:
        assert [(entry["version"], entry["here"]) for entry in await response.json()] == [(0, False), (1, True)]


async def test_study_parameter_selects_study_or_gives_404(api: aiohttp.ClientSession, node: FakeNode) -> None:
    node.bytes = {node.entries[1].digest: WEIGHTS}
    for path in ("/v1/lineage", "/v1/model", "/v1/models/1"):
        async with api.get(path, params={"study": "digits"}) as response:
            assert response.status == 200
        async with api.get(path, params={"study": "cats"}) as response:
            assert (response.status, await response.text()) == (404, "there is no study cats\n")


async def test_only_the_socket_serves_the_texts_of_a_dry_run(api, reader, node) -> None:
    view = ReadinessView(state="failed", reason="secret", warnings=("secret",))
    node.state = msgspec.structs.replace(node.state, readiness={"loans": view})

    async with api.get("/v1/status") as response:
        assert "secret" in await response.text()
    async with reader.get("/v1/status") as response:
        assert "secret" not in await response.text()
    async with reader.get("/v1/events") as response:
        await response.content.readuntil(b"event: status\n")
        event = await response.content.readline()
    assert b"readiness" in event
    assert b"secret" not in event


@pytest.mark.parametrize("uid", [54_321, None], ids=["other user", "unknown user"])
async def test_port_serves_only_monitoring_to_a_user_without_the_socket(reader, monkeypatch, uid):
    monkeypatch.setattr("appliance.system.socket_auth.find_client_uid", lambda *_: uid)

    for path in ("/", "/v1/status", "/v1/events", "/v1/studies/loans/result", "/metrics/../v1/status", "/v1/model"):
        async with reader.get(path) as response:
            assert response.status == 403
            assert json.loads(response.headers[ERROR_HEADER])["kind"] == "permission-denied"
    for path in ("/healthz", "/metrics"):
        async with reader.get(path) as response:
            assert response.status == 200


async def test_port_looks_up_the_user_once_for_each_connection(reader, monkeypatch):
    lookups = []

    def find_client_uid(client, _server):
        lookups.append(client)
        return os.geteuid()

    monkeypatch.setattr("appliance.system.socket_auth.find_client_uid", find_client_uid)
    for _ in range(3):
        async with reader.get("/v1/members") as response:
            await response.read()

    assert len(lookups) == 1


@pytest.mark.parametrize(("uid", "status"), [(0, 204), (os.geteuid() + 1, 409)])
async def test_only_root_and_the_nodes_user_may_release_a_traceback(api, node, monkeypatch, uid, status) -> None:
    node.release_traceback = AsyncMock()
    monkeypatch.setattr("appliance.system.socket_auth._peer_credentials", lambda _: (1, uid, 0))
    body = msgspec.json.encode(FAILURE_RECORD.traceback)
    async with api.post("/v1/studies/loans/traceback?started_at=1.5", data=body) as response:
        assert response.status == status
    assert node.release_traceback.called == (status == 204)
