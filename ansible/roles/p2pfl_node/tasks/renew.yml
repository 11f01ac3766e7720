- name: Check that the node has no trust anchor of its own
  ansible.builtin.import_tasks: shared_ca.yml

- name: Get the certificate's expiry
  ansible.builtin.command: p2pfl-node status --json
  check_mode: false
  changed_when: false
  register: p2pfl_node_status
  failed_when: not p2pfl_node_status.stdout.startswith('{')

- name: Renew the certificate
  when: (p2pfl_node_status.stdout | from_json).certificate.expires_in_days < p2pfl_node_renew_within_days | int
  block:
    - name: Check that the control machine has the cluster's CA
      ansible.builtin.import_tasks: authority.yml

    - name: Generate a new key next to the current one
      ansible.builtin.command:
        argv: [p2pfl-node, pki, renew]
        creates: "{{ p2pfl_node_pki }}/node.key.new"

    - name: Issue a certificate for the new key
      ansible.builtin.import_tasks: issue.yml
      vars:
        p2pfl_node_certificate_path: "{{ p2pfl_node_pki }}/new.pem"

    - name: Install the new key and certificate
      ansible.builtin.command:
        argv: [p2pfl-node, pki, install, "{{ p2pfl_node_pki }}/new.pem"]
        removes: "{{ p2pfl_node_pki }}/node.key.new"

    - name: Delete the temporary certificate file
      ansible.builtin.file:
        path: "{{ p2pfl_node_pki }}/new.pem"
        state: absent

    - name: Wait until the cluster is healthy with the new certificate
      ansible.builtin.include_tasks: healthy.yml
