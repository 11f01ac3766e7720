- name: Check that no node joins a cluster on raftos
  when: p2pfl_node_joiners | length > 0 or p2pfl_node_is_adding | default(false)
  ansible.builtin.import_tasks: changeable_members.yml

# The engines have separate logs, so the other one would start without the cluster's studies and models.
- name: Check that a node that has run keeps its consensus engine
  ansible.builtin.shell: |
    if test -e {{ p2pfl_node_state | quote }}/consensus || test -e {{ p2pfl_node_state | quote }}/raftos; then
      engine=p2pfl
      if grep -Eqs '^[^#]*\bengine\W*=\W*raftos' {{ p2pfl_node_config | quote }}; then engine=raftos; fi
      if test $engine != {{ 'raftos' if p2pfl_node_uses_raftos | bool else 'p2pfl' }}; then
        echo "This node has run with the engine $engine, and a cluster cannot change its engine. Nothing was changed." >&2
        echo "Set p2pfl_node_engine to $engine, or create a new cluster." >&2
        exit 1
      fi
    fi
  check_mode: false
  changed_when: false
