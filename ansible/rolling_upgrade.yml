# Upgrades all nodes, one after another, each only while the whole cluster is healthy: to the newest version that the
# repository has, or to p2pfl_node_version, which may also be an older one. Where the nodes of two versions don't hear each
# other, all of them must change at once: -e p2pfl_node_at_once=100%
# With -e p2pfl_node_finalize=true it then finalizes the upgrade, after which no node can go back.
- name: Back up the cluster first where all stand still anyway
  import_playbook: backup.yml
  when: p2pfl_node_at_once | default(1) | string == "100%"

- name: Upgrade the nodes, one after another
  hosts: p2pfl_node
  become: true
  gather_subset: [min]
  serial: "{{ p2pfl_node_at_once | default(1) }}"
  any_errors_fatal: true
  tasks:
    - name: Upgrade it
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: upgrade

- name: Finalize the upgrade, if asked to
  hosts: p2pfl_node
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Finalize it
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: finalize
