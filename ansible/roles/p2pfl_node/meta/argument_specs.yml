argument_specs:
  main:
    short_description: Install, configure and start one node of a cluster
    description:
      - All hosts in the group C(p2pfl_node) form one cluster. A host's inventory name is its node name.
    options:
      p2pfl_node_cluster: &cluster
        type: str
        required: true
        description: The cluster name, which appears in every certificate.
      p2pfl_node_repository_url: &repository_url
        type: str
        required: true
        description: The URL of the signed dnf repository that C(make repo) created.
      p2pfl_node_repository_key: &repository_key
        type: path
        required: true
        description: The path of the repository's public signing key on the control machine. No other key is accepted.
      p2pfl_node_address:
        type: str
        default: "{{ ansible_host | default(inventory_hostname) }}"
        description: The IP address at which the other nodes reach this one.
      p2pfl_node_mesh_port:
        type: int
        default: 7000
        description: The TCP port at which the other nodes reach this one, such as 443. Set it in the inventory, before the first run.
      p2pfl_node_engine:
        type: str
        choices: [p2pfl, raftos]
        default: p2pfl
        description:
          - The consensus engine. Set it for the whole group, before the first run.
          - With C(raftos), the role creates the shared secret and opens UDP port 7001 to the peers. The members can't change.
      p2pfl_node_join:
        type: bool
        default: false
        description: Set for a node that is not a founding member; see add_node.yml. It can stay set after the node has joined.
      p2pfl_node_settings:
        type: dict
        default: {}
        description: Sections and keys of node.toml for all nodes, such as C(period_s) in C(consensus).
      p2pfl_node_data:
        type: dict
        default: {digits: {source: digits}}
        description:
          - The node's datasets, as a mapping from the name that studies use to the location. Set it per host.
          - A dataset with only a C(path) is a plain directory, which a study's script reads.
          - The user p2pfl-trainer must be able to read each C(path).
          - A dataset takes every key of C([data.NAME]) in node.toml, also nested ones such as C(scale) and C(offset).
      p2pfl_node_accept:
        type: str
        choices: [all, ask]
        default: "{{ p2pfl_node_settings.studies.accept | default('all' if p2pfl_node_needs_no_approval | bool else 'ask') }}"
        description:
          - Which studies may use the data on this machine. The default is C(all) if it has only the bundled digits, or if
            all members are on loopback, or with C(studies.accept_code). Otherwise it is C(ask).
          - With C(ask), an operator approves each study on each machine, and also starts the first study manually.
      p2pfl_node_study:
        type: path
        default: study.toml
        description:
          - The path of a new cluster's first study file on the control machine. The default trains on the bundled digits.
          - It is used only once. Start later studies with C(p2pfl-node study start) on any node.
      p2pfl_node_version: &version
        type: str
        default: ""
        description: The version to install or upgrade to. Empty means the latest.
      p2pfl_node_python_version:
        type: str
        default: "3.11"
        choices: ["3.11", "3.12"]
        description: The Python version that the repository's packages were built for (C(build-rpm --python)).
      p2pfl_node_require_time_sync:
        type: bool
        default: true
        description: Whether to fail on a machine whose clock is not synchronized.
      p2pfl_node_require_ping:
        type: bool
        default: true
        description: Whether to fail on a machine that can't ping the others. Disable it where ICMP is filtered.
      p2pfl_node_tcp_buffer_mib: &tcp_buffer_mib
        type: int
        default: 0
        description: The limit of each TCP send and receive buffer on the machine, such as 32. With 0, the role changes nothing.
      p2pfl_node_tcp_congestion_control: &tcp_congestion_control
        type: str
        default: ""
        description: The machine's TCP congestion control, such as C(bbr). If it is empty, the role changes nothing.
      p2pfl_node_control_command: &control_command
        type: str
        default: p2pfl-node
        description: The p2pfl-node command on the control machine, which manages the cluster's CA.
      p2pfl_node_control_folder: &control_folder
        type: path
        default: "~/p2pfl-node/{{ p2pfl_node_cluster }}"
        description: The directory on the control machine for the CA (C(ca)) and for backups. Back it up yourself.
  restart:
    short_description: Restart one node, waiting for a healthy cluster before and after
    options: {}
  restart_if_configured:
    short_description: Restart one node if node.toml is newer than the running process
    options: {}
  upgrade:
    short_description: Upgrade one node, waiting for a healthy cluster before and after
    options:
      p2pfl_node_version: *version
  finalize:
    short_description: Finalize the upgrade if p2pfl_node_finalize is set
    options:
      p2pfl_node_finalize:
        type: bool
        default: false
        description:
          - Whether rolling_upgrade.yml ends with C(p2pfl-node member finalize),
            which commits the upgrade even if that ends a study.
          - Otherwise the leader commits it by itself, unless it would end a study.
  let_in:
    short_description: Add all nodes that have p2pfl_node_join set and are not members yet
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
    short_description: Renew a node's certificate without a restart
    options:
      p2pfl_node_cluster: *cluster
      p2pfl_node_control_command: *control_command
      p2pfl_node_control_folder: *control_folder
      p2pfl_node_renew_within_days:
        type: int
        default: 90
        description: Only certificates that expire within this many days are renewed.
  backup:
    short_description: Copy configuration, keys and state of all nodes to the control machine
    options:
      p2pfl_node_cluster: *cluster
      p2pfl_node_control_folder: *control_folder
  restore:
    short_description: Restore the whole cluster from a backup
    options:
      p2pfl_node_cluster: *cluster
      p2pfl_node_repository_url: *repository_url
      p2pfl_node_repository_key: *repository_key
      p2pfl_node_backup:
        type: path
        required: true
        description: The directory of one backup on the control machine.
      p2pfl_node_version: *version
      p2pfl_node_tcp_buffer_mib: *tcp_buffer_mib
      p2pfl_node_tcp_congestion_control: *tcp_congestion_control
      p2pfl_node_control_command: *control_command
      p2pfl_node_control_folder: *control_folder
  prepare_study:
    short_description: Install a study's packages and pinned weights at its sites, and optionally approve it
    options:
      p2pfl_node_study_name:
        type: str
        required: true
        description: The name of a study or a proposal.
      p2pfl_node_study_digest:
        type: str
        required: true
        description: The digest that C(p2pfl-node study show) prints. It is your consent to the study's code and packages.
      p2pfl_node_wheels:
        type: path
        default: ""
        description: A directory of wheels on the control machine. Without it, each site uses the index in its C(/etc/pip.conf).
      p2pfl_node_weights:
        type: path
        default: ""
        description: The directory on the control machine with the study's pinned files, such as C(NAME.files).
      p2pfl_node_approve:
        type: bool
        default: false
        description: Whether to approve the study at each site that passes its check. This starts a proposal.
