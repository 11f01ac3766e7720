"""The built-in PyTorch trainer: tasks, data loading, local training, evaluation and differential privacy."""
