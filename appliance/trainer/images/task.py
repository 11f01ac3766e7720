"""The built-in task ``image-classification``."""

import copy
from pathlib import Path

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.protocol.settings import IMAGE_TASK, Data, TaskSettings
from appliance.tables.read_mode import ReadMode
from appliance.task_types.image_options import ImageOptions, parse_image_options
from appliance.trainer.images.dataset import StoredImages, Transform, load_datasets
from appliance.trainer.images.network import build_network
from appliance.trainer.task import Rows, Task
from appliance.trainer.vision import declare_operators

_IMAGENET_MEAN = (0.485, 0.456, 0.406)
_IMAGENET_STD = (0.229, 0.224, 0.225)


class ImageClassification(Task):
    """Classifies images with one of torchvision's models. Without data, it serves for prediction."""

    name = IMAGE_TASK
    training: StoredImages
    held_out: StoredImages

    def __init__(
        self,
        settings: TaskSettings,
        code_dir: Path | None,
        data: Data | None = None,
        mode: ReadMode = ReadMode.INFERRED,
        *,
        by_person: bool = False,
    ) -> None:
        """``code_dir`` has the file of pretrained weights, which the caller has verified. Raises OperatorError."""
        self._is_private = mode is not ReadMode.INFERRED
        options = parse_image_options(settings)
        self.options = options
        self.class_names = options.classes
        self.classes = len(options.classes)
        self.study_threshold = options.threshold or None

        self._weights: Path | None = None
        if code_dir and options.weights:
            self._weights = code_dir / options.weights

        self._has_validation_directory = data is not None and data.held_out is not None
        if data is None:
            no_images = StoredImages((), options)
            super().__init__(no_images, no_images, shard=0)
        else:
            datasets = load_datasets(data, options, _augmentation(options), mode, by_person=by_person)
            super().__init__(datasets.training, datasets.validation, shard=data.shard)
            self.notes = datasets.notes
            self.identity = datasets.identity

    def network(self) -> nn.Module:
        """Return the study's architecture."""
        network = build_network(self.options, self._weights)
        has_batch_norm = any(isinstance(layer, nn.BatchNorm2d) for layer in network.modules())
        if self._is_private and has_batch_norm and self.options.batch_norm != "frozen":
            raise OperatorError(
                f"task.options.architecture: {self.options.architecture} has BatchNorm, which mixes samples; with "
                'privacy.epsilon use pretrained weights and batch_norm = "frozen", or an architecture without '
                "BatchNorm, such as convnext_tiny, vit_b_32 or squeezenet1_1"
            )
        return network

    def inputs(self, features: Tensor) -> Tensor:
        """Standardize the channels as for ImageNet, which pretrained weights expect."""
        mean = torch.tensor(_IMAGENET_MEAN, device=features.device)
        std = torch.tensor(_IMAGENET_STD, device=features.device)
        return (features - mean[:, None, None]) / std[:, None, None]

    def sample_ids(self, dataset: Rows) -> list[str] | None:
        """Identify the images, so that a later study does not validate a model on images that trained it."""
        return dataset.sample_ids() if isinstance(dataset, StoredImages) else None

    def with_all_rows_held_out(self) -> Task:
        """Return a task that evaluates on all images, or on the site's validation directory if it has one."""
        task = copy.copy(self)
        if not self._has_validation_directory:
            task.held_out = self.held_out.with_images([*self.training.images, *self.held_out.images])
        return task


def _augmentation(options: ImageOptions) -> Transform | None:
    """Return the transforms of ``options.augment`` in sequence, or None if the study lists none."""
    declare_operators()
    from torchvision import transforms  # noqa: PLC0415 - after declare_operators

    known = {
        "crop": transforms.RandomResizedCrop(options.size, scale=(0.7, 1.0)),
        "flip": transforms.RandomHorizontalFlip(),
        "vertical-flip": transforms.RandomVerticalFlip(),
        "rotate": transforms.RandomRotation(degrees=15, interpolation=transforms.InterpolationMode.BILINEAR),
        "color": transforms.ColorJitter(brightness=0.2, contrast=0.2, saturation=0.2),
    }
    if not options.augment:
        return None
    composed: Transform = transforms.Compose([known[name] for name in options.augment])
    return composed
