- name: Copy the repository's signing key
  ansible.builtin.copy:
    src: "{{ p2pfl_node_repository_key }}"
    dest: /etc/pki/rpm-gpg/RPM-GPG-KEY-p2pfl-node
    owner: root
    group: root
    mode: "0644"

- name: Import the signing key into rpm
  ansible.builtin.rpm_key:
    key: /etc/pki/rpm-gpg/RPM-GPG-KEY-p2pfl-node

- name: Add the dnf repository
  ansible.builtin.yum_repository:
    name: p2pfl-node
    description: p2pfl-node
    baseurl: "{{ p2pfl_node_repository_url }}"
    gpgcheck: true
    repo_gpgcheck: true
    gpgkey: file:///etc/pki/rpm-gpg/RPM-GPG-KEY-p2pfl-node
    mode: "0644"
