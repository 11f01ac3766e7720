- name: Wait until the cluster is healthy
  ansible.builtin.include_tasks: healthy.yml

- name: Restart the node
  ansible.builtin.systemd_service:
    name: p2pfl-node
    state: restarted

- name: Wait until the cluster is healthy again
  ansible.builtin.include_tasks: healthy.yml
