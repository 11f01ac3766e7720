# Fails before changing anything if a node trusts a CA that this control machine doesn't have.
- name: Checksum the control machine's CA certificate
  ansible.builtin.stat:
    path: "{{ p2pfl_node_authority }}/ca.pem"
    checksum_algorithm: sha256
  delegate_to: localhost
  become: false
  run_once: true
  register: p2pfl_node_authority_here

- name: Checksum the node's CA certificate
  ansible.builtin.stat:
    path: "{{ p2pfl_node_pki }}/ca.pem"
    checksum_algorithm: sha256
  register: p2pfl_node_authority_there

- name: Check that the CA certificates match
  run_once: true
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_foreign | length == 0
    fail_msg: >-
      {{ p2pfl_node_foreign | join(', ') }} trust a different CA from {{ p2pfl_node_authority }} on this control machine;
      copy that directory from the control machine that set up the cluster
  vars:
    p2pfl_node_foreign: >-
      {{ ansible_play_hosts | map('extract', hostvars)
         | selectattr('p2pfl_node_authority_there.stat.checksum', 'defined')
         | rejectattr('p2pfl_node_authority_there.stat.checksum', 'equalto',
                      p2pfl_node_authority_here.stat.checksum | default(''))
         | map(attribute='inventory_hostname') }}
