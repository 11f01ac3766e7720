- name: Look for the raftos secret on the node
  ansible.builtin.stat:
    path: "{{ p2pfl_node_raftos_secret }}"
    get_checksum: false
  register: p2pfl_node_secret

# Nodes with different secrets can't communicate, so a secret that is in use is never created again.
- name: Create the raftos secret beside the CA
  when: ansible_play_hosts | map('extract', hostvars, ['p2pfl_node_secret', 'stat', 'exists']) | select | length == 0
  ansible.builtin.shell:
    cmd: umask 077 && head -c 32 /dev/urandom >raftos.secret.new && mv raftos.secret.new raftos.secret
    chdir: "{{ p2pfl_node_authority }}"
    creates: raftos.secret
  delegate_to: localhost
  become: false
  run_once: true

- name: Install the raftos secret
  ansible.builtin.copy:
    src: "{{ p2pfl_node_authority }}/raftos.secret"
    dest: "{{ p2pfl_node_raftos_secret }}"
    owner: p2pfl-node
    group: p2pfl-node
    mode: "0600"
  diff: false
