"""Writes three directories, hospital0 to hospital2, with small NIfTI scans of a round organ and their labels."""

from pathlib import Path

import nibabel
import numpy as np

rng = np.random.default_rng(0)


def write_scans(directory, count, contrast):
    (directory / "images").mkdir(parents=True, exist_ok=True)
    (directory / "labels").mkdir(exist_ok=True)
    for index in range(count):
        shape = rng.integers(18, 24, 3)
        centre = shape / 2 + rng.uniform(-3, 3, 3)
        voxels = np.moveaxis(np.indices(shape), 0, -1)
        is_organ = np.linalg.norm(voxels - centre, axis=-1) < rng.uniform(4, 7)
        image = contrast * is_organ + rng.normal(0, 40, shape)

        name = f"scan{index}.nii.gz"
        nibabel.save(nibabel.Nifti1Image(image.astype(np.int16), np.eye(4)), directory / "images" / name)
        nibabel.save(nibabel.Nifti1Image(is_organ.astype(np.uint8), np.eye(4)), directory / "labels" / name)


for hospital, (training, validation, contrast) in enumerate([(16, 6, 100), (12, 5, 85), (10, 3, 70)]):
    write_scans(Path(f"hospital{hospital}", "training"), training, contrast)
    write_scans(Path(f"hospital{hospital}", "validation"), validation, contrast)
