galaxy_info:
  author: p2pfl-node
  description: A node of a peer-to-peer federated learning cluster without a central server
  license: Apache-2.0
  min_ansible_version: "2.16"
  platforms:
    - name: EL
      versions:
        - "8"
        - "9"
dependencies: []
