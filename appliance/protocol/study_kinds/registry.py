"""The list of all kinds of study."""

from appliance.protocol.study_kinds.analysis import ANALYSIS
from appliance.protocol.study_kinds.training import TRAINING

DEFAULT_KIND = TRAINING
"""The kind of a study without ``task.kind``."""
NAMED_KINDS = {kind.name: kind for kind in (ANALYSIS,)}
"""The other kinds, by their value of ``task.kind``."""
