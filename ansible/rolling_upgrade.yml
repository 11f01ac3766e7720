# Upgrades all nodes one at a time, each only while the cluster can spare a node. The target is the repository's latest
# version, or p2pfl_node_version, which may also be older. If the two versions can't communicate, upgrade all nodes at
# once: -e p2pfl_node_at_once=100%
# After the last node, the leader commits the upgrade, and no node can be downgraded. If that would end a study, it needs
# -e p2pfl_node_finalize=true.
- name: Back up the cluster before upgrading all nodes at once
  import_playbook: backup.yml
  when: p2pfl_node_at_once | default(1) | string == "100%"

- name: Upgrade the nodes one at a time
  hosts: p2pfl_node
  become: true
  gather_subset: [min]
  serial: "{{ p2pfl_node_at_once | default(1) }}"
  any_errors_fatal: true
  tasks:
    - name: Upgrade the node
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: upgrade

- name: Finalize the upgrade if requested
  hosts: p2pfl_node
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Run the finalization
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: finalize
