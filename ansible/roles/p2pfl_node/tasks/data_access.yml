- name: Open the data in the trainer's sandbox
  ansible.builtin.command: p2pfl-node data check
  check_mode: false
  changed_when: false
  register: p2pfl_node_opened
  failed_when: p2pfl_node_opened.rc != 0 and 'No such command' not in p2pfl_node_opened.stderr

# The command only warns of these, because the node starts without them.
- name: Check that the interpreters and studies.code exist
  ansible.builtin.assert:
    quiet: true
    that: "'does not exist' not in p2pfl_node_opened.stdout.split() | join(' ')"
    fail_msg: "{{ p2pfl_node_opened.stdout }}"

# Releases up to 0.6 lack that command.
- name: Check at least that the trainer's user may read the data
  when: p2pfl_node_opened.rc != 0
  ansible.builtin.shell: |
    runuser -u p2pfl-trainer -- test -r {{ item | quote }} && exit
    echo "The user p2pfl-trainer can't read this path; make that user its owner" >&2
    exit 1
  loop: "{{ p2pfl_node_data.values() | selectattr('path', 'defined') | map(attribute='path') }}"
  check_mode: false
  changed_when: false
