# The wait ends without a failure, so that the next task can say why.
- name: Wait until the study arrives
  ansible.builtin.command: p2pfl-node study list --json
  check_mode: false
  changed_when: false
  register: p2pfl_node_listing
  until: p2pfl_node_named_studies | length > 0 or p2pfl_node_listing.attempts >= p2pfl_node_study_attempts | int
  retries: "{{ p2pfl_node_study_attempts }}"
  delay: 2

- name: Check that the site has the study
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_named_studies | length > 0
    fail_msg: >-
      {{ inventory_hostname }} has no study {{ p2pfl_node_study_name }}. A proposal reaches the other sites only once its
      own site is prepared and has approved it. With -e p2pfl_node_approve=true, this playbook does both

- name: Prepare the site
  ansible.builtin.include_tasks: prepare_site.yml
