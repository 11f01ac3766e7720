"""Continues from the kept state of another revision: with its moments and position, and this one's hyperparameters.

Each state records the objects as its script had built them. What this script builds differently replaces the kept
value, as in a three-way merge, and everything else is restored exactly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from appliance.common.errors import OperatorError
from appliance.site.pytorch.amended_optimizers import find_optimizer_misfit, has_other_schedule, merge_groups
from appliance.site.pytorch.amended_schedules import (
    Course,
    PreviousSchedule,
    ScheduleReplay,
    UnknownRateError,
    has_other_function,
    has_same_layout,
)
from appliance.site.pytorch.built_state import Built, copy_state, is_same, merge_state, state_of
from appliance.site.pytorch.kept_matching import LOCAL_NAME, KeptNames, match_objects
from appliance.site.pytorch.kept_state import NAMED_KEY, KeptObjects, load_state, set_random_state
from appliance.site.pytorch.lr_schedulers import (
    is_optimizer,
    is_scheduler,
    is_steppable,
    optimizer_of,
    read_position,
    unwrap,
)
from appliance.site.pytorch.notices import Notices, format_names
from appliance.site.pytorch.revision import Revision

STATE_MISFIT = "kept-state-misfit"
"""The kind of the error for an amended script that can't continue from the kept state."""
_LOAD_ERRORS = (AttributeError, IndexError, KeyError, RuntimeError, TypeError, ValueError)
_OWN_RECORDS = ("built", "positions")
"""The named states that describe ``keep`` by index, and so belong to one revision."""


class Misfit(NamedTuple):
    """An object that can't continue. ``name`` is its name for ``--reset``."""

    name: str
    text: str


@dataclass(slots=True)
class Continuation:
    """The outcome of ``AmendedState.load``.

    Attributes:
        fresh: the indexes of the objects that are as the script has built them.
        misfits: the objects that start over, although the amendment does not reset them.
        unverified: the objects that may have kept an old hyperparameter, because release 0.8 has stored their state.
    """

    fresh: set[int] = field(default_factory=set)
    misfits: list[Misfit] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)

    def require_fit(self) -> None:
        """Raise OperatorError if an object can't continue."""
        if not self.misfits:
            return
        options = " ".join(f"--reset {name}" for name in dict.fromkeys(misfit.name for misfit in self.misfits))
        raise OperatorError(
            "; ".join(misfit.text for misfit in self.misfits),
            kind=STATE_MISFIT,
            remedy=f"to let that start over, amend the study with {options}",
        )

    def add_notices(self, notices: Notices) -> None:
        if self.misfits:
            causes = "; ".join(misfit.text for misfit in self.misfits)
            notices.add("state-reset", f"{causes}. That starts over at this site")
        if self.unverified:
            notices.add(
                "state-unverified",
                f"an earlier release has stored the state of {format_names(self.unverified)}, which keeps all of its "
                "values. If the amendment changes one of them, amend the study with --reset and that object's name",
            )


class _Source(NamedTuple):
    """An object's kept state, and the record of how that object was built. Release 0.8 stored no record."""

    state: Any
    built: Built | None


class AmendedState:
    """Loads the decoded ``states`` of another revision into ``kept``, once."""

    def __init__(self, kept: KeptObjects, names: KeptNames, states: list[Any], revision: Revision) -> None:
        """Raises OperatorError."""
        *object_states, self._own_state = states
        self._named_states: dict[str, Any] = dict(self._own_state.get(NAMED_KEY, {}))
        self._kept = kept
        self._objects = kept.objects
        self._built: list[Built] = kept.named["built"].records
        self._names = names
        self._outcome = Continuation()

        # A withdrawal returns to a revision whose resets have already happened.
        stored = self._named_states.get("built", {})
        self._resets = () if stored.get("previous") == revision.key else revision.reset
        reset_indexes = names.resolve(self._resets)

        self._matches = self._match(stored.get("records"), len(object_states), reset_indexes)
        records = stored.get("records", [None] * len(object_states))
        self._sources = {}
        for index, source in self._matches.items():
            if index not in reset_indexes and self._objects[index] is not None:
                self._sources[index] = _Source(state=object_states[source], built=records[source])

    def load(self, *, has_new_workspace: bool) -> Continuation:
        for index in list(self._sources):
            if not is_optimizer(self._objects[index]) and not is_steppable(self._objects[index]):
                self._continue_object(index)

        optimizers = {id(each): each for each in map(_find_optimizer, self._objects) if each is not None}
        for optimizer in optimizers.values():
            self._continue_optimizer(optimizer)

        self._outcome.fresh = set(range(len(self._objects))) - self._sources.keys()
        self._continue_named(has_new_workspace=has_new_workspace)
        set_random_state(self._own_state)
        return self._outcome

    def _match(self, records: Sequence[Built] | None, count: int, reset_indexes: set[int]) -> dict[int, int]:
        if records is not None:
            return match_objects(records, self._built)
        if count == len(self._objects):
            return {index: index for index in range(count)}

        for index, each in enumerate(self._objects):
            if each is not None and index not in reset_indexes:
                self._add_misfit(index, "keep has changed, and the state does not name its objects")
        return {}

    def _add_misfit(self, index: int, reason: str) -> None:
        text = f"{self._names.describe(index)} can't continue from its kept state, because {reason}"
        self._outcome.misfits.append(Misfit(name=self._names.name(index), text=text))

    def _drop(self, index: int, reason: str) -> None:
        self._add_misfit(index, reason)
        del self._sources[index]

    def _continue_object(self, index: int) -> None:
        kept = self._objects[index]
        state, old = self._sources[index]
        new = self._built[index]
        is_unknown_scheduler = is_scheduler(kept) and not isinstance(unwrap(kept), ReduceLROnPlateau)
        if old is not None and is_unknown_scheduler and not is_same(old["values"], new["values"]):
            self._drop(index, "its settings have changed, and federate can't step this kind of scheduler")
            return

        try:
            if old is not None:
                state = merge_state(old["values"], new["values"], state, state_of(kept))
            load_state(kept, dict(state) if isinstance(kept, dict) else state)
        except _LOAD_ERRORS as error:
            self._drop(index, f"that does not fit ({error})")
            return
        if old is None:
            self._outcome.unverified.append(self._names.describe(index))

    def _continue_optimizer(self, optimizer: Any) -> None:
        """Continue an optimizer together with its schedulers, because they have written its learning rate."""
        index = next((index for index, each in enumerate(self._objects) if unwrap(each) is optimizer), None)
        schedulers = [index for index, each in enumerate(self._objects) if optimizer_of(each) is optimizer]
        steppable = [each for each in schedulers if is_steppable(self._objects[each])]
        for each in steppable:
            if each in self._sources and read_position(self._sources[each].state) is None:
                self._drop(each, "that is the state of another kind of object")
        if index in self._sources:
            state, old = self._sources[index]
            if reason := find_optimizer_misfit(old, self._built[index], state):
                self._drop(index, reason)

        restarts_rate = True
        if index in self._sources:
            restarts_rate = self._must_restart_rate(index, schedulers, steppable)
            state, old = self._sources[index]
            groups = merge_groups(old, self._built[index], state, restarts_rate=restarts_rate)
            load_state(self._objects[index], {**state, "param_groups": groups})

        if restarts_rate:
            self._step_from_start(optimizer, index, schedulers)
        else:
            for each in steppable:
                load_state(self._objects[each], self._sources[each].state)

    def _must_restart_rate(self, index: int, schedulers: Sequence[int], steppable: Sequence[int]) -> bool:
        """Return whether the learning rate must be computed from the schedule's start, instead of being restored."""
        old = self._sources[index].built
        new = self._built[index]
        others = [each for each in schedulers if each not in steppable and each in self._sources]
        if old is None:
            return True

        has_new_scheduler = old["schedulers"] != new["schedulers"] or not self._sources.keys() >= set(schedulers)
        has_new_values = bool(steppable) and (has_other_schedule(old, new) or any(map(self._has_changed, steppable)))
        if not has_new_scheduler and not has_new_values:
            return False

        for each in others:
            self._add_misfit(each, "the rest of its optimizer's schedule has changed, which undoes its own changes")
        return True

    def _has_changed(self, index: int) -> bool:
        source = self._sources.get(index)
        if source is None or source.built is None:
            return True
        if not is_same(source.built["values"], self._built[index]["values"]):
            return True
        return has_other_function(unwrap(self._objects[index]), source.state)

    def _step_from_start(self, optimizer: Any, optimizer_index: int | None, schedulers: Sequence[int]) -> None:
        """Step one optimizer's schedulers to their kept positions. ``SchedulerPositions`` moves those without one."""
        courses = {}
        for index in schedulers:
            if not is_steppable(self._objects[index]):
                continue
            built = self._built[index]["values"]
            load_state(self._objects[index], copy_state(built))
            if index not in self._sources:
                continue

            scheduler = unwrap(self._objects[index])
            kept = self._sources[index].state
            position = read_position(kept) or 0
            end = getattr(scheduler, "total_steps", position)
            if position > end:
                self._drop(index, f"it has taken {position} steps, and its schedule now ends after {end}")
            else:
                courses[index] = Course(scheduler=scheduler, built=built, kept=kept)
        if not courses:
            return

        previous = None
        if optimizer_index is not None and len(courses) == len(schedulers):
            previous = self._find_previous_schedule(optimizer_index, schedulers)
        try:
            ScheduleReplay(optimizer, list(courses.values())).run(previous)
        except UnknownRateError as error:
            for index in courses:
                self._drop(index, str(error))

    def _find_previous_schedule(self, index: int, schedulers: Sequence[int]) -> PreviousSchedule | None:
        """Return the schedule of an optimizer's kept state, if this script's schedulers can replay it."""
        source = self._sources.get(index)
        if source is None or source.built is None or source.built["schedulers"] != self._built[index]["schedulers"]:
            return None

        states = []
        for each in schedulers:
            old = self._sources[each].built
            if old is None or not has_same_layout(old["values"], self._built[each]["values"]):
                return None
            states.append(old["values"])
        return PreviousSchedule(
            built_groups=source.built["values"]["param_groups"],
            kept_groups=source.state["param_groups"],
            built_states=states,
        )

    def _continue_named(self, *, has_new_workspace: bool) -> None:
        named = self._kept.named
        states = self._named_states
        untrained = states.get("positions", {}).get("untrained", [])
        still_untrained = {index for index, source in self._matches.items() if source in untrained}
        named["positions"].untrained = self._outcome.fresh | still_untrained

        has_same_local = self._select_local_tensors()
        has_same_outside = self._select_outside_parameters()
        if not has_same_local or not has_same_outside:
            states.pop("gradients", None)

        for name, kept in named.items():
            if name not in states or name in _OWN_RECORDS:
                continue
            state = states[name]
            if has_new_workspace and hasattr(kept, "amend_state"):
                state = kept.amend_state(state)
            load_state(kept, state)

    def _select_local_tensors(self) -> bool:
        """Leave only the local tensors that continue in the named states, and return whether all do."""
        present = self._kept.named["local"].state_dict()
        stored = self._named_states.pop("local", {})
        if LOCAL_NAME in self._resets:
            return False

        common = {name: tensor for name, tensor in stored.items() if name in present}
        if changed := [name for name, tensor in common.items() if tensor.shape != present[name].shape]:
            text = f"the local tensor {changed[0]} can't continue from its kept state, because its shape has changed"
            self._outcome.misfits.append(Misfit(name=LOCAL_NAME, text=text))
            return False

        self._named_states["local"] = {**present, **common}
        return set(stored) == set(present)

    def _select_outside_parameters(self) -> bool:
        """Like ``_select_local_tensors``, for the parameters that an optimizer trains outside the model."""
        present = self._kept.named["outside"]
        stored = self._named_states.pop("outside", {})
        if [each.shape for each in present.values()] != [each.shape for each in stored.values()]:
            return False

        fresh = {id(tensor) for index in self._outcome.fresh for tensor in _tensors_of(self._objects[index])}
        selected = {key: tensor if id(tensor) in fresh else stored[key] for key, tensor in present.items()}
        self._named_states["outside"] = selected
        return fresh.isdisjoint(map(id, present.values()))


def _find_optimizer(kept: Any) -> Any:
    """Return the optimizer that an object is or schedules; None for any other object."""
    return unwrap(kept) if is_optimizer(kept) else optimizer_of(kept)


def _tensors_of(kept: Any) -> list[Tensor]:
    if isinstance(kept, nn.Module):
        return list(kept.parameters())
    if isinstance(kept, dict):
        return [value for value in kept.values() if isinstance(value, Tensor)]
    return []
