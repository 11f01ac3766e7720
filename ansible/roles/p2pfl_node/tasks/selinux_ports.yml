- name: List the SELinux labels of ports
  ansible.builtin.command: semanage port --list --noheading
  check_mode: false
  changed_when: false
  register: p2pfl_node_port_labels

# --add fails for a port that has another label.
- name: Label the ports that the policy does not allow yet
  ansible.builtin.shell: semanage port --add {{ p2pfl_node_label }} || semanage port --modify {{ p2pfl_node_label }}
  changed_when: true
  loop: >-
    {{ p2pfl_node_port_labels.stdout_lines | p2pfl_node_ports_to_label(
         p2pfl_node_mesh_port,
         groups.p2pfl_node | map('extract', hostvars) | map(attribute='p2pfl_node_mesh_port', default=7000),
         [p2pfl_node_raftos_port] if p2pfl_node_uses_raftos | bool else []) }}
  vars:
    p2pfl_node_label: --type p2pfl_node_port_t --proto {{ item.protocol }} {{ item.port }}
