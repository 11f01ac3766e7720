# Restores the whole cluster from a backup, on the same machines or on new ones with the same names and addresses:
#   ansible-playbook restore.yml -e p2pfl_node_backup=FOLDER
# Everything after the backup is lost. To replace a single machine, use remove_node.yml and add_node.yml instead.
- name: Restore the cluster
  hosts: p2pfl_node
  become: true
  gather_subset: [min]
  any_errors_fatal: true
  tasks:
    - name: Restore the node
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: restore
