"""What a locked sum promises: one sum a round, and nobody sees a single update."""

from tests.mutations.mutation import Mutation

AGREEMENT = "appliance/exchange/secagg/masking.py"
CODE = "appliance/exchange/secagg/quantization.py"
KEEPING = "appliance/exchange/secagg/share_store.py"
OPENING = "appliance/exchange/secagg/unmasking.py"
ROSTERS = "appliance/exchange/secagg/cohort_validation.py"
STUDIES = "appliance/rounds/studies.py"
TAKING_PART = "appliance/node/handlers/secagg_participant.py"
WORK = "appliance/exchange/secagg/jobs.py"

SUMS = (
    Mutation(
        "one key masks two updates",
        AGREEMENT,
        "if not self.seed or not self.is_ready or self._is_used:",
        "if not self.seed or not self.is_ready:",
        "their difference can be read",
    ),
    Mutation(
        "a peer may change its key",
        AGREEMENT,
        "            if previous != keys:\n",
        "            if False:\n",
        "a member that was started again gets shares that it can't open",
    ),
    Mutation(
        "a second sum of a round is opened",
        KEEPING,
        "unmasked[0] > round_ or (unmasked[0] == round_ and base == self._state.base)",
        "unmasked[0] > round_",
        "the difference of two sums can be one update",
    ),
    Mutation(
        "one holder's word is enough",
        OPENING,
        "if count >= min(2, len(self.masked_sum.holders))",
        "if count",
        "a member that lies about its lock spoils the round",
    ),
    Mutation(
        "other sites are added up on a model that was summed before",
        STUDIES,
        "if state.cohorts.setdefault(masked_sum.base, masked_sum.members) != masked_sum.members:",
        "if False:",
        "the difference of both sums is what one site counts",
    ),
    Mutation(
        "a node signs for any model that is said to come of a sum",
        "appliance/validation/models.py",
        "    _require_equal(entry, expected)\n    wait_for(entry.digest in context",
        "    wait_for(entry.digest in context",
        "a leader has all sites train on a model of its own",
    ),
    Mutation(
        "a roster may have fewer members than the study needs",
        ROSTERS,
        "len(members) < needed or ",
        "",
        "a leader leaves out a site, and compares the sums with and without it",
    ),
    Mutation(
        "a roster of fewer voters is joined",
        ROSTERS,
        "if cohort.voters != tuple(sorted(view.voters)):",
        "if not cohort.voters:",
        "a leader chooses how many must help to open a sum",
    ),
    Mutation(
        "an update weighs as much as its site has rows",
        CODE,
        "min(round_down_count(samples), ",
        "min(samples, ",
        "a round without a site tells how many rows it has",
    ),
    Mutation(
        "a spoilt sum is a model",
        WORK,
        "if np.abs(delta).max() > CLIPPING_RANGE * (1 + 1e-3):",
        "if False:",
        "one member ruins the model of all",
    ),
)
