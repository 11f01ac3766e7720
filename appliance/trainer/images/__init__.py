"""The built-in task for directories of images, with one subdirectory for each class."""
