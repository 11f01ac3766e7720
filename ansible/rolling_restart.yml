# Restarts all nodes one at a time, each only while the cluster can spare a node.
- name: Restart the nodes one at a time
  hosts: p2pfl_node
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Restart the node
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: restart
