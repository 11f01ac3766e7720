"""The built-in task ``image-classification``."""

import copy
from pathlib import Path

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.config.image_options import ImageOptions, parse_image_options
from appliance.protocol.settings import IMAGE_TASK, Data, TaskSettings
from appliance.tables.read_mode import ReadMode
from appliance.trainer.images.dataset import StoredImages, Transform, load_datasets
from appliance.trainer.images.network import build_network
from appliance.trainer.task import Rows, Task
from appliance.trainer.vision import declare_operators

_IMAGENET_MEAN, _IMAGENET_STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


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
    ) -> None:
        """``code_dir`` has the file of pretrained weights, which the caller has verified. Raises OperatorError."""
        self._is_private = mode is not ReadMode.INFERRED
        self.options = options = parse_image_options(settings, is_private=self._is_private)
        self.class_names, self.classes = options.classes, len(options.classes)
        self._weights = code_dir / options.weights if code_dir and options.weights else None
        self._has_validation_directory = data is not None and data.held_out is not None
        training = validation = StoredImages((), options)
        if data is not None:
            training, validation, self.notes = load_datasets(data, options, _augmentation(options), mode)
        super().__init__(training, validation, shard=data.shard if data else 0)

    def network(self) -> nn.Module:
        """Return the study's architecture."""
        network = build_network(self.options, self._weights)
        if self._is_private and any(isinstance(layer, nn.BatchNorm2d) for layer in network.modules()):
            raise OperatorError(
                f"task.options.architecture: {self.options.architecture} has BatchNorm, which mixes samples; with "
                "privacy.epsilon use one without, such as convnext_tiny, vit_b_32 or squeezenet1_1"
            )
        return network

    def inputs(self, features: Tensor) -> Tensor:
        """Standardize the channels as for ImageNet, which pretrained weights expect."""
        mean, std = (torch.tensor(each, device=features.device) for each in (_IMAGENET_MEAN, _IMAGENET_STD))
        return (features - mean[:, None, None]) / std[:, None, None]

    def sample_ids(self, dataset: Rows) -> list[str] | None:
        """Identify the images, so that none that trained a model validates a later study."""
        return dataset.sample_ids() if isinstance(dataset, StoredImages) else None

    def with_all_rows_held_out(self) -> Task:
        """Return a task that evaluates on all images, or on the site's validation directory if it has one."""
        task = copy.copy(self)
        if not self._has_validation_directory:
            task.held_out = StoredImages([*self.training.images, *self.held_out.images], self.options)
        return task


def _augmentation(options: ImageOptions) -> Transform | None:
    declare_operators()
    from torchvision import transforms  # noqa: PLC0415 - after declare_operators

    known = {
        "crop": transforms.RandomResizedCrop(options.size, scale=(0.7, 1.0)),
        "flip": transforms.RandomHorizontalFlip(),
        "vertical-flip": transforms.RandomVerticalFlip(),
        "rotate": transforms.RandomRotation(15, transforms.InterpolationMode.BILINEAR),
        "color": transforms.ColorJitter(brightness=0.2, contrast=0.2, saturation=0.2),
    }
    return transforms.Compose([known[name] for name in options.augment]) if options.augment else None
