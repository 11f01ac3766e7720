- name: Create a temporary file for the ledgers
  ansible.builtin.tempfile:
    prefix: p2pfl-node-ledgers-
  register: p2pfl_node_ledger_copy

- name: Restore the ledgers without lowering what the site has spent
  block:
    - name: Copy the ledgers to the node
      ansible.builtin.copy:
        src: "{{ p2pfl_node_ledger_archive }}"
        dest: "{{ p2pfl_node_ledger_copy.path }}"
        mode: "0600"
      diff: false

    - name: Merge them, unless the machine's ledgers cover them
      ansible.builtin.command:
        argv: [p2pfl-node, restore, --ledgers, "{{ p2pfl_node_ledger_copy.path }}"]
      register: p2pfl_node_ledgers
      changed_when: p2pfl_node_ledgers.stdout.startswith('Merged')
  always:
    - name: Delete the temporary file
      ansible.builtin.file:
        path: "{{ p2pfl_node_ledger_copy.path }}"
        state: absent
