"""Fraud detection demo on non-IID data: no bank has seen every fraud type, but the global model detects them all."""
