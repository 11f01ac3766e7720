"""Proposals: studies that wait at their own node until this site approves them."""
