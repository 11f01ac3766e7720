"""``p2pfl-node study``: the commands that draft, start, review, approve and follow studies."""
