"""What is committed about studies, and when they end."""

from tests.mutations.mutation import Mutation

STUDIES_FILE = "appliance/rounds/studies.py"
SUMS = "appliance/aggregation/sums.py"
COLLECTED = "appliance/rounds/collected.py"

STUDIES = (
    Mutation(
        "a request is done twice",
        STUDIES_FILE,
        "return request in self.answers or 0 <",
        "return 0 <",
        "a study that was deleted meanwhile is started again, because its answer got lost",
    ),
    Mutation(
        "an approval of another study counts",
        STUDIES_FILE,
        "        if found.digest != change.digest:\n",
        "        if found.digest != change.digest and not change.approves:\n",
        "a site trains with settings that its operator never saw (invariant 11)",
    ),
    Mutation(
        "a tally makes a version",
        COLLECTED,
        "head.version + (0 if self.is_tally else 1)",
        "head.version + 1",
        "no node takes it in, and the study never ends",
    ),
    Mutation(
        "a deleted study's model is added",
        STUDIES_FILE,
        "        if model.version == 0 and model.digest != found.first.digest:\n",
        "        if model.version == 0 and not found.first.digest:\n",
        "a new study of the same name begins with the model of the old one",
    ),
    Mutation(
        "a study trains beyond its last round",
        STUDIES_FILE,
        "trained >= rounds.last:",
        "trained > rounds.last:",
        "the sites compute for longer than they have approved",
    ),
    Mutation(
        "sums of columns count as a training",
        STUDIES_FILE,
        "head.version - self.describes",
        "head.version",
        "a study of tables trains a round less than it says",
    ),
    Mutation(
        "a model without a scale is trained",
        STUDIES_FILE,
        "head.digest == state.first.digest and",
        "head.version == 0 and",
        "after a rollback to the first model each site's numbers enter the network as they are",
    ),
    Mutation(
        "few rows are told",
        SUMS,
        "    if len(known) < LEAST_ROWS:\n",
        "    if not len(known):\n",
        "whoever reads a site's sums knows a row of it (invariant 11)",
    ),
    Mutation(
        "any sums are taken",
        SUMS,
        "abs(total) <= most",
        "abs(total) <= most * _FARTHEST",
        "one member's sums make a model infinite, and no site can train on it",
    ),
)
