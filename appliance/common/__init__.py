"""Shared value types and utilities: ids, settings, model metadata, errors. Imports no other ``appliance`` package."""
