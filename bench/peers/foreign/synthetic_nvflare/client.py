"""A site's script for NVFlare's Client API. It returns each model with a small change."""

import nvflare.client as flare

from bench.peers.foreign.synthetic_model import SAMPLES, add_noise

if __name__ == "__main__":
    flare.init()
    while flare.is_running():
        base = flare.receive().params
        weights = dict(zip(base, add_noise(base.values()), strict=True))
        flare.send(flare.FLModel(params=weights, meta={"NUM_STEPS_CURRENT_ROUND": SAMPLES}))
