# Provisions the inventory's machines: installs, issues certificates, configures, opens the firewall and starts the nodes.
# It never upgrades (rolling_upgrade.yml), adds (add_node.yml) or removes (remove_node.yml) a node.
- name: Install, configure and start p2pfl-node
  hosts: p2pfl_node
  become: true
  gather_subset: [min]
  any_errors_fatal: true
  roles:
    - role: p2pfl_node

- name: Restart the nodes whose configuration has changed, one at a time
  hosts: p2pfl_node
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Restart the node if node.toml is newer than the running process
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: restart_if_configured
