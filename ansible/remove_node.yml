# Removes a node, reachable or not: ansible-playbook remove_node.yml -e p2pfl_node_gone=node5
# Its certificate is revoked; its keys and state stay on the machine. Afterwards, remove it from the inventory.
- name: Remove a node
  hosts: p2pfl_node
  become: true
  gather_facts: false
  tasks:
    - name: Remove the node
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: remove
