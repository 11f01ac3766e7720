"""The built-in task for images, whose classes come from subdirectories or a table."""
