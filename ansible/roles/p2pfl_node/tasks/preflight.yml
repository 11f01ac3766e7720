- name: Check names and addresses
  run_once: true
  ansible.builtin.assert:
    quiet: true
    that:
      - p2pfl_node_addresses.keys() | reject('match', '^[a-z0-9][a-z0-9.-]{0,62}$') | length == 0
      - p2pfl_node_addresses.values() | reject('match', '^([0-9]+[.]){3}[0-9]+$|^[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*$') | length == 0
      - p2pfl_node_addresses.values() | unique | length == p2pfl_node_addresses | length
    fail_msg: >-
      Each host in the group p2pfl_node needs a name made of a-z, 0-9, "." and "-", and a unique IP address in
      p2pfl_node_address or ansible_host; found {{ p2pfl_node_addresses }}

- name: Check that each dataset has a name
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_data.values() | reject('mapping') | length == 0
    fail_msg: >-
      p2pfl_node_data must map each dataset name to its location, such as
      {loans: {source: table, path: /var/lib/p2pfl-trainer/loans.csv}}; found {{ p2pfl_node_data }}

- name: Check that the control machine has the cluster's CA
  ansible.builtin.import_tasks: authority.yml

- name: Check the operating system
  ansible.builtin.assert:
    quiet: true
    that:
      - ansible_facts.os_family == 'RedHat'
      - ansible_facts.distribution_major_version in (['8', '9'] if p2pfl_node_python_version | string == '3.11' else ['8', '9', '10'])
      - ansible_facts.architecture == 'x86_64'
      - ansible_facts.service_mgr == 'systemd'
    fail_msg: >-
      The packages need RHEL 8 or 9 or a derivative on x86_64 (those for Python 3.12 also run on RHEL 10); this is
      {{ ansible_facts.distribution }} {{ ansible_facts.distribution_version }} on {{ ansible_facts.architecture }}

- name: Gather service facts
  ansible.builtin.service_facts:

- name: Check that firewalld is running
  ansible.builtin.assert:
    quiet: true
    that: ansible_facts.services['firewalld.service'].state | default('absent') == 'running'
    fail_msg: "firewalld is not running, so the node's ports would be open to everyone: systemctl enable --now firewalld"

- name: Check whether the required Python is installed
  ansible.builtin.stat:
    path: /usr/bin/python{{ p2pfl_node_python_version }}
  register: p2pfl_node_python

- name: Search the repositories for the required Python
  when: not p2pfl_node_python.stat.exists
  ansible.builtin.dnf:
    list: python{{ p2pfl_node_python_version }}
  register: p2pfl_node_python_offered

- name: Check that the required Python is available
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_python.stat.exists or p2pfl_node_python_offered.results | length > 0
    fail_msg: >-
      No repository on this machine provides python{{ p2pfl_node_python_version }}; RHEL's AppStream has 3.11 since 8.8 and 9.2,
      and 3.12 since 8.10 and 9.4. Set p2pfl_node_python_version to the version that your packages were built for

- name: Check that the clock is synchronized
  when: p2pfl_node_require_time_sync
  ansible.builtin.command: timedatectl show --property NTPSynchronized --value
  check_mode: false
  changed_when: false
  register: p2pfl_node_synchronised
  failed_when: p2pfl_node_synchronised.stdout != 'yes'

- name: Check that the clock agrees with the control machine's
  ansible.builtin.command: date +%s
  check_mode: false
  changed_when: false
  register: p2pfl_node_clock
  failed_when: (p2pfl_node_clock.stdout | int - now().timestamp()) | abs > p2pfl_node_largest_clock_offset_s

- name: Check that the other machines can be reached
  when: p2pfl_node_require_ping
  ansible.builtin.command: ping -c 1 -W 2 {{ item }}
  loop: "{{ p2pfl_node_peer_addresses }}"
  check_mode: false
  changed_when: false
