- name: Check that the study is the one that was reviewed
  ansible.builtin.assert:
    quiet: true
    that: p2pfl_node_named_study.digest.startswith('sha256:' ~ p2pfl_node_study_digits)
    fail_msg: >-
      The study {{ p2pfl_node_study_name }} at {{ inventory_hostname }} has another digest. Review it again:
      p2pfl-node study show {{ p2pfl_node_study_name }}

# The site that starts a study runs its code once, even if it takes no part. The commands have no check mode.
- name: Prepare and approve the study where it runs
  when:
    - inventory_hostname in p2pfl_node_named_study.study.privacy.sites | default([inventory_hostname])
      or inventory_hostname == p2pfl_node_named_study.by
    - not ansible_check_mode
  block:
    - name: Create a temporary directory
      ansible.builtin.tempfile:
        path: /var/tmp  # /tmp may be in memory
        prefix: p2pfl-node.
        state: directory
      changed_when: false
      register: p2pfl_node_upload

    - name: Create the directory for the wheels
      ansible.builtin.file:
        path: "{{ p2pfl_node_upload.path }}/wheels"
        state: directory
        mode: "0755"
      changed_when: false

    # With that empty directory, this attempt uses no index. It succeeds at a site that is already prepared.
    - name: Try without an upload
      when: p2pfl_node_uploads | length > 0
      ansible.builtin.command:
        argv: "{{ p2pfl_node_prepare_command + ['--wheels', p2pfl_node_upload.path ~ '/wheels'] }}"
      register: p2pfl_node_tried
      changed_when: (p2pfl_node_tried.stdout | default('{}', true) | from_json).changed | default(false)
      failed_when: false

    - name: Upload the wheels and the weights
      when: p2pfl_node_needs_installation | bool
      ansible.builtin.copy:
        src: "{{ item.value | expanduser | realpath }}/"
        dest: "{{ p2pfl_node_upload.path }}/{{ item.key }}/"
        decrypt: false
        mode: "0644"
        directory_mode: "0755"
      loop: "{{ p2pfl_node_uploads }}"
      changed_when: false

    - name: Install the packages and the weights, and check the study
      when: p2pfl_node_needs_installation | bool
      ansible.builtin.command:
        argv: "{{ p2pfl_node_prepare_command + p2pfl_node_source_options }}"
      register: p2pfl_node_prepared
      changed_when: (p2pfl_node_prepared.stdout | default('{}', true) | from_json).changed | default(false)

    - name: Approve the study
      when:
        - p2pfl_node_approve | bool
        - p2pfl_node_named_study.view.proposal or inventory_hostname not in p2pfl_node_named_study.approved_by
        - p2pfl_node_named_study.view.state != 'finished'
      ansible.builtin.command:
        argv: [p2pfl-node, study, approve, "{{ p2pfl_node_study_name }}", --digest, "{{ p2pfl_node_study_digits }}"]
      changed_when: true
  always:
    - name: Remove the temporary directory
      when: p2pfl_node_upload.path is defined
      ansible.builtin.file:
        path: "{{ p2pfl_node_upload.path }}"
        state: absent
      changed_when: false
