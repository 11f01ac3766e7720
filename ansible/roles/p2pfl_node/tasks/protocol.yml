# Sets p2pfl_node_protocol, for cluster.protocol in node.toml. The key is the cluster's initial protocol version, so it never
# changes: an existing cluster upgrades its protocol only through a log entry that all members sign (finalize.yml).

# Includes machines that --limit excludes, so that a single new machine is not mistaken for a new cluster.
- name: Check whether each machine already belongs to a cluster
  ansible.builtin.shell: |
    config={{ p2pfl_node_config | quote }}
    if grep -Eqs '^\s*node\s*=' "$config"; then
      protocol=$(sed -En 's/^\s*(cluster\.)?protocol\s*=\s*([0-9]+).*/\2/p' "$config")
      echo "${protocol:-1}"
    elif test -e {{ p2pfl_node_state | quote }}/consensus; then
      echo state
    else
      echo new
    fi
  delegate_to: "{{ item }}"
  loop: "{{ groups.p2pfl_node }}"
  run_once: true
  ignore_unreachable: true
  ignore_errors: true # otherwise an unreachable machine ends the play despite ignore_unreachable
  check_mode: false
  changed_when: false
  register: p2pfl_node_asked_protocols

- name: Get the installed release
  ansible.builtin.command: p2pfl-node --version
  check_mode: false
  changed_when: false
  register: p2pfl_node_installed

- name: Choose the protocol version
  vars:
    p2pfl_node_found: "{{ p2pfl_node_asked_protocols.results | selectattr('stdout', 'defined') | selectattr('stdout') }}"
    p2pfl_node_silent: "{{ groups.p2pfl_node | difference(p2pfl_node_found | map(attribute='item')) }}"
    p2pfl_node_configured: "{{ p2pfl_node_found | selectattr('stdout', 'match', '[0-9]') }}"
    p2pfl_node_is_new: "{{ p2pfl_node_found | rejectattr('stdout', 'equalto', 'new') | length == 0 }}"
    p2pfl_node_releases: >-
      {{ ansible_play_hosts | map('extract', hostvars, ['p2pfl_node_installed', 'stdout'])
         | map('regex_search', '[0-9]+[.][0-9]+') | list }}
    p2pfl_node_supported: >-
      {{ 1 if p2pfl_node_releases | intersect(['0.1', '0.2'])
         else 2 if '0.3' in p2pfl_node_releases
         else 3 if '0.4' in p2pfl_node_releases
         else 4 if '0.5' in p2pfl_node_releases
         else 5 if '0.6' in p2pfl_node_releases
         else 6 if '0.7' in p2pfl_node_releases
         else 7 }}
  block:
    # If the CA did not exist yet, no node can have run.
    - name: Check that no unreachable machine may hold an existing cluster
      ansible.builtin.assert:
        quiet: true
        that: not (p2pfl_node_is_new and p2pfl_node_silent | length > 0 and p2pfl_node_authority_here.stat.exists)
        fail_msg: >-
          Can't tell whether this cluster is new: no reachable machine has a node, and {{ p2pfl_node_silent | join(', ') }}
          can't be reached. Run the playbook again when they are reachable

    - name: Use this node's version, else the other nodes', else the latest that all founders support
      ansible.builtin.set_fact:
        p2pfl_node_protocol: >-
          {{ (p2pfl_node_configured | selectattr('item', 'equalto', inventory_hostname) | list + p2pfl_node_configured)
             | map(attribute='stdout') | first | default(p2pfl_node_supported if p2pfl_node_is_new else 1) }}
