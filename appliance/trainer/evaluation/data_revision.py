"""Counts the changes of a site's rows during one start of a study. Another order of the same rows is no change."""

import numpy as np
from msgspec import Struct

from appliance.common.ids import Digest, compute_digest
from appliance.trainer.evaluation.key_arrays import Keys, decode_keys, encode_keys, is_beyond


class DataRevision(Struct, frozen=True, kw_only=True):
    """A site's two sets, and how often they have changed. The keys and digests must not leave the site.

    Attributes:
        rows: the number of changes of either set.
        validation: the number of changes of the validation set.
        added, removed: the rows that appeared and vanished in the latest change. An edited row counts in both.
        training_keys, validation_keys: a key for the values of each sample, sorted.
    """

    rows: int = 0
    validation: int = 0
    added: int = 0
    removed: int = 0
    training_keys: bytes = b""
    validation_keys: bytes = b""

    @classmethod
    def first(cls, training: Keys, validation: Keys) -> "DataRevision":
        """Return the revision of sets that have never changed."""
        return cls(training_keys=encode_keys(np.sort(training)), validation_keys=encode_keys(np.sort(validation)))

    @property
    def rows_digest(self) -> Digest:
        """A digest of both sets."""
        return compute_digest(self.validation_digest.encode() + self.training_keys)

    @property
    def validation_digest(self) -> Digest:
        return compute_digest(self.validation_keys)

    def after(self, previous: "DataRevision") -> "DataRevision":
        """Return the revision that these sets have if they replace the sets of ``previous``."""
        has_same_validation = self.validation_keys == previous.validation_keys
        if has_same_validation and self.training_keys == previous.training_keys:
            return previous

        validation_changes = previous.validation
        if not has_same_validation:
            validation_changes += 1

        keys = decode_keys(self.training_keys + self.validation_keys)
        previous_keys = decode_keys(previous.training_keys + previous.validation_keys)
        return DataRevision(
            rows=previous.rows + 1,
            validation=validation_changes,
            added=int(is_beyond(keys, previous_keys).sum()),
            removed=int(is_beyond(previous_keys, keys).sum()),
            training_keys=self.training_keys,
            validation_keys=self.validation_keys,
        )
