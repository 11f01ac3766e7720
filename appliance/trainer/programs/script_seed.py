"""Chooses the seed with which a study's script starts."""

import hashlib
import re

from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.system.study_seed import SEED_VARIABLE

_USE_OF_FEDERATE = re.compile(r"^[^#\n]*\bfederate(_trainer)?(\(| as )", re.MULTILINE)


def seed_variables(study: Study, bundle: Bundle) -> dict[str, str]:
    """Return the variable that seeds a script with ``federate``; nothing for another program.

    Only ``federate`` replaces the seed in all ranks. Another program could draw its privacy noise from it.
    """
    adds_own_noise = study.privacy.epsilon is not None and not study.is_private_script
    sources = [content for name, content in bundle.files.items() if name.endswith(".py")]
    if adds_own_noise or not any(map(_USE_OF_FEDERATE.search, sources)):
        return {}

    # No amendment changes this key. It is hashed, so that the result differs from a seed that the script sets itself.
    digest = hashlib.sha256(f"p2pfl script seed {study.training.seed}".encode()).digest()
    return {SEED_VARIABLE: str(int.from_bytes(digest[:4]))}
