- name: Determine the cluster's initial protocol version
  ansible.builtin.import_tasks: protocol.yml

- name: Copy the first study file
  ansible.builtin.copy:
    # The key trial needs protocol 2, and rounds.grace_s needs protocol 3.
    src: >-
      {{ p2pfl_node_study if p2pfl_node_study != 'study.toml' or p2pfl_node_protocol | default(1) | int == 1
         else 'trial-protocol-2.toml' if p2pfl_node_protocol | int == 2
         else 'trial.toml' }}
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

- name: Check that the trainer can read the data
  ansible.builtin.command:
    argv: [runuser, -u, p2pfl-trainer, --, test, -r, "{{ item }}"]
  loop: "{{ p2pfl_node_data.values() | selectattr('path', 'defined') | map(attribute='path') }}"
  check_mode: false
  changed_when: false
  register: p2pfl_node_readable
  failed_when: false

- name: Fail if the trainer can't read the data
  ansible.builtin.assert:
    quiet: true
    that: item.rc == 0
    fail_msg: The user p2pfl-trainer can't read {{ item.item }}; make that user its owner, with mode 0600
  loop: "{{ p2pfl_node_readable.results }}"
  loop_control:
    label: "{{ item.item }}"
