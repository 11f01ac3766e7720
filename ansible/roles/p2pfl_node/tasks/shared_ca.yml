- name: Look for a cluster file in node.toml
  ansible.builtin.command:
    argv: [grep, -Eqs, '^([^#]*[{,.[:space:]])?file[[:space:]]*=', "{{ p2pfl_node_config }}"]
  check_mode: false
  changed_when: false
  failed_when: p2pfl_node_cluster_file.cmd is not defined or p2pfl_node_cluster_file.rc not in [0, 1, 2]
  register: p2pfl_node_cluster_file

- name: Check that the node uses the shared CA
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_cluster_file.rc != 0
    fail_msg: >-
      {{ inventory_hostname }} has its own trust anchor (cluster.file in {{ p2pfl_node_config }}). This playbook is for
      a shared CA and would replace that configuration, so it has changed nothing there. Use the commands of
      docs/operations/consortium.md; rolling_upgrade.yml and rolling_restart.yml keep working
