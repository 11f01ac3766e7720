"""Analyses: generators that run at every site, yield arrays, and receive their totals over all sites.

- ``interface``: what the author of an analysis uses.
- ``run``: steps through an analysis, at a site or without data.
- ``result``: the tables that an analysis returns.
- ``statistics``: the built-in analysis.
"""
