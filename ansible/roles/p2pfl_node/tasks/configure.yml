- name: Copy the first study file
  ansible.builtin.copy:
    src: "{{ p2pfl_node_study }}"
    dest: "{{ p2pfl_node_first_study }}"
    owner: root
    group: root
    mode: "0644"

- name: Validate and write node.toml
  ansible.builtin.template:
    src: node.toml.j2
    dest: "{{ p2pfl_node_config }}"
    owner: root
    group: root
    mode: "0644"
    validate: p2pfl-node check --config %s
  register: p2pfl_node_written

- name: Check that the trainer has its data, interpreters and code
  when: not (ansible_check_mode and p2pfl_node_written.changed)
  ansible.builtin.include_tasks: data_access.yml
