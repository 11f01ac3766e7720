- name: Get the service's start time
  ansible.builtin.systemd_service:
    name: p2pfl-node
  register: p2pfl_node_service

- name: Check whether node.toml is newer than the process
  ansible.builtin.command:
    argv: [find, /etc/p2pfl-node/node.toml, -newermt, "{{ p2pfl_node_service.status.ExecMainStartTimestamp }}"]
  check_mode: false
  changed_when: false
  register: p2pfl_node_newer

- name: Restart the node
  when: p2pfl_node_newer.stdout | length > 0
  ansible.builtin.include_tasks: restart.yml
