# Pulls images, and rolls out links of weights and drop-ins one host at a time; the hosts of one engine go together.
# The first host that is not proven good gets its old files back, and the rollout stops there. rollback.yml takes it
# back on the others. It needs ansible-core and the rest of this directory. README.md lists the variables.
# kvtierd.toml needs no playbook: kvtierctl apply --cluster changes it.
#
#   ansible-playbook -i inventory.ini rollout.yml -e '{kvtierd_weights: {/data/weights/qwen3: qwen3-v2}}'
#   ansible-playbook -i inventory.ini rollout.yml -e kvtierd_images=registry.example.com/vllm-memcache:2
- name: Prepare the rollout
  hosts: kvtierd
  any_errors_fatal: true
  gather_facts: false
  vars_files: tasks/variables.yml
  module_defaults: &defaults
    kvtierd_host:
      settings: "{{ settings }}"
      ctl: "{{ ctl }}"
      wait_args: "{{ wait_args }}"
  vars:
    changes_files: "{{ kvtierd_weights is defined or kvtierd_drop_ins is defined or kvtierd_remove_drop_ins is defined }}"
  tasks:
    # A weights_id must change together with its host's link, which no revision can do.
    - name: Leave the settings to kvtierctl
      ansible.builtin.assert:
        that: kvtierd_template is undefined or rollout_links | length > 0
        quiet: true
        fail_msg: >-
          Nothing was changed: kvtierd_template only brings the weights_id that goes with kvtierd_weights. To change
          kvtierd.toml, run kvtierctl apply --cluster --wait --rollback in the CA's directory. Hosts that do not allow
          revisions first need cluster.yml --tags allow-revisions. For hosts without a CA, use kvtierd_drop_ins.

    - name: Check the options
      ansible.builtin.assert:
        that:
          - changes_files or kvtierd_images is defined
          - rollout_links is mapping
          - kvtierd_drop_ins | default([]) | reject('search', '[.]toml([.]j2)?$') | list == []
          - kvtierd_remove_drop_ins | default([]) | reject('match', '[^/.][^/]*[.]toml$') | list == []
        quiet: true
        fail_msg: >-
          Give any of -e '{kvtierd_weights: {LINK: TARGET}, kvtierd_images: [IMAGE], kvtierd_drop_ins: [FILE.toml],
          kvtierd_remove_drop_ins: [NAME.toml]}'. To change kvtierd.toml, run kvtierctl apply --cluster.

    - name: Check that the rollout can start
      kvtierd_host:
        step: survey_rollout
        given:
          weights: "{{ rollout_links }}"
      register: survey
      check_mode: false

    - name: Check that the links are in use
      ansible.builtin.assert:
        that: item in surveys | map(attribute='used_links') | flatten
        quiet: true
        fail_msg: No engine of these hosts loads {{ item }}. Name the link as the engine's model does.
      loop: "{{ rollout_links | list }}"

    - name: Pull the images that are missing
      kvtierd_host:
        step: pull
        given:
          client: "{{ kvtierd_container_client | default('docker') }}"
          image: "{{ item }}"
      loop: "{{ [kvtierd_images | default([])] | flatten }}"
      timeout: 3600

    - name: Note when the rollout began
      ansible.builtin.set_fact:
        rollout_began: "{{ now().timestamp() }}"
      run_once: true

    - name: Find the order
      ansible.builtin.import_tasks: tasks/turns.yml
      vars:
        hosts_in_order: "{{ ansible_play_hosts if changes_files else [] }}"

- name: Roll out the change
  hosts: &in_turns "{{ 'kvtierd_in_turns' if groups.kvtierd_in_turns is defined else '!all' }}"
  serial: "{{ turn_sizes }}"
  any_errors_fatal: true
  gather_facts: false
  vars_files: tasks/variables.yml
  module_defaults: *defaults
  vars:
    drop_in_directory: "{{ settings | dirname }}/conf.d"
    # What has failed on any host of this turn; empty while all is well.
    failures: >-
      {%- for host in ansible_play_batch -%}
      {%- for step in ['written', 'made', 'added', 'removed', 'checked', 'switched', 'restarted', 'applied'] -%}
      {%- set outcome = hostvars[host][step] | default({}) -%}
      {%- for result in outcome.results | default([outcome]) if result is failed %} {{ host }}: {{ result.msg }}
      {%- endfor -%}
      {%- endfor -%}
      {%- endfor -%}
  tasks:
    - name: Save the settings and links
      kvtierd_host:
        step: begin
        given:
          rollout: "{{ rollout_began }}"
          survey: "{{ survey }}"
          weights: "{{ rollout_links }}"

    # Errors are collected instead of rescued, because all hosts of the turn must go back if one has failed.
    - name: Change the hosts
      ignore_errors: "{{ not ansible_check_mode }}"
      when: not failures
      block:
        - name: Write the settings with the new weights_id
          ansible.builtin.template:  # keeps the file's owner and mode
            src: "{{ kvtierd_template }}"
            dest: "{{ settings }}"
            follow: true
          register: written
          when: kvtierd_template is defined

        - name: Make the directory of the drop-ins
          ansible.builtin.file:
            path: "{{ drop_in_directory }}"
            state: directory
            mode: go-w
          register: made
          when: kvtierd_drop_ins is defined

        - name: Write the drop-ins
          ansible.builtin.template:
            src: "{{ item }}"
            dest: "{{ drop_in_directory }}/{{ file_name }}"
            follow: true
            owner: "{{ survey.access.owner if is_new else omit }}"
            group: "{{ survey.access.group if is_new else omit }}"
            mode: "{{ survey.access.mode if is_new else omit }}"
          vars:
            file_name: "{{ item | basename | regex_replace('[.]j2$', '') }}"
            is_new: "{{ file_name not in survey.drop_ins }}"
          loop: "{{ kvtierd_drop_ins | default([]) }}"
          register: added

        - name: Remove drop-ins
          ansible.builtin.file:
            path: "{{ drop_in_directory }}/{{ item }}"
            state: absent
          loop: "{{ kvtierd_remove_drop_ins | default([]) }}"
          register: removed

        # A refusal by apply itself would come after a link is switched, or while other hosts wait for this one.
        - name: Check the new settings
          kvtierd_host:
            step: check
            given:
              engines: "{{ survey.engines }}"
          register: checked
          when: survey.engines | length > 0 or ansible_play_batch | length > 1

        - name: Switch the links to the new weights
          kvtierd_host:
            step: switch
            given:
              engines: "{{ survey.engines }}"
          register: switched
          when: survey.engines | length > 0

        - name: Restart the engines with the new weights
          kvtierd_host:
            step: restart
            given:
              pids: "{{ switched.pids }}"
          register: restarted
          throttle: 1  # the restart of one part restarts the others
          when: switched.pids is defined

        - name: Apply the settings and wait for the verdict
          kvtierd_host:
            step: apply
            given:
              accept: "{{ kvtierd_accept | default(['good', 'unchanged', 'ready']) }}"
              alone: "{{ ansible_play_batch | length == 1 }}"
          register: applied

    - name: Go back
      when: failures | default('', true) | length > 0
      block:
        - name: Take the change back
          ansible.builtin.include_tasks: tasks/take-back.yml

        - name: Stop the rollout
          ansible.builtin.fail:
            msg: >-
              {{ inventory_hostname }} runs its old settings again, and later hosts were not changed.
              rollback.yml takes the change back on earlier hosts. It failed on{{ failures }}

    - name: Keep the way back
      kvtierd_host:
        step: finish

- name: End the rollout
  hosts: *in_turns
  gather_facts: false
  vars_files: tasks/variables.yml
  module_defaults: *defaults
  tasks:
    - name: Note that it has reached all hosts
      kvtierd_host:
        step: mark_reached_all_hosts
      when: groups.kvtierd | difference(ansible_play_hosts) | length == 0
