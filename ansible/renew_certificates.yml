# Renews the certificates that expire within p2pfl_node_renew_within_days, one node at a time. No node restarts.
- name: Renew certificates
  hosts: p2pfl_node
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Renew the node's certificate
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: renew
