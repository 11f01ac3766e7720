"""The rounds of protocol 1, which a cluster with that protocol uses until ``member finalize``.

- ``encoding``: its arithmetic of secure aggregation, without range agreement, wide integers or site reports.
- ``wide_integers``: the digits in which that encoding adds statistics.
- ``jobs``: uses that encoding for the cohorts and sums of protocol 1.
- ``pushed_updates``: members send their masked updates to the leader, which adds them. There are no shards.
- ``model_requests``: a node asks one peer for a model, and receives it whole in an envelope.
- ``rollbacks``: a study returns to an earlier model if a site of its cohort is gone.
- ``repeated_models``: tells ``status`` that a model can't be committed because it equals an earlier one.

A running cluster changes its protocol, so each class here decides for each round or request, and leaves later protocols
to the code that it extends. Only the node's wiring and dispatcher choose these classes.
"""
