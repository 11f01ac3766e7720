"""The site API, through which a trainer gets work from its node and submits results."""

from appliance.site.client import Site

__all__ = ["Site"]
