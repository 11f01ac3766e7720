"""``python -m p2pfl_node``: runs the CLI when ``p2pfl-node`` is not on the PATH."""

from appliance.cli.main import main

main()
