- name: Finalize the upgrade from one node
  when: p2pfl_node_finalize | bool
  run_once: true
  block:
    - name: Get the current protocol version
      ansible.builtin.command: p2pfl-node status --json
      check_mode: false
      changed_when: false
      register: p2pfl_node_status

    - name: Have all members sign the protocol upgrade
      ansible.builtin.command: p2pfl-node member finalize
      changed_when: false

    - name: Compare the protocol versions
      ansible.builtin.command: p2pfl-node status --json
      register: p2pfl_node_finalized
      changed_when: (p2pfl_node_finalized.stdout | from_json).protocol != (p2pfl_node_status.stdout | from_json).protocol
