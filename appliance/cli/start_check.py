"""The part of ``p2pfl-node check`` that applies the rules of ``study start`` without starting anything."""

from dataclasses import dataclass

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.common.sizes import format_size
from appliance.common.study import InitialModel, Study, find_initial_model_error, find_study_error
from appliance.config.config import Config
from appliance.config.initial_schema import validate_initial_schema
from appliance.config.study_file import STUDY_REF_PREFIX
from appliance.operator.client import NodeApi
from appliance.operator.views import StudyDetails
from appliance.protocol.versioning import PROTOCOL_VERSION, PULL_VERSION, required_features
from appliance.rounds.study_state_machine import MAX_STUDIES
from appliance.trainer.tabular.options import parse_options

_FINALIZE_HINT = "upgrade all nodes, and run p2pfl-node member finalize"


@dataclass(frozen=True, slots=True)
class StartCheck:
    """What a start depends on besides the study. Its methods raise OperatorError where a start would.

    Attributes:
        studies: the cluster's studies; None if the node is not running.
    """

    config: Config
    members: int
    protocol: int = PROTOCOL_VERSION
    studies: list[StudyDetails] | None = None

    @classmethod
    def observe(cls, config: Config) -> "StartCheck":
        """Ask the running node. Without one, take the members from the configuration."""
        api = NodeApi(config.state)
        try:
            status = api.status()
            return cls(config, len(status.peers) + 1, status.protocol, api.studies())
        except OperatorError:
            return cls(config, len(config.cluster.members))

    def has_started(self, study: Study) -> bool:
        """Return whether the cluster has this very study, so that a site only checks whether it can take part."""
        return any(details.digest == study.digest for details in self.studies or ())

    def validate_study(self, study: Study) -> None:
        """Check the study's name, its settings for a cluster of this size, and the protocol that it needs."""
        if self._find(study.name):
            raise OperatorError(
                f"there is a study {study.name} already; give this one another name, or delete that one"
            )
        if len(self.studies or ()) >= MAX_STUDIES:
            raise OperatorError(f"there are {MAX_STUDIES} studies; delete one: p2pfl-node study delete NAME")
        if problem := find_study_error(study, self.members):
            raise OperatorError(problem)
        features = dict(required_features(study))
        if study.task.name == "tabular":
            features |= {f"task.options.{key}": 2 for key in parse_options(study.task.options).protocol_2_keys}
        for feature, protocol in features.items():
            self._require_protocol(feature, protocol)

    def base_model(self, study: Study, from_file: bytes | None) -> tuple[bytes | None, Study | None]:
        """Return the model that a study starts from, if it is available, and the study that produced it, if known."""
        api, model, origin = NodeApi(self.config.state), from_file, None
        if from_file is not None:
            digest = compute_digest(from_file)
            for details in self.studies or ():
                if any(entry.digest == digest and entry.base for entry in api.lineage(details.study.name)):
                    origin = details.study
                    break
        elif study.initial is not None and self.studies is not None:
            name = study.initial.removeprefix(STUDY_REF_PREFIX)
            other = self._find(name)
            if other is None or (best := other.view.best or other.view.model) is None:
                raise OperatorError(f"initial: there is no study {name} that has a model; see p2pfl-node study list")
            entry = api.lineage_entry(best.version, name)
            if not entry.here:
                raise OperatorError(f"initial: the best model of {name} is not on this node; use another node")
            model, origin = api.model(entry), other.study
        if model is not None:
            validate_initial_schema(study, model, origin)
        return model, origin

    def validate_model(self, study: Study, model: InitialModel) -> None:
        """Check that the initial model suits the study and the cluster's protocol."""
        if problem := find_initial_model_error(study, model):
            raise OperatorError(problem)
        if model.is_multi_label:
            self._require_protocol("a multi-label task", 2)
        if model.model_bytes > self.config.max_message_bytes:
            self._require_protocol(f"a model of {format_size(model.model_bytes)}", PULL_VERSION)

    def _require_protocol(self, feature: str, protocol: int) -> None:
        if self.protocol < protocol:
            raise OperatorError(f"{feature} needs protocol {protocol}; {_FINALIZE_HINT}")

    def _find(self, name: str) -> StudyDetails | None:
        return next((details for details in self.studies or () if details.study.name == name), None)
