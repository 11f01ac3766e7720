"""An NVFlare job whose sites train nothing, for ``bench.peers.exchange``."""
