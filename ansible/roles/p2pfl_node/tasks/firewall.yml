- name: List the existing firewall rules
  ansible.builtin.command: firewall-cmd --permanent --list-rich-rules
  check_mode: false
  changed_when: false
  register: p2pfl_node_rules_now

- name: Allow connections from cluster members
  ansible.posix.firewalld:
    rich_rule: "{{ item }}"
    state: enabled
    permanent: true
    immediate: true
  loop: "{{ p2pfl_node_rules }}"

- name: Remove the rules of former members
  ansible.posix.firewalld:
    rich_rule: "{{ item }}"
    state: disabled
    permanent: true
    immediate: true
  loop: >-
    {{ p2pfl_node_rules_now.stdout_lines | select('search', ' port port="' ~ p2pfl_node_mesh_port ~ '" protocol="tcp" accept$')
       | difference(p2pfl_node_rules) }}

- name: Close the unused UDP port
  ansible.posix.firewalld:
    rich_rule: "{{ item }}"
    state: disabled
    permanent: true
    immediate: true
  loop: "{{ p2pfl_node_rules_now.stdout_lines | intersect(p2pfl_node_former_rules) }}"
