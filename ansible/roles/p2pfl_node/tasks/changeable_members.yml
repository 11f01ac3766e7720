- name: Check that the consensus engine can change the members
  run_once: true
  ansible.builtin.assert:
    quiet: true
    that: not p2pfl_node_uses_raftos | bool
    fail_msg: >-
      The engine raftos cannot add or remove a node, so nothing was changed. For other members, create a new cluster
