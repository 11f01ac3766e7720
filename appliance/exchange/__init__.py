"""The two protocols by which a round's updates reach the aggregator, selected by ``privacy.exchange``.

With ``sealed``, each update is encrypted ("sealed") to the aggregator's public key and sent anonymously. With
``secagg`` (secure aggregation, configured as ``sum``), the aggregator learns only the sum of the updates.

Each implements ``UpdateCollector`` for the aggregator and ``UpdateSubmitter`` for participants (see
``appliance.rounds.exchange_interfaces``). ``aggregator_jobs`` and ``participant_jobs`` hold the blocking work of the
two roles.
"""
