"""Mutations of secure aggregation, which must reveal one sum per round and no individual update."""

from tests.mutations.mutation import Mutation

MASKING = "appliance/exchange/secagg/masking.py"
QUANTIZATION = "appliance/exchange/secagg/quantization.py"
SHARE_STORE = "appliance/exchange/secagg/share_store.py"
UNMASKING = "appliance/exchange/secagg/unmasking.py"
COHORT_VALIDATION = "appliance/exchange/secagg/cohort_validation.py"
STUDIES = "appliance/rounds/study_state_machine.py"
JOBS = "appliance/exchange/secagg/jobs.py"

SECAGG = (
    Mutation(
        "mask reused",
        MASKING,
        "if not self.seed or not self.is_ready or self._is_used:",
        "if not self.seed or not self.is_ready:",
        "the difference between two updates is revealed",
    ),
    Mutation(
        "peer may change its keys",
        MASKING,
        "            if previous != keys:\n",
        "            if False:\n",
        "a restarted member gets shares that it cannot decrypt",
    ),
    Mutation(
        "second sum of a round unmasked",
        SHARE_STORE,
        "unmasked[0] > round_ or (unmasked[0] == round_ and base == self._state.base)",
        "unmasked[0] > round_",
        "the difference between two sums can reveal an update",
    ),
    Mutation(
        "seed commitment of one holder trusted",
        UNMASKING,
        "if count >= min(2, len(self.masked_sum.holders))",
        "if count",
        "a member that sends a false seed invalidates the round",
    ),
    Mutation(
        "another cohort summed on the same model",
        STUDIES,
        "if state.cohorts.setdefault(masked_sum.base, masked_sum.members) != masked_sum.members:",
        "if False:",
        "the difference between both sums reveals one site's statistics",
    ),
    Mutation(
        "model of a sum not verified",
        "appliance/validation/models.py",
        "    _require_equal(entry, expected)\n    wait_for(entry.digest in context",
        "    wait_for(entry.digest in context",
        "a leader makes all sites train on a model of its choice",
    ),
    Mutation(
        "cohort below the study's quorum",
        COHORT_VALIDATION,
        "len(members) < needed or ",
        "",
        "a leader excludes a site, and compares the sums with and without it",
    ),
    Mutation(
        "cohort with other voters joined",
        COHORT_VALIDATION,
        "if cohort.voters != tuple(sorted(view.voters)):",
        "if not cohort.voters:",
        "a leader chooses the unmasking threshold",
    ),
    Mutation(
        "sample count not rounded",
        QUANTIZATION,
        "min(round_down_count(samples), ",
        "min(samples, ",
        "a round without a site reveals its exact sample count",
    ),
    Mutation(
        "invalid sum accepted",
        JOBS,
        "if np.abs(delta).max() > CLIPPING_RANGE * (1 + 1e-3):",
        "if False:",
        "one member ruins the global model",
    ),
)
