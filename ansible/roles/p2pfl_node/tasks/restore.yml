- name: Check that the play includes all nodes
  ansible.builtin.import_tasks: all_or_none.yml

- name: Check that the node has no trust anchor of its own
  ansible.builtin.import_tasks: shared_ca.yml

- name: Find the node's archive in the backup
  ansible.builtin.stat:
    path: "{{ p2pfl_node_backup }}/{{ inventory_hostname }}.tar.gz"
  delegate_to: localhost
  become: false
  register: p2pfl_node_archive

- name: Check that the archive exists
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_archive.stat.exists
    fail_msg: "{{ p2pfl_node_backup }} has no {{ inventory_hostname }}.tar.gz; nothing was changed"

- name: Configure the package repository
  ansible.builtin.import_tasks: repository.yml

- name: Install the package
  ansible.builtin.import_tasks: install.yml

- name: Stop the node
  ansible.builtin.systemd_service:
    name: p2pfl-node
    state: stopped

- name: List the existing configuration and state
  ansible.builtin.find:
    paths: [/etc/p2pfl-node, /var/lib/p2pfl-node]
    file_type: any
    hidden: true
  register: p2pfl_node_present

# They may include a site's own files, and others that are newer than the backup.
- name: Keep the existing configuration and state
  when: p2pfl_node_present.files | length > 0
  block:
    - name: Create a private directory for the existing files
      ansible.builtin.tempfile:
        state: directory
        path: /var/lib
        prefix: p2pfl-node.before-restore.
      register: p2pfl_node_former

    - name: Create its subdirectories
      ansible.builtin.file:
        path: "{{ p2pfl_node_former.path }}{{ item }}"
        state: directory
        mode: "0700"
      loop: [/etc/p2pfl-node, /var/lib/p2pfl-node]

    - name: Move the existing files
      ansible.builtin.command:
        argv: [mv, "{{ item.path }}", "{{ p2pfl_node_former.path }}{{ item.path }}"]
      changed_when: true
      loop: "{{ p2pfl_node_present.files }}"
      loop_control:
        label: "{{ item.path }}"

    - name: Report where the existing files are
      ansible.builtin.debug:
        msg: "{{ p2pfl_node_former.path }} has the former files, including private keys; delete it when you no longer need them"

- name: Restore configuration, keys and state
  ansible.builtin.unarchive:
    src: "{{ p2pfl_node_backup }}/{{ inventory_hostname }}.tar.gz"
    dest: /

# Extracted files inherit their parent directory's label, so the keys would be labelled as configuration.
- name: Restore the SELinux labels
  ansible.builtin.command: restorecon -R -v /etc/p2pfl-node /var/lib/p2pfl-node
  when: ansible_facts.selinux.status == 'enabled'
  register: p2pfl_node_labels
  changed_when: p2pfl_node_labels.stdout != ''

- name: Label the ports for SELinux
  when: ansible_facts.selinux.status == 'enabled' and ansible_facts.selinux.type == 'targeted'
  ansible.builtin.include_tasks: selinux_ports.yml

- name: Open the firewall to the members
  ansible.builtin.import_tasks: firewall.yml

- name: Start the node
  ansible.builtin.import_tasks: start.yml

- name: Wait until the cluster is healthy
  ansible.builtin.import_tasks: healthy.yml

- name: Check for a CRL, which may be newer than the backup
  ansible.builtin.stat:
    path: "{{ p2pfl_node_authority }}/revoked.pem"
  delegate_to: localhost
  become: false
  run_once: true
  register: p2pfl_node_authority_list

- name: Reapply the CRL
  when: p2pfl_node_authority_list.stat.exists
  ansible.builtin.include_tasks: distribute.yml
