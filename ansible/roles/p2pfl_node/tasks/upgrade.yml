- name: Wait until the cluster is healthy
  ansible.builtin.include_tasks: healthy.yml

- name: Gather package facts
  ansible.builtin.package_facts:
    manager: rpm

- name: Upgrade the packages
  ansible.builtin.dnf:
    name: "{{ p2pfl_node_present | map('regex_replace', '$', '-' ~ p2pfl_node_version if p2pfl_node_version else '') }}"
    state: "{{ 'present' if p2pfl_node_version else 'latest' }}"
    allow_downgrade: true
    update_cache: true
  register: p2pfl_node_upgrade
  vars:
    p2pfl_node_present: "{{ p2pfl_node_packages | intersect(ansible_facts.packages) }}"

# The package would wait for this node's restart slot, but the playbook already ensures that a restart is safe.
# Not a handler, because the next task depends on it.
- name: Restart the node immediately # noqa: no-handler
  when: p2pfl_node_upgrade.changed
  ansible.builtin.systemd_service:
    name: "{{ item.name }}"
    state: "{{ item.state }}"
  loop:
    - {name: p2pfl-node-restart, state: stopped}
    - {name: p2pfl-node, state: restarted}

- name: Wait until the cluster is healthy again
  ansible.builtin.include_tasks: healthy.yml

- name: Get the running version
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  register: p2pfl_node_status

- name: Report the running version
  ansible.builtin.debug:
    msg: "running version {{ (p2pfl_node_status.stdout | from_json).version }}"
