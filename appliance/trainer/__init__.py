"""The trainer process: built-in tasks, training, evaluation, privacy, exports, and the running of scripts."""
