"""The loop of ``federate`` in a study with ``privacy.mechanism = "dp-sgd"``."""

import contextlib
import functools
import logging
from collections.abc import Iterator

import torch
from torch import nn
from torch.optim import Optimizer

from appliance.common.errors import OperatorError, PrivacyError
from appliance.protocol.model_metadata import FINAL_EVALUATION
from appliance.site import private_rounds
from appliance.site.channel_messages import Grant
from appliance.site.private_rounds import PrivateSite
from appliance.site.pytorch import private_rules
from appliance.site.pytorch.evaluation import Evaluate, Evaluation
from appliance.site.pytorch.federated_loop import FederatedLoop, ScriptArguments
from appliance.site.pytorch.kept_state import KeptStateStore
from appliance.site.pytorch.membership import Membership, Round
from appliance.site.pytorch.notices import Notices, is_simulated, print_line
from appliance.site.pytorch.private_round import PrivateRound
from appliance.site.pytorch.private_rules import refuse
from appliance.site.pytorch.schedules import Schedule
from appliance.site.script_channel import require_channel
from appliance.site.units import Placeholder
from appliance.site.work import Work
from appliance.site.yielding import FinalWork
from appliance.system.private_process import UPGRADE_STEP
from appliance.tensors.module_snapshot import ModuleSnapshot

log = logging.getLogger(__name__)


class PrivateLoop(FederatedLoop):
    """Submits only what ``train_private`` has trained, with the noisy size and the epsilon of the site's ledger."""

    _may_repeat_rounds = False  # each attempt is charged
    _site_type = PrivateSite

    def __init__(
        self, model: nn.Module, evaluate: Evaluate | None, arguments: ScriptArguments, schedule: Schedule
    ) -> None:
        """Raises OperatorError, so that a refused script does not even send an initial model."""
        require_channel()
        private_rules.check_single_process()
        _check_arguments(arguments, schedule)
        if isinstance(model, nn.Module):  # a lazy module would fail below, with another cause
            private_rules.check_model(model)
        super().__init__(model, evaluate, arguments, schedule, Notices())

        root = self._module.root
        private_rules.check_kept(arguments.keep)
        self._keep = arguments.keep
        optimizers = [each for each in arguments.keep if isinstance(each, Optimizer)]
        if not optimizers:
            raise OperatorError(
                "a private study needs the optimizer in keep", remedy="pass keep=[optimizer] to federate"
            )
        for optimizer in optimizers:
            private_rules.check_optimizer(optimizer, root)
        self._evaluate = evaluate
        self._has_evaluated = False
        self._named_modules: list[nn.Module] = []

    def run(self, membership: Membership, *, yields_each_step: bool = True) -> Iterator[int]:  # noqa: ARG002 - no steps
        private_rules.check_untrained(self._module.root)  # only here does the model become the initial model

        store = None
        for round_ in self._rounds(membership):
            work = self._work
            assert work is not None, "this is rank 0"  # noqa: S101 - otherwise a bug
            store = KeptStateStore(membership.state_directory(round_, self._ranks), self._kept)
            self._restore_state(store, round_)
            self.load_global_model()
            self._send_notices()

            if round_.trains:
                yield from self._train_privately(store, round_, work)
            elif not work._defines_metrics:  # ``Site.work`` submits the initial model itself
                self._submit_size(work)

        self.load_global_model()
        if store is not None:
            store.remove_all()

    def _count_training_samples(self, _: ScriptArguments) -> int:
        """Return 0: each grant has the noisy number, which only the ledger may give."""
        return 0

    def _check_work(self, work: Work) -> None:
        """Accept all work: a process with a ledger gets only that of its own study."""

    def _submit_size(self, work: Work) -> None:
        if not isinstance(work, FinalWork) and (grant := self._begin(work)):
            private_rounds.submit(work, grant, {})
        if work.kind == FINAL_EVALUATION:  # afterwards, so that neither its time nor a crash delays the answer
            title = "the trained model" if is_simulated() else "the final model"  # a trial has only one round
            self._evaluate_locally(work, title)

    def _train_privately(self, store: KeptStateStore, round_: Round, work: Work) -> Iterator[int]:
        is_before_probe = is_simulated() and round_.number == 1  # evaluate would fill the state that is searched for
        if not is_before_probe:
            self._evaluate_locally(work, f"the global model before round {round_.number}")
        if self._must_end(0.0):
            return
        if self._begin(work, is_inquiry=True) is None:
            return
        if Placeholder.is_used:
            raise OperatorError("the budget was spent when the script planned its steps, so it must start again")
        self._add_dataset_warnings()

        attempt = PrivateRound(
            self._module,
            self._keep,
            functools.partial(private_rounds.begin, work),
            self._notices,
            epochs=round_.epochs,
            batch_size=work.study["training"]["batch_size"],
        )
        epochs = self._schedule.of_round(round_)
        for done, epoch in enumerate(epochs):
            if done and self._must_end(done / len(epochs)):
                return
            with attempt.epoch():
                yield epoch
            self._named_modules = attempt.named_modules
            self._module.root.zero_grad()  # those of the script's own ``backward`` have no noise, and must not be kept

        # Saved first, because the node does not ask again for a round whose update it has.
        store.save(round_.number)
        self._send_notices()
        try:
            private_rounds.submit(work, attempt.grant, self._module.state_dict())
        except OperatorError:  # such as NaN weights, with which the optimizer's state would spoil all later rounds
            store.remove(round_.number)
            raise
        self._state_round = round_.number

    def _begin(self, work: Work, *, is_inquiry: bool = False) -> Grant | None:
        """Fail the work and return None if the ledger refuses. An exit would only make the trainer start the script."""
        try:
            return private_rounds.begin(work, is_inquiry=is_inquiry)
        except PrivacyError as error:
            work.fail(str(error), "privacy")
        except OperatorError as error:
            work.fail(error)
        return None

    def _evaluate_locally(self, work: Work, title: str) -> None:
        """Show the metrics at this site. A failure must not show elsewhere, since crafted weights can cause one."""
        is_trial = is_simulated() and not self._has_evaluated
        self._has_evaluated = True

        with self._undoing_changes():
            try:
                self._show(self._evaluator.run(), work, title)
            except (Exception, SystemExit) as error:  # a script may raise anything
                if is_trial:
                    raise
                log.warning("evaluate has failed", exc_info=True)
                advice = error if isinstance(error, OperatorError) else "see the script's log"
                self._notices.add(
                    "evaluate-failed",
                    f"evaluate has failed with {type(error).__name__}, so this site lacks its own metrics of {title}. "
                    f"Training continues; {advice}",
                )
        self._send_notices()

    def _show(self, evaluation: Evaluation, work: Work, title: str) -> None:
        if metrics := evaluation.metrics:
            print_line(f"{title}, at this site only: {evaluation}")
            private_rounds.report_locally(work, metrics, self._evaluator.samples)

    @contextlib.contextmanager
    def _undoing_changes(self) -> Iterator[None]:
        """Undo the block's changes to whatever training uses. A refusal would reveal that there was one."""
        root = self._module.root
        snapshot = ModuleSnapshot(root, *self._named_modules, *private_rules.find_modules(self._evaluate))
        trainable = [(parameter, parameter.requires_grad) for parameter in root.parameters()]
        kept = b"".join(self._kept.encode())
        try:
            with torch.set_grad_enabled(torch.is_grad_enabled()):
                yield
        finally:
            snapshot.restore()
            for parameter, requires_grad in trainable:
                parameter.requires_grad_(requires_grad)
            self._kept.load(self._kept.decode(memoryview(kept)))
            root.zero_grad()


def _check_arguments(arguments: ScriptArguments, schedule: Schedule) -> None:
    if arguments.train_samples is not None or arguments.val_samples is not None:
        raise refuse("train_samples= or val_samples=", "a private script never holds its dataset", UPGRADE_STEP)

    script = schedule.describe()
    if script.counts_steps:
        raise refuse("steps=", "the ledger plans them", "count epochs")
    if script.personal_epochs:
        raise refuse("personal_epochs", "no budget covers them", "fine-tune the exported model at the site instead")
    if arguments.local:
        raise refuse("local=", "the guarantee covers one model that all sites share", "share all layers")
    if arguments.after_load:
        raise refuse("after_load=", "no noise covers what it changes", "train the model's own parameters")
    if arguments.shared:
        raise refuse("shared=", "no noise covers what changes a frozen parameter", "leave frozen parameters unchanged")
    if arguments.same:
        raise refuse("same=", "all members would get a hash of values from the data", "write them into the script")
