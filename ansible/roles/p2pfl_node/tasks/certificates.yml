- name: Create private directories on the control machine
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    mode: "0700"
  loop:
    - "{{ p2pfl_node_control_folder | expanduser }}"
    - "{{ p2pfl_node_requests }}"
  delegate_to: localhost
  become: false
  run_once: true

- name: Create the cluster's CA on the control machine
  ansible.builtin.command:
    argv: ["{{ p2pfl_node_control_command }}", pki, create, "{{ p2pfl_node_cluster }}", "{{ p2pfl_node_authority }}"]
    creates: "{{ p2pfl_node_authority }}/ca.key"
  delegate_to: localhost
  become: false
  run_once: true

# Installed before the node's certificate, so that authority.yml can always tell which CA issued that.
- name: Install the CA certificate
  ansible.builtin.copy:
    src: "{{ p2pfl_node_authority }}/ca.pem"
    dest: "{{ p2pfl_node_pki }}/ca.pem"
    owner: p2pfl-node
    group: p2pfl-node
    mode: "0644"

- name: Generate the private key and CSR on the node
  ansible.builtin.command:
    argv: [p2pfl-node, pki, csr, "{{ inventory_hostname }}", "{{ p2pfl_node_pki }}"]
    creates: "{{ p2pfl_node_pki }}/node.key"

- name: Check for an existing node certificate
  ansible.builtin.stat:
    path: "{{ p2pfl_node_pki }}/node.pem"
  register: p2pfl_node_certificate

- name: Issue the node certificate
  when: not p2pfl_node_certificate.stat.exists and not ansible_check_mode
  ansible.builtin.import_tasks: issue.yml
  vars:
    p2pfl_node_certificate_path: "{{ p2pfl_node_pki }}/node.pem"
