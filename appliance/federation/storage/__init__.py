"""Durable stores for models, the pending update, evaluations and this site's statistics."""
