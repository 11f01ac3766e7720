- name: Gather package facts
  ansible.builtin.package_facts:
    manager: rpm

- name: Install the node, its trainer and, if needed, its SELinux policy
  when: "'p2pfl-node' not in ansible_facts.packages"
  ansible.builtin.dnf:
    name: "p2pfl-node{{ '-' ~ p2pfl_node_version if p2pfl_node_version else '' }}"
    state: present
