"""Signed audit evidence of how a study's models were produced. It can be verified offline, years later."""
