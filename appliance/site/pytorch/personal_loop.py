"""The loop of ``federate`` for a script whose last epochs each site trains by itself."""

import contextlib
from collections.abc import Iterator

from appliance.common.errors import OperatorError
from appliance.site.own_model import PersonalReport
from appliance.site.pytorch.evaluation import Evaluation
from appliance.site.pytorch.federated_loop import FederatedLoop
from appliance.site.pytorch.kept_state import KeptStateStore
from appliance.site.pytorch.membership import Membership, Round
from appliance.site.pytorch.notices import is_simulated, print_line
from appliance.site.pytorch.personal_epochs import PersonalSite, Start, leave_own_model
from appliance.site.pytorch.schedules import EpochSchedule
from appliance.site.pytorch.script_module import SharedTensors
from appliance.site.work import Work


class PersonalLoop(FederatedLoop):
    _personal: PersonalSite | None = None
    """Set on rank 0."""

    def run(self, membership: Membership, *, yields_each_step: bool = True) -> Iterator[int]:
        if self._ranks.rank == 0:
            self._personal = PersonalSite(membership)
        yield from super().run(membership, yields_each_step=yields_each_step)

    def _works(self, membership: Membership) -> Iterator[Work]:
        has_restarted_after_study = self._personal is not None and self._personal.is_due()
        if not has_restarted_after_study:
            yield from super()._works(membership)

    def _finish(self, membership: Membership, store: KeptStateStore | None) -> Iterator[int]:
        is_due = self._personal is not None and self._personal.is_due()
        if self._ranks.broadcast(is_due, bool):
            return self._personalize(membership)

        epochs = super()._finish(membership, store)
        if self._personal is not None:
            print_line("No personal epochs follow: the study was deleted, or this site has not trained in it.")
            self._personal.forget()
        return epochs

    def _remember_work(self, round_: Round) -> None:
        if self._personal is None or self._work is None or round_.is_preliminary:
            return
        has_trained_before_amendment = bool(round_.revision.key) and self._has_trained_state
        if round_.trains or self._personal.is_pending or has_trained_before_amendment:
            self._personal.remember(self._work)

    def _personalize(self, membership: Membership) -> Iterator[int]:
        """Yield the personal epochs. Every start takes the same steps, so a restart does not change the result."""
        start = None
        advances: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if self._personal is not None:
            start, self._work = self._personal.fetch_start()
            advances = self._personal.showing_advances()
        start = self._ranks.broadcast(start, Start)
        assert start is not None, "rank 0 has one"  # noqa: S101 - otherwise a bug
        assert isinstance(self._schedule, EpochSchedule), "see federate"  # noqa: S101 - otherwise a bug

        with advances:
            store = self._open_store(membership, start.round)
            if self._work is not None:
                self._first_buffers.prepare(self._work, start.round, store.directory)
            saved = self._ranks.intersect(store.rounds())
            if start.trained_rounds is not None:  # a withdrawn amendment may have begun a further round
                saved = {number for number in saved if number <= start.trained_rounds}
            saved_round = max(saved, default=None)
            if saved_round is None:
                raise OperatorError(f"the personal epochs can't begin, because {store.directory} has lost its state")
            self._load_state(store, saved_round, start.round)
            self.load_global_model()

            trained_rounds = saved_round if start.trained_rounds is None else start.trained_rounds
            self._step_schedulers(start.round, saved_round, trained_rounds)
            epochs, note = self._schedule.personal(start.round, trained_rounds)
            if note and self._ranks.rank == 0:
                print_line(f"Note on the personal epochs: {note}.")
            if epochs:
                before = self._evaluate_own_model()
                yield from self._train_personal_epochs(store, epochs)
                self._compare_models(start, before, note)
            self._finish_personal_epochs(membership, store, has_own_model=bool(epochs or self._script.local))

    def _train_personal_epochs(self, rounds_store: KeptStateStore, epochs: range) -> Iterator[int]:
        """Yield the epochs that no earlier start has finished. The state after each includes the model."""
        kept = self._kept.extended({"model": SharedTensors(self._module)})
        store = KeptStateStore(rounds_store.personal_directory, kept)
        done = max(self._ranks.intersect(store.rounds()), default=0)
        if done:
            store.restore(done)

        for count, epoch in enumerate(epochs[done:], start=done + 1):
            if self._personal is not None:
                self._personal.require_consent()
                self._personal.advance()
            self._start.refresh_copies()  # as after a restart, which loads the previous epoch's model
            self._state_checks.before_training()
            with self._gradients.watching():
                yield epoch
            self._state_checks.after_training()

            if epoch != epochs[-1]:
                self._evaluate_own_model()  # as between rounds, because it may step a scheduler
            store.save(count)
            self._ranks.barrier()
            store.remove_except(count)

    def _compare_models(self, start: Start, before: Evaluation, note: str) -> None:
        after = self._evaluate_own_model()
        if self._personal is None or self._work is None or not after.metrics:
            return

        before = before.as_in_study(self._work)
        after = after.as_in_study(self._work)
        if not is_simulated():
            print_line(f"global model: {before}")
            print_line(f"personalized model: {after}")
        report = PersonalReport(
            model=start.model,
            samples=self._evaluator.samples,
            before=dict(before.metrics),
            after=dict(after.metrics),
            note=note,
        )
        self._personal.report(report)

    def _finish_personal_epochs(self, membership: Membership, store: KeptStateStore, *, has_own_model: bool) -> None:
        """Remove their state, unless the trainer does that once it has stored the model."""
        is_left_to_trainer = False
        if has_own_model and self._work is not None:
            is_left_to_trainer = leave_own_model(self._module, self._work)
        if self._personal is not None and not is_left_to_trainer:
            self._personal.forget()
        if self._ranks.broadcast(is_left_to_trainer, bool):
            return

        store.remove_personal()
        if not self._ranks.broadcast(self._may_continue(membership), bool):
            store.remove_all()

    def _evaluate_own_model(self) -> Evaluation:
        with self._state_checks.undoing_writes():
            return self._evaluator.run()
