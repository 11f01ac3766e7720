# Adds the nodes that have p2pfl_node_join set and are not members yet: provisions them with site.yml, then has the
# leader add them. No other node restarts.
- name: Provision all machines, including the new ones
  ansible.builtin.import_playbook: site.yml
  vars:
    p2pfl_node_is_adding: true

- name: Add the new nodes
  hosts: p2pfl_node
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Add the node
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: let_in
