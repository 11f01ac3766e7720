# One site of a cluster (docs/containers.md). config/ beside this file is its /etc/p2pfl-node, data/ what it trains on.
x-hardened: &hardened
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  # With SELinux, a container reaches another one's socket only at the same level.
  security_opt: [no-new-privileges, "label=level:s0:c700,c701"]

services:
  # Keys and network. It sees no data, and can't write what the operator has approved.
  node:
    <<: *hardened
    image: localhost/p2pfl-node
    network_mode: host
    restart: always
    stop_grace_period: 20s
    healthcheck:
      test: [CMD, p2pfl-node, status]
    volumes:
      - ./config:/etc/p2pfl-node:ro,z
      - state:/var/lib/p2pfl-node
      - socket:/var/lib/p2pfl-node/site

  # Data and PyTorch. It has neither keys nor a network.
  trainer:
    <<: *hardened
    image: localhost/p2pfl-trainer
    network_mode: none
    init: true
    # The workers of a DataLoader pass batches through /dev/shm, which has 64 MB by default. Only what is used takes memory.
    shm_size: 2gb
    restart: always
    stop_grace_period: 30s
    volumes:
      - ./config/node.toml:/etc/p2pfl-node/node.toml:ro,z
      - ./config/approved:/etc/p2pfl-node/approved:ro,z
      - ./data:/var/lib/p2pfl-trainer:z
      - socket:/var/lib/p2pfl-node/site:ro

  # What the operator types: `podman-compose run --rm -T operator status`. It starts with no other service.
  operator:
    <<: *hardened
    image: localhost/p2pfl-node
    profiles: [operator]
    network_mode: none
    entrypoint: [p2pfl-node]
    volumes:
      - ./config:/etc/p2pfl-node:z
      - state:/var/lib/p2pfl-node

volumes:
  state:
  socket:
