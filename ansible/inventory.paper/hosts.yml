# The design of Behera et al. on five machines. p2pfl-node demo --paper runs the same on one machine.
# Copy this directory, and enter the addresses, your login and the repository.
#
# Each machine trains on a fifth of the bundled digits. For MNIST, put its four uncompressed IDX files in
# /srv/mnist/MNIST/raw on each machine, readable by all users. Then change only the source of each host:
#   p2pfl_node_data: {digits: {source: mnist, path: /srv/mnist, shard: 0, shards: 5}}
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
  vars:
    # Your own login on the machines, with sudo.
    ansible_user: admin
    p2pfl_node_cluster: paper
    p2pfl_node_repository_url: https://packages.example.com/p2pfl-node
    # The public key that make repo wrote next to the packages. Verify its fingerprint once: gpg --show-keys FILE
    p2pfl_node_repository_key: RPM-GPG-KEY-p2pfl-node
    # raftos trusts every member, and the members can't change later.
    p2pfl_node_engine: raftos
    # The network and the exchange are in roles/p2pfl_node/files/paper.toml.
    p2pfl_node_study: paper.toml
    p2pfl_node_settings:
      # The leader resigns after a day.
      consensus: {period_s: 86400}
      # It keeps its RSA key until then. By default, it takes a new one every 16 rounds.
      envelopes: {key_rounds: 1000000}
