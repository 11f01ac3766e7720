# Copies the configuration, keys and state of all nodes, and the CA, to one directory on the control machine. All nodes
# stop for a few seconds: copies of the consensus state from different moments would be inconsistent.
- name: Back up the cluster
  hosts: p2pfl_node
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Run the backup
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: backup
