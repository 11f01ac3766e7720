- name: Enable and start the node
  ansible.builtin.systemd_service:
    name: p2pfl-node
    enabled: true
    state: started

- name: Wait until the node has a leader
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  register: p2pfl_node_status
  until: p2pfl_node_status.rc == 0 or p2pfl_node_waits_to_be_let_in
  retries: 60
  delay: 2
  failed_when: p2pfl_node_status.rc != 0 and not p2pfl_node_waits_to_be_let_in
  vars:
    p2pfl_node_waits_to_be_let_in: "{{ 'waiting to be let into the cluster' in p2pfl_node_status.stdout }}"

- name: Report the node's status
  ansible.builtin.debug:
    msg: "{{ (p2pfl_node_status.stdout | from_json).summary }}"
