"""The keys of all samples that a task has loaded, in one form for tables, images and plug-ins."""

from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from appliance.protocol.settings import Data
from appliance.trainer.datasets.rearrangement import Rearrangeable, can_join
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.evaluation.key_arrays import Keys, is_beyond, is_in
from appliance.trainer.evaluation.sample_identity import SampleIdentity, SampleKeys
from appliance.trainer.evaluation.sample_keys import content_keys, find_keys, id_keys
from appliance.trainer.task import Rows, Samples, Task

Mask = NDArray[np.bool_]


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedSamples:
    """A task's training set, then its validation set, then the samples that this site does not use, as in other shards.

    Attributes:
        contents: the keys of ``find_keys``, which every record has.
        rows, groups: see ``SampleKeys``.
        values: for this site's own samples, keys that change with a sample's features or target.
        is_held_out: the samples that the study's split puts into a validation set.
        can_move: whether a sample can change from one set to the other.
        has_ids: whether ``contents`` come from ``Task.sample_ids``, so that equal keys are no coincidence.
        rarest_share: the rarest class's share of the samples; 1 if their classes are unknown, as in a regression.
    """

    identity: SampleIdentity
    contents: Keys
    rows: Keys
    groups: Keys | None
    values: Keys
    is_held_out: Mask
    can_move: bool
    has_ids: bool
    rarest_share: float

    @classmethod
    def to_predict(
        cls, identity: SampleIdentity, contents: Keys, classes: NDArray[np.int64], *, has_ids: bool
    ) -> "LoadedSamples":
        """Return the labelled samples of a prediction, which are all in ``identity.validation``."""
        return cls(
            identity=identity,
            contents=contents,
            rows=identity.validation.rows,
            groups=identity.validation.groups,
            values=contents,
            is_held_out=np.ones(len(contents), np.bool_),
            can_move=False,
            has_ids=has_ids,
            rarest_share=_rarest_share(classes),
        )

    @property
    def members(self) -> Keys:
        """Keys of the samples' contents together with their groups."""
        if self.groups is None:
            return self.contents
        return self.contents ^ self.groups

    @property
    def table_contents(self) -> Keys:
        """``contents``, and those of the rows outside the cohort."""
        outside = self.identity.outside_cohort
        if outside is None:
            return self.contents
        return np.concatenate([self.contents, outside.rows])

    @property
    def table_groups(self) -> Keys:
        """The groups of ``table_contents``; zeros without groups."""
        outside = self.identity.outside_cohort
        if self.groups is None:
            return np.zeros_like(self.table_contents)
        if outside is None or outside.groups is None:
            return self.groups
        return np.concatenate([self.groups, outside.groups])

    def own(self, mask: Mask) -> Mask:
        """Return the part of a mask that covers this site's two sets."""
        return mask[: len(self.values)]

    def whole_groups(self, mask: Mask) -> Mask:
        """Return a mask of the samples whose whole group is in ``mask``."""
        if self.groups is None:
            return mask
        return ~is_in(self.groups, self.groups[~mask])


def identify_samples(task: Task, data: Data) -> LoadedSamples | None:
    """Return the keys of a task's samples, or None if the samples can't be identified."""
    validation = find_keys(task, task.held_out)
    if validation is None:
        return None
    training = find_keys(task, task.training)
    if training is None:
        return None

    identity = getattr(task, "identity", None)
    if not isinstance(identity, SampleIdentity):
        identity = SampleIdentity(
            training=SampleKeys(rows=training, groups=_group_keys(task.training)),
            validation=SampleKeys(rows=validation, groups=_group_keys(task.held_out)),
        )

    parts = [identity.training, identity.validation]
    contents = [training, validation]
    sides = [False, True]
    for other, is_held_out in ((identity.other_training, False), (identity.other_validation, True)):
        if other is not None:
            parts.append(other)
            contents.append(other.rows if other.contents is None else other.contents)
            sides.append(is_held_out)

    groups = [part.groups for part in parts if part.groups is not None]
    values = [_value_keys(task, task.training, training), _value_keys(task, task.held_out, validation)]
    has_validation_file = identity.has_validation_file or data.held_out is not None
    return LoadedSamples(
        identity=identity,
        contents=np.concatenate(contents),
        rows=np.concatenate([part.rows for part in parts]),
        groups=np.concatenate(groups) if len(groups) == len(parts) else None,
        values=np.concatenate(values),
        is_held_out=np.repeat(sides, [len(keys) for keys in contents]),
        can_move=not has_validation_file and can_join(task.training, task.held_out),
        has_ids=task.sample_ids(task.held_out) is not None,
        rarest_share=_rarest_share(
            np.concatenate([find_classes(task, task.training), find_classes(task, task.held_out)])
        ),
    )


def find_classes(task: Task, dataset: Rows) -> NDArray[np.int64]:
    """Return each sample's class; empty unless the classes are known without reading the samples."""
    if isinstance(dataset, Rearrangeable):
        return np.array(dataset.class_indices(), np.int64)
    if (
        task.classes
        and isinstance(dataset, Samples)
        and isinstance(dataset.targets, Tensor)
        and dataset.targets.ndim == 1
    ):
        return dataset.targets.long().cpu().numpy()
    return np.empty(0, np.int64)


def _rarest_share(classes: NDArray[np.int64]) -> float:
    if not len(classes):
        return 1.0
    _, counts = np.unique(classes, return_counts=True)
    return int(counts.min()) / len(classes)


def for_validation_only(samples: LoadedSamples, task: Task) -> LoadedSamples | None:
    """Return the samples of a task that ``with_all_rows_held_out`` has returned, given its samples before the call."""
    keys = find_keys(task, task.held_out)
    if keys is None:
        return None

    end = len(samples.values)
    for start in (0, count_samples(task.training)):
        if np.array_equal(keys, samples.contents[start:end]):
            is_held_out = samples.is_held_out.copy()
            is_held_out[start:end] = True
            return replace(samples, is_held_out=is_held_out, can_move=False)

    # A plug-in has chosen other samples, or another order.
    unused = samples.contents[is_beyond(samples.contents, keys)]
    contents = np.concatenate([keys, unused])
    return replace(
        samples,
        identity=replace(samples.identity, columns=()),
        contents=contents,
        rows=contents,
        groups=None,
        values=_value_keys(task, task.held_out, keys),
        is_held_out=np.arange(len(contents)) < len(keys),
        can_move=False,
    )


def _group_keys(dataset: Rows) -> Keys | None:
    """Return the groups of a plug-in's dataset from ``read_images``; None unless every sample has one."""
    if not isinstance(dataset, Rearrangeable):
        return None
    names = dataset.group_names()
    return id_keys(names) if all(names) else None


def _value_keys(task: Task, dataset: Rows, keys: Keys) -> Keys:
    """Return keys that also show the edit of a sample that keeps its ID, as far as that needs no reading."""
    if isinstance(dataset, Rearrangeable):
        return keys + np.array(dataset.class_indices(), np.uint64)
    if isinstance(dataset, Samples) and task.sample_ids(dataset) is not None:
        return content_keys(dataset)
    return keys
