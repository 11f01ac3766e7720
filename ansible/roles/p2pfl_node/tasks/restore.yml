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

- name: List the privacy ledgers in the backup # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: [tar, -tzf, "{{ p2pfl_node_ledger_archive }}"]
  when: p2pfl_node_ledger_archive is exists
  delegate_to: localhost
  become: false
  check_mode: false
  changed_when: false
  register: p2pfl_node_ledger_listing

- name: Check that the installed release can restore the ledgers
  when: p2pfl_node_has_ledgers | bool
  ansible.builtin.shell: |
    case $(p2pfl-node restore --help) in *--ledgers*) exit ;; esac
    echo "Restoring privacy ledgers needs release 0.7 or later, so nothing was restored. Upgrade the packages." >&2
    echo "If this machine still has its ledgers, you can instead move {{ inventory_hostname }}_ledgers.tar.gz out of the backup." >&2
    exit 1
  check_mode: false
  changed_when: false

# Naming the trainer waits until it has stopped, too.
- name: Stop the node and its trainer # noqa: command-instead-of-module
  ansible.builtin.command: systemctl stop p2pfl-node p2pfl-trainer
  changed_when: true

- name: Restore the privacy ledgers
  when: p2pfl_node_has_ledgers | bool and not ansible_check_mode
  ansible.builtin.include_tasks: restore_ledgers.yml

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

- name: Tune TCP for long links
  ansible.builtin.import_tasks: tcp.yml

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

- name: Report the state of the privacy ledgers
  when: p2pfl_node_ledgers is defined or p2pfl_node_ledger_listing is skipped
  ansible.builtin.debug:
    msg: >-
      {{ p2pfl_node_ledgers.stdout | default('This backup has no archive of privacy ledgers, so those on this machine are unchanged.') }}
