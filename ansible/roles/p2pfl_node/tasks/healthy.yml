# Waits until this node and each of its peers follows the leader, reaches all others, and has no fault.
- name: Wait until the node is healthy
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  register: p2pfl_node_status
  until: &healthy
    - p2pfl_node_status.rc == 0
    - (p2pfl_node_status.stdout | from_json).peers.values() | reject('equalto', 'up') | length == 0
    - (p2pfl_node_status.stdout | from_json).network.unreachable | length == 0
    - (p2pfl_node_status.stdout | from_json).faults | length == 0
  retries: 60
  delay: 2

- name: Wait until all peers are healthy
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  delegate_to: "{{ p2pfl_node_peer }}"
  loop: "{{ (p2pfl_node_status.stdout | from_json).peers.keys() | intersect(groups.p2pfl_node) }}"
  loop_control:
    loop_var: p2pfl_node_peer
  register: p2pfl_node_status
  until: *healthy
  retries: 60
  delay: 2
