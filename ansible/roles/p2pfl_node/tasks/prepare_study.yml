- name: Check that the digest identifies one study
  run_once: true
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_study_digits is match('[0-9a-f]{40,64}$')
    fail_msg: p2pfl_node_study_digest needs all 40 digits that p2pfl-node study show prints after --digest

- name: Check that the control machine has the directories
  ansible.builtin.assert:
    quiet: true
    that: item.value | expanduser is directory
    fail_msg: "p2pfl_node_{{ item.key }}: {{ item.value }} is not a directory on the control machine"
  loop: "{{ p2pfl_node_uploads }}"

- name: List the studies
  ansible.builtin.command: p2pfl-node study list --json
  check_mode: false
  changed_when: false
  register: p2pfl_node_listing

- name: Prepare the sites that have the study
  when: p2pfl_node_named_studies | length > 0
  ansible.builtin.include_tasks: prepare_site.yml

# A proposal stays at its own site, until that site's approval starts it.
- name: Prepare the other sites
  when:
    - p2pfl_node_named_studies | length == 0
    - not (ansible_check_mode and p2pfl_node_approve | bool)
  ansible.builtin.include_tasks: await_study.yml
