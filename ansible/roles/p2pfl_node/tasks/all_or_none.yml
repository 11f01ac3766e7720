- name: Check that the play includes all nodes
  run_once: true
  ansible.builtin.assert:
    quiet: true
    that: ansible_play_hosts_all | sort == groups.p2pfl_node | sort
    fail_msg: >-
      This playbook must run on all nodes: a node with older consensus state than the others could undo committed entries.
      Run it without --limit
