- name: Check that the node has no trust anchor of its own
  ansible.builtin.import_tasks: shared_ca.yml

- name: Check the consensus engine
  ansible.builtin.import_tasks: engine.yml

- name: Run preflight checks
  ansible.builtin.import_tasks: preflight.yml

- name: Configure the package repository
  ansible.builtin.import_tasks: repository.yml

- name: Install the package
  ansible.builtin.import_tasks: install.yml

- name: Stop check mode on a machine without the package
  when: ansible_check_mode and 'p2pfl-node' not in ansible_facts.packages
  block:
    - name: Explain why check mode stops
      ansible.builtin.debug:
        msg: The package is not installed yet, so check mode can't evaluate the remaining tasks.

    - name: End the play for this host
      ansible.builtin.meta: end_host

- name: Provision the key and certificate
  ansible.builtin.import_tasks: certificates.yml

- name: Provision the secret of the raftos engine
  when: p2pfl_node_uses_raftos | bool and 'raftos_secret' not in p2pfl_node_own_consensus
  ansible.builtin.include_tasks: raftos_secret.yml

- name: Configure the node
  ansible.builtin.import_tasks: configure.yml

- name: Label the ports for SELinux
  when: ansible_facts.selinux.status == 'enabled' and ansible_facts.selinux.type == 'targeted'
  ansible.builtin.include_tasks: selinux_ports.yml

- name: Tune TCP for long links
  ansible.builtin.import_tasks: tcp.yml

- name: Open the firewall to the members
  ansible.builtin.import_tasks: firewall.yml

- name: Start the node
  ansible.builtin.import_tasks: start.yml
