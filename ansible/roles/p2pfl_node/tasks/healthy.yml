# Waits until this node and each of its peers follows the leader, reaches all others, and has no fault that makes a
# restart unsafe (filter_plugins/restart_safety.py). A wait ends without a failure, so that the next task can say why.
- name: Wait for the node's leader, peers and log
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  failed_when: false
  register: p2pfl_node_health
  until: &safe_or_timed_out >-
    p2pfl_node_health | p2pfl_node_restart_blockers | length == 0
    or p2pfl_node_health.attempts >= p2pfl_node_health_attempts | int
  retries: "{{ p2pfl_node_health_attempts }}"
  delay: 2

- name: Check the node's leader, peers and log
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_health | p2pfl_node_restart_blockers | length == 0
    fail_msg: >-
      It is unsafe to continue. On {{ inventory_hostname }}:
      {{ p2pfl_node_health | p2pfl_node_restart_blockers | join('; ') }}. For the remedy, run p2pfl-node status there

- name: Report the faults that do not block a restart
  when: (p2pfl_node_health.stdout | from_json).faults | length > 0
  ansible.builtin.debug:
    msg: "Continuing despite: {{ (p2pfl_node_health.stdout | from_json).faults | join('; ') }}"

- name: Wait for each peer's leader, peers and log
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  failed_when: false
  delegate_to: "{{ p2pfl_node_peer }}"
  loop: "{{ (p2pfl_node_health.stdout | from_json).peers.keys() | intersect(groups.p2pfl_node) }}"
  loop_control:
    loop_var: p2pfl_node_peer
  register: p2pfl_node_health
  until: *safe_or_timed_out
  retries: "{{ p2pfl_node_health_attempts }}"
  delay: 2

- name: Check each peer's leader, peers and log
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_blocked_peers | length == 0
    fail_msg: It is unsafe to continue. {{ p2pfl_node_blocked_peers }}For the remedy, run p2pfl-node status there
  vars:
    p2pfl_node_blocked_peers: >-
      {% for result in p2pfl_node_health.results | default([]) if result | p2pfl_node_restart_blockers -%}
      On {{ result.p2pfl_node_peer }}: {{ result | p2pfl_node_restart_blockers | join('; ') }}.
      {% endfor %}
