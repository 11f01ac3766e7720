# Signs the node's certificate signing request (CSR), and installs the certificate at p2pfl_node_certificate_path.
- name: Fetch the CSR
  ansible.builtin.slurp:
    src: "{{ p2pfl_node_pki }}/node.csr"
  register: p2pfl_node_request

- name: Save the CSR under its hash, so that it is signed only once
  ansible.builtin.copy:
    content: "{{ p2pfl_node_request.content | b64decode }}"
    dest: "{{ p2pfl_node_request_path }}.csr"
    mode: "0644"
  delegate_to: localhost
  become: false
  vars: &request_path
    p2pfl_node_request_path: >-
      {{ p2pfl_node_requests }}/{{ inventory_hostname }}-{{ (p2pfl_node_request.content | hash('sha256'))[:12] }}

- name: Sign the CSR
  ansible.builtin.command:
    argv:
      - "{{ p2pfl_node_control_command }}"
      - pki
      - issue
      - --renew # the CSR was fetched from the node itself
      - --ca
      - "{{ p2pfl_node_authority }}"
      - --host
      - "{{ p2pfl_node_addresses[inventory_hostname] }}"
      - "{{ p2pfl_node_request_path }}.csr"
    creates: "{{ p2pfl_node_request_path }}.pem"
  throttle: 1
  delegate_to: localhost
  become: false
  vars: *request_path

- name: Copy the certificate to the node
  ansible.builtin.copy:
    src: "{{ p2pfl_node_request_path }}.pem"
    dest: "{{ p2pfl_node_certificate_path }}"
    owner: p2pfl-node
    group: p2pfl-node
    mode: "0644"
  vars: *request_path
