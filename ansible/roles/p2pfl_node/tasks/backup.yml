- name: Check that the play includes all nodes
  ansible.builtin.import_tasks: all_or_none.yml

- name: Check that the control machine has the cluster's CA
  ansible.builtin.import_tasks: authority.yml

- name: Choose the backup directory
  ansible.builtin.set_fact:
    p2pfl_node_backup: "{{ p2pfl_node_backups }}/{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}"
  run_once: true

- name: Create the private backup directory
  ansible.builtin.file:
    path: "{{ p2pfl_node_backup }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false
  run_once: true

- name: Get the login user
  ansible.builtin.command: id -un
  become: false
  changed_when: false
  register: p2pfl_node_user

- name: Create a private temporary directory on the node
  ansible.builtin.tempfile:
    state: directory
    prefix: p2pfl-node-backup-
  register: p2pfl_node_folder

- name: Give the login user access to the temporary directory
  ansible.builtin.file:
    path: "{{ p2pfl_node_folder.path }}"
    owner: "{{ p2pfl_node_user.stdout }}"
    mode: "0700"

- name: Archive while all nodes are stopped
  block:
    # Naming the trainer waits until it has stopped, too.
    - name: Stop the node and its trainer # noqa: command-instead-of-module
      ansible.builtin.command: systemctl stop p2pfl-node p2pfl-trainer
      changed_when: true

    - name: Archive configuration, keys and state
      community.general.archive:
        path:
          - /etc/p2pfl-node
          - /var/lib/p2pfl-node
        dest: "{{ p2pfl_node_folder.path }}/node.tar.gz"
        owner: "{{ p2pfl_node_user.stdout }}"
        mode: "0600"

    # A separate archive, because an earlier restore.yml would unpack it over newer ledgers. The trainer's user reads
    # them, because a study's code may have left links there.
    - name: Archive the privacy ledgers
      ansible.builtin.shell:
        cmd: |
          set -e
          umask 077
          archive={{ p2pfl_node_folder.path | quote }}/ledgers.tar.gz
          runuser -u p2pfl-trainer -- sh -ec '
            cd /var/lib/p2pfl-trainer
            if test -e privacy; then tar -czhf - --hard-dereference privacy; else tar -czf - -T /dev/null; fi' >"$archive"
          chown {{ p2pfl_node_user.stdout | quote }} "$archive"
        chdir: /
      changed_when: true
  always:
    - name: Start the node
      ansible.builtin.systemd_service:
        name: p2pfl-node
        state: started

- name: Fetch the archives
  ansible.builtin.fetch:
    src: "{{ p2pfl_node_folder.path }}/{{ item.there }}"
    dest: "{{ item.here }}"
    flat: true
  loop: &archives
    - {there: node.tar.gz, here: "{{ p2pfl_node_backup }}/{{ inventory_hostname }}.tar.gz"}
    - {there: ledgers.tar.gz, here: "{{ p2pfl_node_ledger_archive }}"}
  become: false

- name: Restrict the fetched archives to their owner
  ansible.builtin.file:
    path: "{{ item.here }}"
    mode: "0600"
  loop: *archives
  delegate_to: localhost
  become: false

- name: Delete the temporary directory
  ansible.builtin.file:
    path: "{{ p2pfl_node_folder.path }}"
    state: absent

- name: Archive the CA
  community.general.archive:
    path: "{{ p2pfl_node_authority }}"
    dest: "{{ p2pfl_node_backup }}/authority.tar.gz"
    mode: "0600"
  delegate_to: localhost
  become: false
  run_once: true

- name: Wait until the cluster is healthy again
  ansible.builtin.import_tasks: healthy.yml

- name: Report the backup location
  ansible.builtin.debug:
    msg: "{{ p2pfl_node_backup }} contains all nodes and the CA, including private keys"
  run_once: true
