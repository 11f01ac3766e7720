"""The site API's client and types, with which a trainer or a script gets work from its node and submits results."""

from appliance.site.client import Site

__all__ = ["Site"]
