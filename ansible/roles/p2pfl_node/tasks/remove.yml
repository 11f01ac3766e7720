- name: Check that the node is in the inventory
  run_once: true
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_gone in groups.p2pfl_node
    fail_msg: "{{ p2pfl_node_gone }} is not in the group p2pfl_node of the inventory"

- name: Check that the members can change
  ansible.builtin.import_tasks: changeable_members.yml

- name: Check that the control machine has the cluster's CA
  ansible.builtin.import_tasks: authority.yml
  ignore_unreachable: true

- name: Find the leader
  ansible.builtin.import_tasks: leader.yml

# No site can remove another on its own, so each node requests the removal in turn until enough have.
- name: Request the removal on each other node
  when:
    - inventory_hostname != p2pfl_node_gone
    - p2pfl_node_member_list.stdout_lines | select('match', (p2pfl_node_gone | regex_escape) ~ ' ') | length > 0
  ansible.builtin.command:
    argv: [p2pfl-node, member, remove, "{{ p2pfl_node_gone }}"]
  throttle: 1
  register: p2pfl_node_removed
  changed_when: "'is not a member any more' in p2pfl_node_removed.stdout"
  failed_when: p2pfl_node_removed.rc != 0 and 'is not a member of the cluster' not in p2pfl_node_removed.stderr

- name: Show which studies the removal affects
  when: "'Warning' in p2pfl_node_removed.stderr | default('')"
  ansible.builtin.debug:
    msg: "{{ p2pfl_node_removed.stderr }}"

- name: Check that the node was removed
  when:
    - not ansible_check_mode
    - p2pfl_node_member_list.stdout_lines | select('match', (p2pfl_node_gone | regex_escape) ~ ' ') | length > 0
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_answers | select('search', p2pfl_node_is_out) | length > 0
    fail_msg: >-
      No node has confirmed the removal of {{ p2pfl_node_gone }}, so it was not stopped and keeps its certificate;
      see the output above
  vars:
    p2pfl_node_is_out: "(?m)(^| ){{ p2pfl_node_gone | regex_escape }} is not a member (any more|of the cluster)"
    p2pfl_node_asked: "{{ ansible_play_hosts_all | map('extract', hostvars) | map(attribute='p2pfl_node_removed', default={}) }}"
    p2pfl_node_answers: >-
      {{ p2pfl_node_asked | map(attribute='stdout', default='') + p2pfl_node_asked | map(attribute='stderr', default='') }}

- name: Stop the removed node
  when: inventory_hostname == p2pfl_node_gone
  ansible.builtin.systemd_service:
    name: p2pfl-node
    enabled: false
    state: stopped
  ignore_unreachable: true

- name: Revoke the removed node's certificate
  ansible.builtin.command:
    argv: ["{{ p2pfl_node_control_command }}", pki, revoke, --ca, "{{ p2pfl_node_authority }}", "{{ p2pfl_node_gone }}"]
  delegate_to: localhost
  become: false
  run_once: true
  register: p2pfl_node_revoked
  changed_when: "'was revoked already' not in p2pfl_node_revoked.stdout"

- name: Distribute the CRL to the remaining nodes
  when: inventory_hostname != p2pfl_node_gone
  ansible.builtin.include_tasks: distribute.yml

- name: Delete the firewall rules for the removed node
  when: inventory_hostname != p2pfl_node_gone
  ansible.posix.firewalld:
    rich_rule: "{{ item }}"
    state: disabled
    permanent: true
    immediate: true
  loop: >-
    {{ (p2pfl_node_rules + p2pfl_node_former_rules)
       | select('search', '"' ~ (p2pfl_node_addresses[p2pfl_node_gone] | regex_escape) ~ '"') }}

- name: Report the remaining manual step
  ansible.builtin.debug:
    msg: >-
      {{ p2pfl_node_gone }} was removed and its certificate is revoked; its keys and state stay on the machine.
      Remove it from the inventory.
  run_once: true
