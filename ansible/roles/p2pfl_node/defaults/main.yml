# Documented, along with the required variables, in meta/argument_specs.yml: ansible-doc --type role p2pfl_node
p2pfl_node_address: "{{ ansible_host | default(inventory_hostname) }}"
p2pfl_node_mesh_port: 7000
p2pfl_node_engine: p2pfl
p2pfl_node_join: false
p2pfl_node_settings: {}
p2pfl_node_data: {digits: {source: digits}}
p2pfl_node_accept: "{{ p2pfl_node_settings.studies.accept | default('all' if p2pfl_node_needs_no_approval | bool else 'ask') }}"
p2pfl_node_study: study.toml
p2pfl_node_version: ""
p2pfl_node_finalize: false
p2pfl_node_python_version: "3.11"
p2pfl_node_require_time_sync: true
p2pfl_node_require_ping: true
p2pfl_node_tcp_buffer_mib: 0
p2pfl_node_tcp_congestion_control: ""
p2pfl_node_control_command: p2pfl-node
p2pfl_node_control_folder: "~/p2pfl-node/{{ p2pfl_node_cluster }}"
p2pfl_node_renew_within_days: 90
p2pfl_node_wheels: ""
p2pfl_node_weights: ""
p2pfl_node_approve: false
