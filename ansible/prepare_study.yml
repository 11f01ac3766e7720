# Installs a study's packages and pinned weights at its sites, and optionally approves it there. Review it first with
# p2pfl-node study show NAME, which prints the digest:
#   ansible-playbook -i inventory prepare_study.yml -e p2pfl_node_study_name=NAME -e p2pfl_node_study_digest=DIGEST
- name: Prepare the sites for a study
  hosts: p2pfl_node
  become: true
  gather_facts: false
  tasks:
    - name: Prepare the sites
      ansible.builtin.import_role:
        name: p2pfl_node
        tasks_from: prepare_study
