"""Extracts the public surface from the code. ``python -m tests.compatibility.releases.surface`` prints it as JSON.

surface.json is that of the last release, and test_surface.py checks this checkout against it. When code
moves, update the import paths in the tables below. Their keys are part of the records and must not change.
"""

import importlib
import inspect
import json
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec
from aiohttp import web
from msgspec import inspect as kinds

import p2pfl_node
from appliance.common.absence_reasons import ABSENCE_TEXTS
from appliance.node.api.admin_routes import admin_routes
from appliance.node.api.metrics import render_metrics
from appliance.node.api.read_routes import monitoring_routes, read_routes
from appliance.node.api.site_server import _Handlers
from docs.generate_problems import TOPICS, list_problems

ROOT = Path(__file__).parents[3]

INPUTS = {
    "node.toml": "appliance.config.config:Config",
    "study file": "appliance.protocol.study:Study",
    "options of tabular": "appliance.task_types.tabular_options:Options",
    "options of statistics": "appliance.analysis.statistics.option_parsing:_Content",
    **{
        f"options of statistics: {name.lower()}": f"appliance.analysis.statistics.methods:{name}"
        for name in ("Count", "Summary", "Survival", "Cox", "Linear", "Logistic", "Poisson")
    },
    "POST /v1/requests": "appliance.protocol.operator_requests:Request",
    "query of GET /v1/work": "appliance.node.api.site_server:_WorkQuery",
    "POST /v1/work/*/progress": "appliance.node.api.site_server:_ProgressReport",
    "query of PUT /v1/work/*/update": "appliance.node.api.site_server:_UpdateQuery",
    "POST /v1/work/*/judged": "appliance.site.work_orders:ValidationMetrics",
    "query of POST /v1/work/*/failure": "appliance.node.api.site_server:_FailureQuery",
    "PUT /v1/studies/*/gain": "appliance.protocol.model_metadata:Gain",
    "options of images": "appliance.task_types.image_options:ImageOptions",
    "PUT /v1/work/*/metrics": "appliance.node.api.site_server:MetricsReport",
    "PUT /v1/work/*/data-problem": "appliance.node.api.site_server:_DataProblemReport",
    "PUT /v1/work/*/code-failure": "appliance.node.api.site_server:CodeFailure",
    "PUT /v1/work/*/data": "appliance.protocol.data_reports:DataReport",
    "PUT /v1/work/*/overlap": "appliance.node.api.site_server:_OverlapReport",
    "PUT /v1/work/*/device": "appliance.node.api.site_server:_DeviceReport",
    "PUT /v1/queued-job": "appliance.node.api.site_server:JobDeclaration",
    "PUT /v1/studies/*/residuals": "appliance.node.api.site_server:Residuals",
    "PUT /v1/programs/*/state": "appliance.site.work_orders:ScriptReport",
    "POST /v1/server-apps": "appliance.site.work_orders:ServerAppOutcome",
    "PUT /v1/programs/*/data": "appliance.protocol.data_reports:DataReport",
    "PUT /v1/dry-runs/*": "appliance.site.dry_runs:DryRunResult",
    "PUT /v1/sandbox": "appliance.node.api.site_server:_SandboxReport",
}
"""Inputs that users write."""
RESPONSES = {
    "GET /v1/status": "appliance.sdk.views.status:Status",
    "GET /v1/studies []": "appliance.sdk.views.studies:StudyDetails",
    "GET /v1/studies/*/result": "appliance.analysis.result_view:ResultView",
    "GET /v1/lineage []": "appliance.sdk.views.models:LineageEntry",
    "GET /v1/members": "appliance.sdk.views.members:MembersView",
    "GET /v1/elections []": "appliance.node.status.history:RoleChange",
    "GET /v1/history []": "appliance.sdk.views.status:EventView",
    "POST /v1/reload": "appliance.sdk.views.status:ReloadedView",
    "GET /v1/work": "appliance.site.work_orders:WorkOrder",
    "GET /v1/spare-time": "appliance.site.work_orders:IdlePolicy",
    "POST /v1/work/*/progress": "appliance.node.api.site_server:ProgressResponse",
    "PUT /v1/work/*/metrics": "appliance.node.api.site_server:MetricsResponse",
    "GET /v1/site": "appliance.site.work_orders:SiteInfo",
    "GET /v1/server-apps []": "appliance.site.work_orders:FollowedStudy",
    "GET /v1/studies/*/summary": "appliance.sdk.views.summary:ResultSummary",
    "GET /v1/datasets []": "appliance.sdk.views.datasets:SiteDatasets",
    "GET /v1/reviews *": "appliance.sdk.views.studies:Review",
    "GET /v1/dry-runs []": "appliance.site.dry_runs:DryRunOrder",
}
ROWS = {
    "Node.models": ("appliance.sdk.node:model_row", "GET /v1/lineage []"),
    "Node.studies": ("appliance.sdk.node:study_row", "GET /v1/studies []"),
}
"""For each kind of row: the function that builds it, and the response that it is built from."""
FORMATS = {
    "mesh": "appliance.protocol.messages:MeshMessage",
    "mesh: hello": "appliance.cluster.mesh.stream:Hello",
    "leader's statement": "appliance.protocol.messages:LeaderStatement",
    "envelope to the leader": "appliance.protocol.messages:ToLeader",
    "envelope to a participant": "appliance.protocol.messages:ToParticipant",
    "consensus datagram": "appliance.cluster.raft.messages:RaftMessage",
    "consensus/log": "appliance.cluster.consensus.wal:_Record",
    "consensus/voters": "appliance.cluster.raft.hard_state:VoterHistory",
    "consensus/snapshot": "appliance.cluster.raft.snapshot:Snapshot",
    "consensus/snapshot: state": "appliance.federation.studies.state_machine:_Snapshot",
    "entry: change": "appliance.protocol.operator_requests:CommittedChange",
    "entry: signed request": "appliance.protocol.operator_requests:SignedRequest",
    "entry: signed request: content": "appliance.protocol.operator_requests:SiteRequest",
    "entry: part": "appliance.protocol.operator_requests:LegacyEntryPart",
    "entry: model": "appliance.protocol.model_metadata:GlobalModel",
    "entry: locked sum": "appliance.protocol.model_metadata:MaskedSum",
    "entry: members": "appliance.cluster.raft.membership:Membership",
    "evidence": "appliance.evidence.store:_Frame",
    "archived study": "appliance.federation.studies.archival:ArchivedStudy",
    "judgements": "appliance.federation.storage.evaluations:LocalEvaluation",
    "locks": "appliance.federation.secagg.share_store:_StoredState",
    "update": "appliance.federation.storage.updates:_Record",
    "residual": "appliance.federation.storage.updates:Residual",
    "trainer/checkpoint": "appliance.trainer.training.checkpoint:CheckpointHeader",
    "trainer/own": "appliance.trainer.personalization.store:LocalModelRecord",
    "trainer/privacy": "appliance.trainer.privacy.ledger:LedgerEntry",
    "trainer/privacy: restore": "appliance.trainer.privacy.restore_record:RestoreRecord",
    "trainer/own: checks": "appliance.trainer.personalization.store:_Checks",
    "trainer: local layers": "appliance.trainer.training.local_layer_store:_Index",
    "trainer: rows of an analysis": "appliance.trainer.process.analysis_session:_RowsRecord",
    "site statistics": "appliance.federation.storage.site_statistics:SiteStatistics",
    "model schema": "appliance.aggregation.model_schema:Schema",
    "transcript": "appliance.protocol.transcript:Transcript",
    "mesh: blob request": "appliance.protocol.transfer_messages:BlobRequest",
    "shard digest": "appliance.protocol.secagg_messages:ShardDigest",
    "entry: protocol upgrade": "appliance.protocol.operator_requests:ProtocolUpgrade",
    "member file": "appliance.config.cluster_file:MemberFile",
    "cluster file": "appliance.config.cluster_file:ClusterFile",
    "backup manifest": "appliance.backup.archive:Manifest",
    "model description": "appliance.aggregation.model_description:Description",
    "model metadata: last layer": "appliance.aggregation.lda.queries:Query",
    "queued job": "appliance.node.api.programs:QueuedJob",
    "residual bins": "appliance.federation.storage.residuals:BinsByModel",
    "trainer/trained-samples": "appliance.trainer.evaluation.sample_records:Record",
    "trainer/trained-samples: origins": "appliance.trainer.evaluation.sample_records:Origins",
    "data-reports": "appliance.protocol.data_reports:DataReport",
    "overlaps": "appliance.protocol.messages:SiteOverlap",
    "value-counts": "appliance.node.status.share_checks:_Check",
    "trainer/sent-results": "appliance.trainer.process.sent_results:_Record",
    "trainer/data-revisions": "appliance.trainer.process.dataset_record:_Record",
    "trainer/data-revisions: program": "appliance.trainer.programs.program_data:_Record",
    "trainer/data-revisions: tables": "appliance.trainer.process.export_signs:_TextTable",
    "trainer/checkpoint: private result": "appliance.trainer.process.unfinished_work:StoredResult",
    "trainer/privacy: paths": "appliance.trainer.privacy.path_record:PathRecord",
    "trainer/programs: manifest": "appliance.trainer.loading.scratch_directory:_Manifest",
    "approved: variants": "appliance.consent.approvals:VariantApproval",
    "published": "appliance.consent.publications:Publication",
    "proposals": "appliance.node.proposals.store:Proposal",
    "proposals: weights": "appliance.node.proposals.store:_Weights",
    "reviews": "appliance.sdk.views.studies:Review",
    "code-origins": "appliance.consent.code_origins:CodeOrigin",
}
"""Wire and on-disk formats."""
PYTHON = {
    "appliance.trainer.task": ("Task", "Samples", "Stored"),
    "appliance.trainer.datasets": ("load",),
    "appliance.trainer.vision": ("declare_operators",),
    "appliance.aggregation.counts": ("Counts",),
    "appliance.site": ("Site",),
    "appliance.site.client": ("Work", "Site", "NodeGoneError", "RoundOverError"),
    "p2pfl_node": tuple(p2pfl_node.__all__),
}
"""Names that the documentation and examples import, or used to import."""
PUBLIC_MEMBERS = {"Counts": {"none", "of", "of_classes", "with_own", "encode"}}
"""The public members of these classes. For all other classes, every name without a leading underscore is public."""


def surface() -> dict[str, Any]:
    """Return the whole surface, using JSON types only."""
    sections = {
        "commands": commands(_resolve("appliance.cli.main:main")),
        "given": {name: fields(_resolve(target)) for name, target in INPUTS.items()},
        "answers": {name: fields(_resolve(target)) for name, target in RESPONSES.items()},
        "rows": rows(),
        "routes": routes(),
        "metrics": metrics(),
        "python": dict(python()),
        "package": files(),
        "formats": {name: fields(_resolve(target)) for name, target in FORMATS.items()},
    }
    return json.loads(json.dumps(sections))  # type: ignore[no-any-return]


def _resolve(target: str) -> Any:
    module, _, name = target.partition(":")
    return getattr(importlib.import_module(module), name)


# --- commands ---------------------------------------------------------------------------------------------------------


def commands(command: click.Command, path: str = "p2pfl-node") -> dict[str, Any]:
    """Return each command's parameters: arguments by position, and options by each of their names."""
    context = click.Context(command)
    if isinstance(command, click.Group):
        inner = {name: command.get_command(context, name) for name in command.list_commands(context)}
        return {k: v for name, each in inner.items() if each for k, v in commands(each, f"{path} {name}").items()}
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    result = {f"argument {position}": _parameter(each) for position, each in enumerate(arguments, start=1)}
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            result |= dict.fromkeys([*option.opts, *option.secondary_opts], _parameter(option))
    return {path: result}


def _parameter(parameter: click.Parameter) -> dict[str, Any]:
    description = {
        "required": parameter.required or None,
        "type": ["flag" if getattr(parameter, "is_flag", False) else parameter.type.name],
        "choices": list(getattr(parameter.type, "choices", ())) or None,
        "default": parameter.to_info_dict()["default"],
        "many": parameter.multiple or parameter.nargs == -1 or None,
        "environment": parameter.envvar,
    }
    return {key: json.loads(json.dumps(value, default=str)) for key, value in description.items() if value is not None}


# --- inputs and responses ---------------------------------------------------------------------------------------------


def fields(kind: Any) -> dict[str, Any]:
    """Return every nested field of a type by its path, with its types, constraints and default."""
    result: dict[str, Any] = {}
    _describe_type(kinds.type_info(kind), "", result, ())
    del result[""]
    return result


def _describe_type(info: Any, path: str, result: dict[str, Any], seen: tuple[type, ...]) -> None:
    match info:
        case kinds.UnionType():
            for each in info.types:
                _describe_type(each, path, result, seen)
            return
        case kinds.Metadata():
            _describe_type(info.type, path, result, seen)
            return
        case kinds.LiteralType():
            type_names = [json.dumps(value) for value in sorted(info.values, key=str)]
        case kinds.StructType():
            type_names = ["list" if info.array_like else "table"] if info.tag is None else [f"<{info.tag}>"]
            if info.cls not in seen:
                _describe_fields(info, path if info.tag is None else f"{path}<{info.tag}>", result, (*seen, info.cls))
        case kinds.DictType():
            type_names = ["table"]
            _describe_type(info.key_type, f"{path}.KEY", result, seen)
            _describe_type(info.value_type, f"{path}.*", result, seen)
        case kinds.ListType() | kinds.VarTupleType() | kinds.SetType() | kinds.FrozenSetType():
            type_names = ["list"]
            _describe_type(info.item_type, f"{path}[]", result, seen)
        case kinds.TupleType():
            type_names = [f"list of {len(info.item_types)}"]
            for position, each in enumerate(info.item_types):
                _describe_type(each, f"{path}[{position}]", result, seen)
        case kinds.CustomType():
            type_names = [info.cls.__name__]
        case _:
            type_names = [type(info).__name__.removesuffix("Type").lower()]
    entry = result.setdefault(path, {"type": []})
    entry["type"] = sorted({*entry["type"], *type_names})
    limits = {key: getattr(info, key, None) for key in ("gt", "ge", "lt", "le", "min_length", "max_length", "pattern")}
    entry.update({key: value for key, value in limits.items() if value is not None})


def _describe_fields(info: kinds.StructType, path: str, result: dict[str, Any], seen: tuple[type, ...]) -> None:
    result.setdefault(path, {"type": ["list" if info.array_like else "table"]})
    for position, field in enumerate(info.fields):
        key = str(position) if info.array_like else field.encode_name  # an array holds no names
        inner = f"{path}.{key}" if path else key
        _describe_type(field.type, inner, result, seen)
        entry = result.setdefault(inner, {"type": []})
        if field.required:
            entry["required"] = True
        elif field.default is not msgspec.NODEFAULT and not isinstance(field.default, msgspec.Struct):  # see its fields
            entry["default"] = msgspec.to_builtins(field.default, enc_hook=str)


def rows() -> dict[str, list[str]]:
    """Return the keys of the rows that ``Node`` returns, without custom task metrics."""
    samples = {
        name: _resolve(row)(_sample(kinds.type_info(_resolve(RESPONSES[view])))) for name, (row, view) in ROWS.items()
    }
    return {name: sorted(key for key in row if not key.startswith("own.")) for name, row in samples.items()}


# --- routes and metrics -----------------------------------------------------------------------------------------------


def routes() -> dict[str, list[str]]:
    """Return the routes of each listener, without the console's static files."""
    stub: Any = None
    served = {
        "operator socket": [*read_routes(stub, Path()), *admin_routes(stub)],
        "operator port": read_routes(stub, Path()),
        "operator.metrics": monitoring_routes(stub, Path()),
        "site socket": _Handlers(stub, stub, stub, 0).routes,
    }
    result = {}
    for name, each in served.items():
        application = web.Application()
        application.add_routes(each)
        routed = [(route.method, route.resource) for route in application.router.routes() if route.method != "HEAD"]
        paths = [f"{method} {resource.canonical}" for method, resource in routed if resource]
        result[name] = sorted(re.sub(r"{\w+}", "*", path) for path in paths if not path.endswith((".css", ".js")))
    return result


def metrics() -> dict[str, list[str]]:
    """Return all metrics with their labels, from a node whose status has every field set."""
    samples = {name: _sample(kinds.type_info(_resolve(target))) for name, target in RESPONSES.items()}
    judged = samples["GET /v1/status"].judged
    if hasattr(judged, "has_small_class"):  # it would withhold the validation metrics
        msgspec.structs.force_setattr(judged, "has_small_class", False)

    class Node:
        def status(self) -> Any:
            return samples["GET /v1/status"]

        active_status = status

        def finished_studies(self) -> Any:
            from appliance.node.status.finished_studies import FinishedStudies  # noqa: PLC0415 - 0.4 lacks it

            return FinishedStudies(names=(), views={})

        def lineage(self, newest: int = 0, study: str | None = None, version=None) -> list[Any]:
            return [samples["GET /v1/lineage []"]]

        def members(self) -> Any:
            return samples["GET /v1/members"]

    node: Any = Node()
    text = render_metrics(node, Path("/")).decode()
    result: dict[str, set[str]] = {name: set() for name in re.findall(r"^# TYPE (p2pfl_\w+)", text, re.MULTILINE)}
    for name, labels in re.findall(r"^(p2pfl_\w+)\{(.*)\}", text, re.MULTILINE):
        result.setdefault(name, set()).update(re.findall(r"(\w+)=", labels))
    return {name: sorted(labels) for name, labels in sorted(result.items())}


def _sample(info: Any) -> Any:
    """Return a sample value of a type, with all optional parts present."""
    match info:
        case kinds.UnionType():
            return _sample(next(each for each in info.types if not isinstance(each, kinds.NoneType)))
        case kinds.StructType():
            return info.cls(**{field.name: _sample(field.type) for field in info.fields})
        case kinds.DictType():
            key = _sample(info.key_type) if isinstance(info.key_type, kinds.LiteralType) else "node0"
            return {key: _sample(info.value_type)}
        case kinds.ListType() | kinds.VarTupleType():
            return [_sample(info.item_type)]
        case kinds.LiteralType():
            return info.values[0]
        case kinds.Metadata():
            return _sample(info.type)
        case kinds.BoolType():
            return True
        case kinds.IntType() | kinds.FloatType():
            return 1
        case kinds.BytesType():
            return b""
        case _:
            return "node0"


# --- Python -----------------------------------------------------------------------------------------------------------


def python() -> Iterator[tuple[str, Any]]:
    """Yield each public Python name with its signature. An optional parameter ends with ``?``."""
    for module, names in PYTHON.items():
        for name in names:
            value = _resolve(f"{module}:{name}")
            yield f"{module}.{name}", _signature(value)
            if inspect.isclass(value) and not issubclass(value, Exception):
                for key in sorted(_attributes(value) & PUBLIC_MEMBERS.get(name, _attributes(value))):
                    static = inspect.getattr_static(value, key, None)
                    is_method = inspect.isroutine(static) or isinstance(static, classmethod | staticmethod)
                    yield f"{module}.{name}.{key}", _signature(getattr(value, key)) if is_method else "attribute"


def _attributes(kind: type) -> set[str]:
    """Return the public attributes of a class and of its instances, which ``__init__`` sets."""
    names: set[str] = set()
    for each in kind.__mro__[:-1]:
        names |= {*vars(each), *getattr(each, "__annotations__", {})}
        if inspect.isfunction(vars(each).get("__init__")) and not hasattr(each, "__dataclass_fields__"):
            names |= set(re.findall(r"\bself\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(each.__init__)))  # type: ignore[misc]
    return {name for name in names if name[0] != "_"}


def _signature(value: object) -> str:
    if isinstance(value, type) and issubclass(value, Exception):
        return "exception"
    if not callable(value):
        return "value"
    parameters = []
    for each in inspect.signature(value).parameters.values():
        is_required = each.default is each.empty and each.kind not in {each.VAR_POSITIONAL, each.VAR_KEYWORD}
        parameters.append(each.name if is_required else f"{each.name}?")
    return f"({', '.join(parameters)})"


# --- files of the package ---------------------------------------------------------------------------------------------


def files() -> dict[str, list[str]]:
    """Return the public names in Ansible, systemd, the packages and the Prometheus rules."""

    def lines(pattern: str, *places: str) -> list[str]:
        texts = [path.read_text() for place in places for path in ROOT.glob(place) if path.is_file()]
        return sorted({hit for text in texts for hit in re.findall(pattern, text, re.MULTILINE)})

    problem_kinds = {problem.kind for topic in TOPICS.values() for problem in list_problems(topic)}
    variables = "ansible/roles/p2pfl_node/meta/argument_specs.yml"
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return {
        "extras": sorted(project["optional-dependencies"].keys() - {"docs", "fuzz", "test"}),
        "ansible playbooks": sorted(path.name for path in ROOT.glob("ansible/*.yml")),
        "ansible variables": lines(r"^ {6}(p2pfl_node_\w+):", variables),
        "ansible entry points": lines(r"^  (\w+):$", variables),
        "units": sorted(path.name for path in ROOT.glob("systemd/*.service")),
        "users and groups": lines(r"^[ug] (\S+)", "systemd/*.sysusers"),
        "packages": ["p2pfl-node", *lines(r"^%package (?:-n )?(\S+)", "packaging/rpm/*.spec")],
        "installed": lines(r"^(?:%\S+(?:\([^)]*\))? )*(/(?:etc|var|usr/(?:bin|lib\w*))/\S+)", "packaging/rpm/*.spec"),
        "alerts": lines(r"alert: (\w+)", "packaging/monitoring/*.rules.yml"),
        "environment": lines(r"\b(P2PFL_[A-Z]+)\b", "appliance/**/*.py", "packaging/rpm/p2pfl-trainer"),
        "built-in tasks": sorted(_resolve("appliance.trainer.loading.task_code:BUILT_IN")),
        "entry points": [_resolve("appliance.trainer.loading.task_code:ENTRY_POINT_GROUP")],
        "evidence formats": lines(r'"(p2pfl-node evidence \d+)"', "appliance/evidence/check.py"),
        "problems": sorted({re.sub(r"^(fault-|path-|site-).*", r"\1", kind) for kind in problem_kinds}),
        **{
            f"problems: {prefix}": sorted(
                kind.removeprefix(prefix) for kind in problem_kinds if kind.startswith(prefix)
            )
            for prefix in ("path-", "fault-")
        },
        "problems: site-": sorted(
            {kind.removeprefix("site-") for kind in problem_kinds if kind.startswith("site-")}.union(ABSENCE_TEXTS)
        ),
    }


def format_json(value: Any, depth: int = 3) -> str:
    """Format JSON with one line per item of the surface, for readable diffs."""
    if not depth or not isinstance(value, dict) or not value:
        return json.dumps(value)
    margin = " " * (4 - depth)
    inner = ",\n".join(f"{margin}{json.dumps(key)}: {format_json(each, depth - 1)}" for key, each in value.items())
    return f"{{\n{inner}\n{margin[1:]}}}"


if __name__ == "__main__":
    print(format_json(surface()))
