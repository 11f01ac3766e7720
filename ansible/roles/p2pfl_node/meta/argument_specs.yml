argument_specs:
  main:
    short_description: Install, configure and start one node of a cluster
    description:
      - All hosts of the group C(p2pfl_node) make one cluster. A host's name is its node's name.
    options:
      p2pfl_node_cluster: &cluster
        type: str
        required: true
        description: The cluster's name, which is in every certificate.
      p2pfl_node_repository_url: &repository_url
        type: str
        required: true
        description: Where the machines find the signed dnf repository that C(make repo) made.
      p2pfl_node_repository_key: &repository_key
        type: path
        required: true
        description: On the control machine, the public key that signed it. No other key is accepted.
      p2pfl_node_address:
        type: str
        default: "{{ ansible_host | default(inventory_hostname) }}"
        description: The IP address at which the other nodes reach this one.
      p2pfl_node_join:
        type: bool
        default: false
        description: True for a node that was not there when the cluster began; see add_node.yml. It may stay true.
      p2pfl_node_settings:
        type: dict
        default: {}
        description: Tables of node.toml and their keys, for all nodes alike, such as C(consensus) and C(period_s).
      p2pfl_node_data:
        type: dict
        default: {digits: {source: digits}}
        description:
          - What studies call this node's data, and for each name where it lies; for each node its own.
          - The user p2pfl-trainer must be able to read each C(path).
      p2pfl_node_accept:
        type: str
        choices: [all, ask]
        default: all
        description:
          - Which studies may use the data of these machines. Whoever has them all in one inventory speaks for all of them,
            so the default is C(all).
          - With C(ask), somebody approves each study on each machine, and starts the first one, too.
      p2pfl_node_study:
        type: path
        default: study.toml
        description:
          - On the control machine, the file of the study that a new cluster begins with. The role's own trains on the digits.
          - It counts once. Start later studies by C(p2pfl-node study start), on any node.
      p2pfl_node_version: &version
        type: str
        default: ""
        description: The version to install, or to upgrade to; the newest one if empty.
      p2pfl_node_python_version:
        type: str
        default: "3.11"
        choices: ["3.11", "3.12"]
        description: The Python that the repository's packages were built for, by C(build-rpm --python).
      p2pfl_node_require_time_sync:
        type: bool
        default: true
        description: Whether a machine whose clock is not synchronised is refused.
      p2pfl_node_require_ping:
        type: bool
        default: true
        description: Whether a machine that can't ping the others is refused. Switch it off where ICMP is filtered.
      p2pfl_node_control_command: &control_command
        type: str
        default: p2pfl-node
        description: On the control machine, the command p2pfl-node, which keeps the cluster's authority.
      p2pfl_node_control_folder: &control_folder
        type: path
        default: "~/p2pfl-node/{{ p2pfl_node_cluster }}"
        description: On the control machine, where the authority's key (C(ca)) and backups are kept. Back it up yourself.
  restart:
    short_description: Restart one node while the whole cluster is healthy, and wait until it is again
    options: {}
  restart_if_configured:
    short_description: The same, if node.toml is newer than the running process
    options: {}
  upgrade:
    short_description: Upgrade one node while the whole cluster is healthy, and wait until it is again
    options:
      p2pfl_node_version: *version
  finalize:
    short_description: Finalize the upgrade, if p2pfl_node_finalize asks for it
    options:
      p2pfl_node_finalize:
        type: bool
        default: false
        description:
          - Whether rolling_upgrade.yml ends with C(p2pfl-node member finalize), which turns on the new version's rules.
          - This is irreversible. Afterwards no node can go back to the former version.
  let_in:
    short_description: Have the leader add all nodes with p2pfl_node_join that are no members yet
    options: {}
  remove:
    short_description: Remove a node from the cluster, and revoke its certificate
    options:
      p2pfl_node_cluster: *cluster
      p2pfl_node_gone:
        type: str
        required: true
        description: The node to remove.
      p2pfl_node_control_command: *control_command
      p2pfl_node_control_folder: *control_folder
  renew:
    short_description: Renew a node's certificate, while it runs
    options:
      p2pfl_node_cluster: *cluster
      p2pfl_node_control_command: *control_command
      p2pfl_node_control_folder: *control_folder
      p2pfl_node_renew_within_days:
        type: int
        default: 90
        description: Only certificates that end within so many days are renewed.
  backup:
    short_description: Copy configuration, keys and state of all nodes to the control machine
    options:
      p2pfl_node_cluster: *cluster
      p2pfl_node_control_folder: *control_folder
  restore:
    short_description: Set the whole cluster back to a backup
    options:
      p2pfl_node_cluster: *cluster
      p2pfl_node_repository_url: *repository_url
      p2pfl_node_repository_key: *repository_key
      p2pfl_node_backup:
        type: path
        required: true
        description: On the control machine, the folder of one backup.
      p2pfl_node_version: *version
      p2pfl_node_control_command: *control_command
      p2pfl_node_control_folder: *control_folder
