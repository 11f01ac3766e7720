"""Mutations of secure aggregation, which must reveal one sum per round and no individual update."""

from tests.security.mutations.mutation import Mutation

MASKING = "appliance/federation/secagg/masking.py"
ENCODING = "appliance/federation/secagg/encoding.py"
DECODING = "appliance/federation/secagg/decoding.py"
RANGES = "appliance/federation/secagg/ranges.py"
SHARE_STORE = "appliance/federation/secagg/share_store.py"
UNMASKING = "appliance/federation/secagg/unmasking.py"
COHORT_VALIDATION = "appliance/federation/secagg/cohort_validation.py"
STUDIES = "appliance/federation/studies/state_machine.py"
JOBS = "appliance/federation/secagg/jobs.py"

SECAGG = (
    Mutation(
        "mask reused",
        MASKING,
        "not is_ready_member or self._has_created_masks",
        "not is_ready_member",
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
        "if released_round == round_ and base == self._state.base:",
        "if False:",
        "the difference between two sums can reveal an update",
    ),
    Mutation(
        "seed commitment of one holder trusted",
        UNMASKING,
        "if len(shares) < min_agreeing_holders:",
        "if False:",
        "a member that sends a false seed invalidates the round",
    ),
    Mutation(
        "another cohort summed on the same model",
        STUDIES,
        "if required is not None and required != masked_sum.members:",
        "if False:",
        "the difference between both sums reveals one site's statistics",
    ),
    Mutation(
        "model of a sum not verified",
        "appliance/federation/validation/models.py",
        "_require_equal(entry, expected)\n    wait_for(entry.digest",
        "wait_for(entry.digest",
        "a leader makes all sites train on a model of its choice",
    ),
    Mutation(
        "cohort below the study's quorum",
        COHORT_VALIDATION,
        "trainers < plan.updates_needed(sites) or ",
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
        ENCODING,
        "return update_weight(self.layout.plan.study, self._samples)",
        "return min(self._samples, self.layout.plan.study.aggregation.most_samples)",
        "a round without a site reveals its exact sample count",
    ),
    Mutation(
        "invalid sum accepted",
        DECODING,
        "max_total=scale + sites",
        "max_total=2 * (scale + sites)",
        "one member ruins the global model",
    ),
    Mutation(
        "checksum of quantized values ignored",
        "appliance/federation/secagg/quantization.py",
        "if _checksum(integers) != words[-1]:",
        "if False:",
        "garbage under the mask becomes the global model",
    ),
    Mutation(
        "norm of the sum not checked",
        DECODING,
        "    if reports:\n        _check_norms(",
        "    if False:\n        _check_norms(",
        "a member ignores its norm limit",
    ),
    Mutation(
        "ranges of the sum not capped",
        DECODING,
        " or is_too_coarse:",
        ":",
        "a member hides a large change in the allowance for rounding",
    ),
    Mutation(
        "masks not bound to the ranges",
        MASKING,
        'self._pairwise_keys(b"mask", binding)',
        'self._pairwise_keys(b"mask")',
        "a leader has all updates but one rounded to zero",
    ),
    Mutation(
        "range masks reused",
        MASKING,
        "        if self._has_masked_ranges:\n",
        "        if False:\n",
        "the difference of two range vectors reveals a site's levels",
    ),
    Mutation(
        "range words not random",
        RANGES,
        "np.where(is_reached, noise,",
        "np.where(is_reached, np.ones_like(noise),",
        "the sum reveals every member's level",
    ),
    Mutation(
        "update encoded with ranges that are too small",
        JOBS,
        "if ranges is not None and not encoder.fits(site, reports, ranges):",
        "if False:",
        "an update wraps around unnoticed",
    ),
    Mutation(
        "evaluation repeated without a site",
        JOBS,
        "with_evaluation=is_first_cohort",
        "with_evaluation=True",
        "the difference of two sums reveals the statistics of the site that left",
    ),
    Mutation(
        "altered site report accepted",
        COHORT_VALIDATION,
        "if view.update is None or announced_report != view.update.report:",
        "if False:",
        "a leader forges the sites' votes and norm limits",
    ),
    Mutation(
        "carries dropped",
        "appliance/aggregation/wide_ring.py",
        "words[1:] += carries[:-1]",
        "pass",
        "totals with negative terms are wrong",
    ),
    Mutation(
        "vote without f + 1 sites",
        "appliance/federation/studies/site_metrics.py",
        "max(votes_needed, max_faulty + 1)",
        "votes_needed",
        "f sites choose the best model",
    ),
)
