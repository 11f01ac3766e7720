# Copy this directory and edit it. A host's inventory name is its node name.
p2pfl_node:
  hosts:
    node1:
      ansible_host: 192.0.2.11
      p2pfl_node_data: {digits: {source: digits, shard: 0, shards: 5}}
    node2:
      ansible_host: 192.0.2.12
      p2pfl_node_data: {digits: {source: digits, shard: 1, shards: 5}}
    node3:
      ansible_host: 192.0.2.13
      p2pfl_node_data: {digits: {source: digits, shard: 2, shards: 5}}
    node4:
      ansible_host: 192.0.2.14
      p2pfl_node_data: {digits: {source: digits, shard: 3, shards: 5}}
    node5:
      ansible_host: 192.0.2.15
      p2pfl_node_data: {digits: {source: digits, shard: 4, shards: 5}}
    # A directory that a study's script reads: p2pfl_node_data: {letters: {path: /srv/letters}}
    # A node that joins the running cluster later (add_node.yml):
    # node6:
    #   ansible_host: 192.0.2.16
    #   p2pfl_node_join: true
    #   p2pfl_node_data: {digits: {source: digits, shard: 0, shards: 5}}
  vars:
    # Your own login on the machines, with sudo.
    ansible_user: admin
    p2pfl_node_cluster: example
    p2pfl_node_repository_url: https://packages.example.com/p2pfl-node
    # The public key that make repo wrote next to the packages. Verify its fingerprint once: gpg --show-keys FILE
    p2pfl_node_repository_key: RPM-GPG-KEY-p2pfl-node
    # The cluster's first study; by default it trains on the bundled digits. File format: docs/guides/studies.md
    # p2pfl_node_study: /home/admin/mortgages.toml
    # Sections of node.toml, the same on every node. Reference: docs/reference/configuration.md
    p2pfl_node_settings:
      consensus: {period_s: 86400}
