# Internal: do not set these in an inventory. The default port matches the package's SELinux module and firewalld service.
p2pfl_node_packages: [p2pfl-node, p2pfl-node-core, p2pfl-trainer, p2pfl-node-selinux]
p2pfl_node_pki: /etc/p2pfl-node/pki
p2pfl_node_config: /etc/p2pfl-node/node.toml
p2pfl_node_state: /var/lib/p2pfl-node
p2pfl_node_sysctl_file: /etc/sysctl.d/90-p2pfl-node.conf
p2pfl_node_first_study: /etc/p2pfl-node/study.toml
# The bundled digits need only these keys. Any other one may lead to a site's own data.
p2pfl_node_has_only_public_data: >-
  {{ 'data' not in p2pfl_node_settings and p2pfl_node_data.values() | map('list') | flatten
     | difference(['source', 'shard', 'shards', 'alpha', 'seed', 'epsilon']) | length == 0 }}
p2pfl_node_is_on_loopback: >-
  {{ p2pfl_node_addresses.values() | reject('match', '(127([.][0-9]+){3}|::1|localhost)$') | list | length == 0 }}
p2pfl_node_needs_no_approval: >-
  {{ p2pfl_node_has_only_public_data | bool or p2pfl_node_is_on_loopback | bool or p2pfl_node_settings.studies.accept_code | default(false) }}
p2pfl_node_studies: >-
  {{ {'accept': p2pfl_node_accept} | combine({'first': p2pfl_node_first_study} if p2pfl_node_accept == 'all' else {}) }}
p2pfl_node_largest_clock_offset_s: 30
p2pfl_node_health_attempts: 60
p2pfl_node_authority: "{{ p2pfl_node_control_folder | expanduser }}/ca"
p2pfl_node_requests: "{{ p2pfl_node_control_folder | expanduser }}/requests"
p2pfl_node_backups: "{{ p2pfl_node_control_folder | expanduser }}/backups"
# No node's name has an underscore.
p2pfl_node_ledger_archive: "{{ p2pfl_node_backup | expanduser }}/{{ inventory_hostname }}_ledgers.tar.gz"
p2pfl_node_has_ledgers: "{{ p2pfl_node_ledger_listing.stdout_lines | default([]) | reject('equalto', 'privacy/') | length > 0 }}"

p2pfl_node_own_consensus: "{{ p2pfl_node_settings.consensus | default({}) }}"
p2pfl_node_uses_raftos: "{{ 'raftos' in [p2pfl_node_engine, p2pfl_node_own_consensus.engine | default('')] }}"
p2pfl_node_raftos_port: 7001
p2pfl_node_raftos_secret: "{{ p2pfl_node_own_consensus.raftos_secret | default(p2pfl_node_pki ~ '/raftos.secret') }}"
p2pfl_node_engine_settings: >-
  {{ {'consensus': {'engine': 'raftos', 'raftos_secret': p2pfl_node_raftos_secret}} if p2pfl_node_uses_raftos | bool else {} }}

p2pfl_node_joiners: >-
  {{ groups.p2pfl_node | map('extract', hostvars) | selectattr('p2pfl_node_join', 'defined')
     | selectattr('p2pfl_node_join') | map(attribute='inventory_hostname') }}
p2pfl_node_founders: "{{ groups.p2pfl_node | difference(p2pfl_node_joiners) }}"
# The founding members and this node, so that adding a node changes no other node's configuration.
p2pfl_node_members: "{{ (p2pfl_node_founders + [inventory_hostname]) | unique | sort }}"

p2pfl_node_addresses: >-
  {%- set found = {} -%}
  {%- for name in groups.p2pfl_node -%}
  {%- set host = hostvars[name] -%}
  {%- set _ = found.update({name: host.p2pfl_node_address | default(host.ansible_host | default(name))}) -%}
  {%- endfor -%}
  {{ found }}
p2pfl_node_peer_addresses: >-
  {{ p2pfl_node_addresses | dict2items | rejectattr('key', 'equalto', inventory_hostname) | map(attribute='value') }}

p2pfl_node_tcp_rules: >-
  {%- set found = [] -%}
  {%- for address in p2pfl_node_peer_addresses -%}
  {%- set family = 'ipv6' if ':' in address else 'ipv4' -%}
  {%- set _ = found.append('rule family="' ~ family ~ '" source address="' ~ address
                           ~ '" port port="' ~ p2pfl_node_mesh_port ~ '" protocol="tcp" accept') -%}
  {%- endfor -%}
  {{ found }}
p2pfl_node_udp_rules: >-
  {{ p2pfl_node_tcp_rules | map('replace', 'port="' ~ p2pfl_node_mesh_port ~ '" protocol="tcp"',
                                'port="' ~ p2pfl_node_raftos_port ~ '" protocol="udp"') }}
p2pfl_node_rules: "{{ p2pfl_node_tcp_rules + (p2pfl_node_udp_rules if p2pfl_node_uses_raftos | bool else []) }}"
# For release 0.1, this role created the UDP rules with either engine.
p2pfl_node_former_rules: "{{ [] if p2pfl_node_uses_raftos | bool else p2pfl_node_udp_rules }}"

p2pfl_node_study_attempts: 10
p2pfl_node_study_digits: "{{ p2pfl_node_study_digest | string | regex_replace('^sha256:', '') }}"
p2pfl_node_named_studies: "{{ p2pfl_node_listing.stdout | from_json | selectattr('study.name', 'equalto', p2pfl_node_study_name | string) }}"
p2pfl_node_named_study: "{{ p2pfl_node_named_studies | first }}"
p2pfl_node_uploads: "{{ {'wheels': p2pfl_node_wheels, 'weights': p2pfl_node_weights} | dict2items | selectattr('value') }}"
p2pfl_node_prepare_command: [p2pfl-node, study, prepare, "{{ p2pfl_node_study_name }}", --digest, "{{ p2pfl_node_study_digits }}", --json]
# Without an environment, the first attempt may have passed with the site's own versions instead of the study's.
p2pfl_node_needs_installation: >-
  {{ p2pfl_node_tried.rc | default(1) != 0
     or (p2pfl_node_wheels != '' and (p2pfl_node_tried.stdout | from_json).python is none) }}
p2pfl_node_source_options: >-
  {%- set found = [] -%}
  {%- for upload in p2pfl_node_uploads -%}
  {%- set _ = found.extend(['--' ~ upload.key, p2pfl_node_upload.path ~ '/' ~ upload.key]) -%}
  {%- endfor -%}
  {{ found }}
