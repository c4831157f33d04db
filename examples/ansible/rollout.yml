# Rolls out new settings one host at a time. The first host that is not proven good gets its old settings back,
# and the rollout stops there. docs/operator.md explains the verdicts. It needs only ansible-core.
# If it is interrupted, or the old settings do not start either, kvtierd.toml.before-rollout stays on the host,
# and the next run stops there until you remove it.
#
#   ansible-playbook -i inventory.ini rollout.yml -e kvtierd_template=$PWD/kvtierd.toml
#
# kvtierd_template    the new settings; a Jinja template, so it may use host variables
# kvtierd_settings    the file on the host
# kvtierd_wait_args   a list of options for kvtierctl apply --wait, such as ["--window", "120"]
# kvtierd_accept      the verdicts that let the rollout go on; add unproven to go on past idle hosts
# kvtierd_ctl         the command kvtierctl, as a list
- name: Roll out kvtierd's settings
  hosts: kvtierd
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  vars:
    settings: "{{ kvtierd_settings | default('/etc/kvtierd/kvtierd.toml') }}"
    saved: "{{ settings }}.before-rollout"
    accept: "{{ kvtierd_accept | default(['good', 'unchanged', 'ready']) }}"
    apply: >-
      {{ kvtierd_ctl | default(['kvtierctl']) + ['--settings', settings, 'apply', '--wait', '--json']
         + kvtierd_wait_args | default([]) }}
  tasks:
    - name: Look for an unfinished rollout
      ansible.builtin.stat:
        path: "{{ saved }}"
      register: unfinished

    - name: Check that the rollout can start
      ansible.builtin.assert:
        that: kvtierd_template is defined and not unfinished.stat.exists
        quiet: true
        fail_msg: >-
          {% if kvtierd_template is undefined %}Name the new settings with -e kvtierd_template=FILE.{% else %}An
          earlier rollout did not finish here. To undo it, copy {{ saved }} over {{ settings }} and run
          kvtierctl apply. In either case remove {{ saved }}.{% endif %}

    - name: Save the settings
      ansible.builtin.command:
        argv: [cp, -p, --, "{{ settings }}", "{{ saved }}"]
      changed_when: false

    - name: Change the host
      block:
        - name: Write the new settings
          ansible.builtin.template:  # keeps the file's owner and mode
            src: "{{ kvtierd_template }}"
            dest: "{{ settings }}"
            follow: true

        - name: Apply them and wait for the verdict
          ansible.builtin.command:
            argv: "{{ apply }}"
          register: applied
          vars:
            verdict: "{{ (applied.stdout | default('{}', true) | from_json).verdict | default('error') }}"
          changed_when: verdict != 'unchanged'
          failed_when: verdict not in accept
          when: not ansible_check_mode

      rescue:
        - name: Restore the settings
          ansible.builtin.copy:
            src: "{{ saved }}"
            dest: "{{ settings }}"
            remote_src: true
            follow: true

        - name: Apply the old settings and wait until the units are ready
          ansible.builtin.command:
            argv: "{{ apply + ['--window', '0'] }}"
          register: restored

    - name: Remove the saved settings
      ansible.builtin.file:
        path: "{{ saved }}"
        state: absent
      changed_when: false

    - name: Stop the rollout
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} runs its old settings again, and later hosts were not changed.
          {{ report.why | default(report.error.message) | default(ansible_failed_result.msg) }}
      vars:
        report: "{{ applied.stdout | default('{}', true) | from_json }}"
      when: restored is defined
