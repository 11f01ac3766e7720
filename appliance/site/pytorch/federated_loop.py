"""The loop of ``federate`` and ``federate_trainer``, as a layer over ``Site.work``."""

import contextlib
import shutil
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace
from torch import Tensor, nn

from appliance.aggregation.script_metadata import digest_value
from appliance.common.errors import ENVIRONMENT_FAILED, NodeGoneError, OperatorError
from appliance.common.layer_patterns import LayerPatterns
from appliance.site import units
from appliance.site.client import Site
from appliance.site.data_check import await_data_check
from appliance.site.payloads import to_count
from appliance.site.program_model import ProgramModel
from appliance.site.pytorch.amended_state import AmendedState
from appliance.site.pytorch.built_state import BuiltObjects
from appliance.site.pytorch.evaluation import Evaluate, Evaluation, Evaluator
from appliance.site.pytorch.first_buffers import FirstBuffers
from appliance.site.pytorch.gradient_scalers import GradientScalers
from appliance.site.pytorch.kept_matching import KeptNames
from appliance.site.pytorch.kept_state import KeptObjects, KeptStateStore
from appliance.site.pytorch.lr_schedulers import SchedulerPositions, is_scheduler, is_steppable
from appliance.site.pytorch.membership import Membership, Round
from appliance.site.pytorch.notices import Notices, format_names, is_simulated, print_line
from appliance.site.pytorch.optimizer_state import PendingGradients, find_outside_parameters
from appliance.site.pytorch.personal_epochs import leave_own_model
from appliance.site.pytorch.ranks import Ranks
from appliance.site.pytorch.schedules import Schedule
from appliance.site.pytorch.script_module import LocalTensors, ScriptModule
from appliance.site.pytorch.site_differences import compare_scripts, report_replaced_buffers
from appliance.site.pytorch.starting_weights import StartingWeights
from appliance.site.pytorch.state_checks import StateChecks
from appliance.site.pytorch.step_watch import StepWatch
from appliance.site.work import Work
from appliance.site.yielding import FinalWork, declare_restartable, find_final_order, yielded_path
from appliance.system.files import remove
from appliance.system.study_seed import release_study_seed

PROGRESS_INTERVAL_S = 0.25
"""A loop over steps reports to the node at most this often."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptArguments:
    """The arguments that ``federate`` and ``federate_trainer`` share.

    ``train_samples`` is None for a script that gets its site's privacy units, instead of reading the dataset.
    """

    train_samples: int | None
    val_samples: int | None
    keep: Sequence[Any]
    local: LayerPatterns
    same: Mapping[str, Any] | None
    after_load: Callable[[], object] | None = None
    shared: LayerPatterns = ()
    trainer_objects: int = 0
    """How many of the first objects of ``keep`` are a trainer's own."""
    scheduler_paces: Mapping[int, float] = field(default_factory=dict)
    """A trainer's scheduler steps for each epoch or step of the loop, by the scheduler's index in ``keep``."""


class FederatedLoop:
    """With several processes, all of them run the loop, and only rank 0 talks to the node."""

    _site_type = Site
    _may_repeat_rounds = True
    """Whether a round may be trained again, which ``SchedulerPositions`` needs."""

    def __init__(
        self,
        model: nn.Module,
        evaluate: Evaluate | None,
        arguments: ScriptArguments,
        schedule: Schedule,
        notices: Notices,
        *,
        trainer_state: Mapping[str, Any] | None = None,
    ) -> None:
        """``trainer_state`` has further objects to keep, by name. Raises OperatorError."""
        release_study_seed()
        self._module = ScriptModule(model, arguments.local, arguments.shared)
        self._schedule = schedule
        self._notices = notices
        self._script = replace(
            schedule.describe(),
            local=self._module.local_entries,
            same=_digest_same(arguments.same),
            labels=self._module.digest_labels(),
            ranges=self._module.ranges,
        )

        outside = self._find_unshared_parameters(arguments)
        self._gradients = PendingGradients([*self._module.parameters(), *outside])
        self._state_checks = StateChecks(self._module)
        self._ranks = Ranks()
        self._start = StartingWeights(self._module, arguments.keep, arguments.after_load)
        self._evaluator = Evaluator(
            evaluate,
            arguments.val_samples,
            module=self._module,
            keep=arguments.keep,
            ranks=self._ranks,
            notices=notices,
            takes_units=arguments.train_samples is None,
        )
        self._train_samples = self._count_training_samples(arguments)
        own_state = {
            "start": self._start,
            "evaluator": self._evaluator,
            "history": self._evaluator.history,
            "schedule": schedule.kept,
            "local": LocalTensors(self._module),
            "outside": dict(enumerate(outside)),
            "gradients": self._gradients,
            **self._state_checks.kept,
        }
        kept = KeptObjects(arguments.keep, {**own_state, **(trainer_state or {})})
        self._built = BuiltObjects(arguments.keep, self._module.root)
        self._positions = SchedulerPositions(arguments.keep, arguments.scheduler_paces)
        self._kept = kept.extended({"built": self._built, "positions": self._positions})
        self._kept_names = KeptNames(self._built.records, arguments.trainer_objects)
        self._scalers = GradientScalers(arguments.keep)
        self._steps = StepWatch(self._module.root, self._gradients, self._scalers)
        self._model_copies = [self._module.find_copies([each]) for each in arguments.keep]
        self._has_new_workspaces = False
        """Whether each revision runs in its own directory, as a bundled script does."""

        self._site: Site | None = None
        self._work: Work | None = None
        """The latest work. It stays None on the other ranks."""
        self._own_model_base: str | None = None
        """The global model with which the trainer has last got the tensors of ``local``."""
        self._state_round: int | None = None
        """The saved round whose state the kept objects have; None if they have another."""
        self._submitted_round: int | None = None
        """The latest round that this process has trained to its end."""
        self._first_buffers = FirstBuffers()
        self._own_buffers = self._module.copy_statistics()
        """The buffers as the script built them, until a round has shown which of them training changes."""
        self._has_trained = False
        self._has_trained_state = False
        """Whether the latest work has begun with the state after a round."""
        self._has_ended_without_work = False
        self._reported_at = 0.0
        self.part = range(0)
        """The epochs or steps that the latest number of ``run`` stands for."""

    def run_alone(self) -> Iterator[int]:
        for part in self._schedule.divide_alone():
            yield from part

            evaluation = self._evaluator.run_unwatched()
            if evaluation.metrics:
                print_line(f"{self._schedule.noun} {part[-1]}: {evaluation}")

    def run(self, membership: Membership, *, yields_each_step: bool = True) -> Iterator[int]:
        """Yield the study's epochs or steps until the study has ended, or else only the first step of each round."""
        self._has_new_workspaces = membership.is_bundled
        store = None
        for round_ in self._rounds(membership):
            if round_.tries_amendment:
                self._try_amendment(membership, round_)
                continue

            store = self._open_store(membership, round_)
            must_repeat = True
            while must_repeat:
                must_repeat = yield from self._run_round(store, round_, yields_each_step=yields_each_step)

        yield from self._finish(membership, store)

    def _open_store(self, membership: Membership, round_: Round) -> KeptStateStore:
        directory = membership.state_directory(round_, self._ranks)
        if membership.is_bundled and round_.trains and not directory.exists():
            for earlier in membership.find_state_directories(self._ranks):  # of a deleted study with the same file
                shutil.rmtree(earlier, ignore_errors=True)

        store = KeptStateStore(directory, self._kept, round_.revision, round_.amendments)
        # An evaluation must not create the directory, or the first training would skip the removal above.
        if round_.trains or directory.exists():
            store.follow_rollbacks()
        return store

    def _run_round(self, store: KeptStateStore, round_: Round, *, yields_each_step: bool) -> Generator[int, None, bool]:
        """Do a work, and return whether it must be done again."""
        self._restore_state(store, round_)
        self.load_global_model()
        self._remember_work(round_)

        if not round_.trains:
            with self._keeping_verdict(store):
                self._evaluate_only(round_)
            return False
        self._start.begin_round()
        with self._keeping_verdict(store), self._evaluating_global_model():
            evaluation = self._evaluator.run()
        if not self._has_trained:
            self._announce_training(round_)
        self._has_trained = True

        numbers = self._schedule.of_round(round_)
        return (yield from self._train(store, round_, evaluation, numbers, 1 if yields_each_step else len(numbers)))

    def _try_amendment(self, membership: Membership, round_: Round) -> None:
        """Evaluate the study's model with this site's kept state, without changing any file, and end the script."""
        try:
            self._kept_names.resolve(round_.revision.reset)
            self._try_kept_state(membership, round_)
            self._schedule.check(round_, self._notices)
        except OperatorError as error:
            if self._work is not None:
                self._work.fail(error)  # ``study amend`` prints it
            raise

        self.load_global_model()
        with self._evaluating_global_model():
            evaluation = self._evaluator.run()
        self._submit(evaluation)

        # The study may have finished, and then neither the personal epochs nor the code after the loop are due.
        if self._ranks.broadcast(getattr(self._work, "is_submitted", False), bool):
            raise SystemExit(0)

    def _try_kept_state(self, membership: Membership, round_: Round) -> None:
        directories = membership.find_state_directories(self._ranks)
        directory = directories[-1] if directories else membership.checkpoints
        store = KeptStateStore(directory, self._kept, round_.revision, round_.amendments)
        saved = self._ranks.intersect(store.rounds())
        latest = max(saved, default=0)
        if latest:
            self._load_state(store, latest, round_)

    def load_global_model(self) -> None:
        """Load the latest global model that this site has received, on all ranks."""
        weights = {}
        if self._work is not None:
            weights = self._work.state_dict()
            self._module.load(weights)

        names = self._ranks.broadcast(list(weights), list[str]) or []
        tensors = self._module.tensors()
        for name in names:
            self._ranks.broadcast_tensor(tensors[name])
        self._start.refresh_copies()

    def _count_training_samples(self, arguments: ScriptArguments) -> int:
        if arguments.train_samples is not None:
            return to_count("train_samples", arguments.train_samples)
        if arguments.val_samples is not None:
            raise OperatorError("train_samples is missing: give the size of the training set, which weights its update")

        try:
            self._add_dataset_warnings()
        except OperatorError as error:
            raise error.with_further_remedy("if the script reads its data itself, pass train_samples") from None
        return units.count_training_units()

    def _add_dataset_warnings(self) -> None:
        for number, text in enumerate(units.summarize().warnings):
            self._notices.add(f"units-{number}", text)

    def _remember_work(self, round_: Round) -> None:
        """Let a subclass note a work whose model is loaded."""

    def _finish(self, membership: Membership, store: KeptStateStore | None) -> Iterator[int]:
        """End the loop after the study, and return any further epochs."""
        self.load_global_model()
        self._leave_local_layers()
        if store is not None and not self._ranks.broadcast(self._may_continue(membership), bool):
            store.remove_all()
        return iter(())

    def _may_continue(self, membership: Membership) -> bool:
        """Return whether an amendment may extend the study, which has ended. Only rank 0 can tell."""
        if self._ranks.rank != 0:
            return False
        try:
            with Site(membership.socket) as site:
                return membership.study in site._connection.site_info()["continuable"]
        except NodeGoneError:
            return True

    def _find_unshared_parameters(self, arguments: ScriptArguments) -> list[Tensor]:
        outside = find_outside_parameters(arguments.keep, self._module.parameters())
        if outside and arguments.after_load is None:  # otherwise, they are master weights
            shapes = format_names([str(list(parameter.shape)) for parameter in outside])
            self._notices.add(
                "unshared-parameters",
                f"an optimizer trains parameters outside the model, of the shapes {shapes}. They are not shared, and "
                "exports lack them. Pass all networks in one nn.ModuleDict, and name in local= those that must stay",
            )
        return outside

    def _rounds(self, membership: Membership) -> Iterator[Round]:
        if self._ranks.rank != 0:
            while round_ := self._ranks.broadcast(None, Round):
                yield round_
        else:
            yield from self._lead_rounds(membership)

        # The model is not the study's, so the code after the loop must not run.
        if self._ranks.broadcast(self._has_ended_without_work, bool):
            raise SystemExit(0)

    def _lead_rounds(self, membership: Membership) -> Iterator[Round]:
        for work in self._works(membership):
            round_ = Round.of_work(work)
            self._notices.follow_revision(round_.revision.key)
            self._await_data_check(round_)
            self._first_buffers.prepare(work, round_, membership.state_directory(round_, self._ranks))
            compare_scripts(self._script, round_.script or self._script, self._notices)
            if self._script.local and work.study["initial"]:
                self._notices.add(
                    "initial-local",
                    "the study's initial model lacks the tensors of local=, so they begin as this script builds them. "
                    "Unless it loads those that this site has trained, the first metrics are those of untrained layers",
                )
            self._ranks.broadcast(round_, Round)
            yield round_
        self._ranks.broadcast(None, Round)

    def _works(self, membership: Membership) -> Iterator[Work]:
        with self._site_type(membership.socket) as self._site:
            if not self._kept.is_empty:
                self._site._is_restartable = True
                declare_restartable()

            final = self._find_final_work(self._site, membership)
            if final is None:
                yield from self._request_works(self._site, membership)
            if self._work is None:  # the study may have finished during the wait
                self._work = final or self._find_final_work(self._site, membership)
                if self._work is not None:
                    yield self._work
                    remove(yielded_path(membership.checkpoints, membership.study))

        if self._work is None:
            if not membership.is_bundled:
                raise OperatorError(f"the study {membership.study} has ended without work that this script could do")
            print_line(f"The study {membership.study} has ended without work for this script.")
            self._has_ended_without_work = True

    def _request_works(self, site: Site, membership: Membership) -> Iterator[Work]:
        works = site.work(
            membership.study,
            initial=self._module.state_dict(),
            statistics=self._module.statistics,
            frozen=self._module.frozen,
            metadata={**self._script.encode(), **self._module.adapter_metadata()},
            until_finished=True,
        )
        for work in works:
            if self._work is None:
                remove(yielded_path(membership.checkpoints, membership.study))
            self._check_work(work)
            work._follow_model(self._module.root)
            self._work = work
            yield work

    def _find_final_work(self, site: Site, membership: Membership) -> FinalWork | None:
        order = find_final_order(site, membership.checkpoints, membership.study)
        if order is None:
            return None
        model = ProgramModel(self._module.state_dict(), self._module.statistics, self._module.frozen)
        return FinalWork(site._connection, order, model)

    def _await_data_check(self, round_: Round) -> None:
        """Let the trainer restart this script if its data has changed. Nothing of the work is done or charged yet."""
        if self._state_round is not None:
            self._submitted_round = self._state_round

        # The difference between two updates of one round would reveal the changed rows.
        is_repeated = round_.trains and round_.number == self._submitted_round
        if not self._kept.is_empty and not is_repeated:
            await_data_check()

    def _check_work(self, work: Work) -> None:
        needs_samples = not work._defines_metrics and not work.order["is_validation_only"]
        if needs_samples and not self._train_samples:
            raise OperatorError(
                "this site's training set is empty: train_samples is 0",
                kind=ENVIRONMENT_FAILED,
                remedy="check the dataset's path, and the script's filters and split. A site that only evaluates "
                "belongs in the study's rounds.validation_only",
            )
        if work.study["privacy"]["epsilon"] is not None:
            problem = (
                "the study has privacy.epsilon without privacy.mechanism, so nothing would add noise; train with "
                "train_private in the loop of federate, and write the study with study new NAME SCRIPT --epsilon E"
            )
            work.fail(problem)
            raise OperatorError(problem)

    def _restore_state(self, store: KeptStateStore, round_: Round) -> None:
        """Give the kept objects their latest state from before this round, so a repeated round steps nothing twice."""
        saved = self._ranks.intersect(store.rounds())
        if round_.trains:
            saved = {number for number in saved if number < round_.number}

        # A bundled script restarts for each revision, whose code may build the untrained objects differently.
        if self._has_new_workspaces and 0 in saved and not self._ranks.all(store.is_own(0)):
            self._begin_untrained(round_)
            store.save(0)

        if saved and max(saved) != self._state_round:
            self._load_state(store, max(saved), round_)
        if not saved:
            self._begin_untrained(round_)
            self._report_lost_state(round_)
        self._built.previous = round_.revision.previous
        self._has_trained_state = max(saved, default=0) > 0
        self._state_round = None  # ``evaluate`` may change the kept objects too
        if not round_.trains:
            return

        self._first_buffers.save(store.directory)
        latest = max(saved, default=0)
        self._schedule.continue_after(round_, latest, is_amended=False)
        if not store.is_own(latest):
            store.save(latest)
        store.remove_except(latest)
        store.remove_personal()  # of an end that an amendment has moved
        self._catch_up(round_, latest)

    def _load_state(self, store: KeptStateStore, saved_round: int, round_: Round) -> None:
        """Load the state after a round, which another revision may have saved."""
        if self._ranks.all(store.is_own(saved_round)):
            store.restore(saved_round)
            return

        key, states = store.read_other(saved_round)
        amended = AmendedState(self._kept, self._kept_names, states, round_.revision)
        continuation = amended.load(has_new_workspace=self._has_new_workspaces)

        # Otherwise no --reset could apply: the amendment was withdrawn, or this site has missed one.
        if saved_round and key == round_.revision.previous:
            continuation.require_fit()
        if saved_round:
            continuation.add_notices(self._notices)
        self._initialize_model_copies(continuation.fresh)
        self._schedule.continue_after(round_, saved_round, is_amended=True)
        if round_.trains:
            self._schedule.check(round_, self._notices)

    def _begin_untrained(self, round_: Round) -> None:
        self._schedule.check(round_, self._notices)
        self._initialize_model_copies(range(len(self._model_copies)))

    def _report_lost_state(self, round_: Round) -> None:
        may_have_trained = self._work is not None and self._work.order["has_trained"]
        if round_.trains and may_have_trained and (self._script.local or not self._kept.is_empty):
            self._notices.add(
                "state-lost",
                f"this site has no kept state from before round {round_.number}, so the objects of keep and the "
                "tensors of local= start over. If it has trained before, a restore or study files has removed it",
            )

    def _catch_up(self, round_: Round, saved_round: int) -> None:
        """Move the schedulers through the rounds that this site has missed, or else say that they are behind."""
        behind = [each for each in self._kept.objects if isinstance(each, dict) or is_scheduler(each)]
        if self._may_repeat_rounds:
            behind = [each for each in behind if not is_steppable(each)]
            self._step_schedulers(round_, saved_round, round_.number - 1)

        discarded = sum(each.discarded_rounds for each in round_.amendments if each.after >= saved_round)
        missed = round_.number - 1 - saved_round - discarded
        if missed > 0 and behind:
            self._notices.add(
                "schedule-behind",
                f"in round {round_.number}, this site lacked the state of {missed} of the earlier rounds, so a "
                "schedule in keep may be that far behind the other sites'. Compute the learning rate from the loop's "
                f"{self._schedule.noun}, or raise rounds.max_training_s if this site was late",
            )

    def _report_guessed_positions(self, round_: Round) -> None:
        if self._positions.is_guessed:
            self._notices.add(
                "schedule-behind",
                f"in round {round_.number}, this site had to guess how its schedulers stepped in earlier rounds, "
                "because one of them pauses or shares its optimizer, so its learning rate may be far from the "
                f"schedule's. Step one scheduler in every {self._schedule.noun}, such as a SequentialLR, or compute "
                f"the learning rate from the loop's {self._schedule.noun}",
            )

    def _step_schedulers(self, round_: Round, saved_round: int, trained_rounds: int) -> None:
        self._positions.catch_up(
            [record["values"] for record in self._built.records],
            trained=self._schedule.count_until(round_, saved_round),
            done=self._schedule.count_until(round_, trained_rounds),
        )

    def _announce_training(self, round_: Round) -> None:
        if self._ranks.rank == 0 and (summary := self._schedule.summarize(round_)):
            print_line(summary)
        if self._kept.is_empty and round_.number > 1:
            self._notices.add(
                "nothing-kept",
                f"the script started again in round {round_.number}, and keep is empty, so its optimizer, its "
                "schedule and its variables were reset. List the objects that must continue in keep",
            )

    def _initialize_model_copies(self, indexes: Iterable[int]) -> None:
        """Let the moving averages among these objects begin with the global model, instead of random weights."""
        self.load_global_model()  # also without copies, because all ranks must take part
        for index in indexes:
            for copy in self._model_copies[index]:
                copy.load(self._module.state_dict())

    @contextlib.contextmanager
    def _keeping_verdict(self, store: KeptStateStore) -> Iterator[None]:
        """Let the script fail again after the trainer has restarted it."""
        try:
            yield
        except OperatorError:
            if self._state_checks.has_verdict_to_keep:
                store.save(max(store.rounds(), default=0))
            raise

    @contextlib.contextmanager
    def _evaluating_global_model(self) -> Iterator[None]:
        with self._state_checks.evaluating(self._work):
            yield
        if not self._ranks.all(not self._state_checks.has_undone_writes):
            self.load_global_model()  # a layer that initializes itself may have set its parameters too

    def _evaluate_only(self, round_: Round) -> None:
        # A restart can add or omit a preliminary evaluation, so it must not step a scheduler.
        undoing = self._kept.unchanged() if round_.is_preliminary else contextlib.nullcontext()
        ends_trial = is_simulated() and not round_.is_preliminary
        with undoing, self._evaluating_global_model():
            if ends_trial:
                watch = "" if self._work is None else self._work.study["rounds"]["watch"]
                evaluation = self._evaluator.run_with_experiment(self._kept, watch)
            else:
                evaluation = self._evaluator.run()
        if not round_.is_preliminary and not self._script.personal_epochs:
            self._leave_local_layers()  # the trainer may end this script before it learns of the study's end
        self._submit(evaluation)

    def _leave_local_layers(self) -> None:
        """Give the trainer the global model with the tensors of ``local``, for ``model export --own``."""
        if self._script.local and self._work is not None and self._work.base != self._own_model_base:
            leave_own_model(self._module, self._work)
            self._own_model_base = self._work.base

    def _train(
        self, store: KeptStateStore, round_: Round, evaluation: Evaluation, numbers: range, stride: int
    ) -> Generator[int, None, bool]:
        """Yield every ``stride``-th of a round's epochs or steps, and submit the result, or else return True.

        True means that the round must be trained again, because a scheduler had the wrong position.
        """
        self._send_notices()
        self._state_checks.before_training()
        with self._gradients.watching(), self._steps.watching(), self._start.watching():
            for done in range(0, len(numbers), stride):
                if self._must_end(done / len(numbers)):
                    return False
                self.part = numbers[done : done + stride]
                yield numbers[done]
                self._start.verify(is_after_step=self._schedule.noun == "step" and stride == 1)
        self._evaluator.history.remember_trained()
        self._state_checks.after_training()
        failure = self._steps.find_failure()
        if self._ranks.all(failure is not None) and failure is not None:
            self._fail_without_step(store, round_, failure)
            return False
        if not self._ranks.all(self._positions.finish_round(len(numbers))):
            if self._ranks.rank == 0:
                print_line(f"Round {round_.number} has shown how often the scheduler steps, and is trained again.")
            return True
        self._report_guessed_positions(round_)
        self._state_checks.require_undone_buffers_trained()
        self._report_replaced_buffers()

        # Saved first, because the node does not ask again for a round whose update it has.
        store.save(round_.number)
        self._ranks.barrier()
        try:
            self._submit(evaluation)
        except OperatorError:  # such as NaN weights, with which the optimizer's state would spoil all later rounds
            store.remove(round_.number)
            raise
        self._state_round = round_.number
        return False

    def _report_replaced_buffers(self) -> None:
        """Name what ``initial`` has replaced, or the first average after a difference has escaped the check digits."""
        if self._first_buffers.are_in_use:
            return
        if self._own_buffers and self._work is not None:
            trained = self._module.copy_statistics()
            report_replaced_buffers(self._own_buffers, self._work.state_dict(), trained, self._notices)
        self._own_buffers = {}

    def _fail_without_step(self, store: KeptStateStore, round_: Round, failure: OperatorError) -> None:
        """Leave this round. The node may ask for it again, or for the next one."""
        self._steps.save_failed_attempt(store, round_.number)
        self._ranks.barrier()
        self._send_notices()
        if self._work is not None:
            self._work.fail(failure)
            if not is_simulated():
                print_line(f"Round {round_.number} sends nothing, because {failure}.")

    def _must_end(self, fraction_done: float) -> bool:
        """Report the progress, and return whether the node no longer needs this work."""
        is_recent = time.monotonic() < self._reported_at + PROGRESS_INTERVAL_S
        is_skipped = self._schedule.noun == "step" and fraction_done > 0 and is_recent

        ending = ""
        if self._work is not None and not is_skipped:
            ending = self._work.progress(fraction_done)
            self._reported_at = time.monotonic()
        return bool(self._ranks.broadcast(ending, str))

    def _send_notices(self) -> None:
        if self._site is not None and self._work is not None:
            self._notices.send(self._site, self._work)

    def _submit(self, evaluation: Evaluation) -> None:
        self._send_notices()
        if self._work is not None:
            self._evaluator.submit(self._work, evaluation, self._train_samples)


def _digest_same(same: Mapping[str, Any] | None) -> dict[str, str]:
    if not isinstance(same, Mapping | None):
        raise OperatorError('same must name its values, as in same={"classes": train_set.classes}')
    return {str(key): digest_value(f"same[{key!r}]", value) for key, value in (same or {}).items()}
