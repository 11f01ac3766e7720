"""Runs a script in a study whose other site is a function, so that the global model differs from the script's own."""

import safetensors.torch

from tests.unit.site.one_site_study import OneSiteStudy


class TwoSiteStudy(OneSiteStudy):
    """``other`` returns the tensors in which the other site's update differs, given this site's update."""

    def __init__(self, folder, rounds, other, **arguments):
        super().__init__(folder, rounds, **arguments)
        self._other = other

    def _aggregate(self, _round, update):
        own = safetensors.torch.load(bytes(update))
        other = own | self._other(own)
        return safetensors.torch.save({name: (own[name] + other[name]) / 2 for name in own})
