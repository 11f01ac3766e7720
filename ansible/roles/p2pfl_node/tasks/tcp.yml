- name: Set the limits of TCP's buffers
  when: p2pfl_node_tcp_buffer_mib | int > 0
  ansible.posix.sysctl:
    name: "{{ item.name }}"
    value: "{{ item.smaller_sizes }} {{ p2pfl_node_tcp_buffer_mib | int * 1024 * 1024 }}"
    sysctl_file: "{{ p2pfl_node_sysctl_file }}"
    sysctl_set: true
  # The smallest and the initial size are the kernel's defaults.
  loop:
    - {name: net.ipv4.tcp_wmem, smaller_sizes: 4096 16384}
    - {name: net.ipv4.tcp_rmem, smaller_sizes: 4096 131072}

- name: Select TCP's congestion control
  when: p2pfl_node_tcp_congestion_control | length > 0
  ansible.posix.sysctl:
    name: net.ipv4.tcp_congestion_control
    value: "{{ p2pfl_node_tcp_congestion_control }}"
    sysctl_file: "{{ p2pfl_node_sysctl_file }}"
    sysctl_set: true
