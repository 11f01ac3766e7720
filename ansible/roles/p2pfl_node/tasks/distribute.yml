# Installs the CA's certificate revocation list (CRL) on the running node.
- name: Copy the CRL
  ansible.builtin.copy:
    src: "{{ p2pfl_node_authority }}/revoked.pem"
    dest: "{{ p2pfl_node_pki }}/revoked.pem"
    owner: p2pfl-node
    group: p2pfl-node
    mode: "0644"

- name: Activate the CRL
  ansible.builtin.command:
    argv: [p2pfl-node, pki, distribute, "{{ p2pfl_node_pki }}/revoked.pem"]
  register: p2pfl_node_distributed
  changed_when: p2pfl_node_distributed.rc == 0
  failed_when: p2pfl_node_distributed.rc != 0 and 'knows this revocation list' not in p2pfl_node_distributed.stderr
