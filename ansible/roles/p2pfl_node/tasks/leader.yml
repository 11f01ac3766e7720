# Sets p2pfl_node_leader to the leader that any responding node reports.
- name: Get the status of all nodes
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  register: p2pfl_node_status
  failed_when: false
  ignore_unreachable: true

- name: Determine the leader
  ansible.builtin.set_fact:
    p2pfl_node_leader: "{{ p2pfl_node_leaders | first | default('') }}"
  vars:
    p2pfl_node_leaders: >-
      {{ ansible_play_hosts | map('extract', hostvars, 'p2pfl_node_status') | map(attribute='stdout', default='')
         | select('match', '{') | map('from_json') | map(attribute='leader') | select | intersect(groups.p2pfl_node) }}

- name: Check that there is a leader
  run_once: true
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_leader | length > 0
    fail_msg: No node reports a leader; run p2pfl-node status on each

- name: List the cluster members
  ansible.builtin.command: p2pfl-node member list
  delegate_to: "{{ p2pfl_node_leader }}"
  run_once: true
  check_mode: false
  changed_when: false
  register: p2pfl_node_member_list
