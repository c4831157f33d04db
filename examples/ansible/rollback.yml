# Takes the latest rollout back on the hosts that it has changed: settings, drop-ins and the links of weights.
# kvtierctl rollback --cluster takes back what kvtierctl apply --cluster has changed.
# Hosts with a unit that is not ready go first, then the others from last to first. --check only lists the files.
#
#   ansible-playbook -i inventory.ini rollback.yml
- name: Find the latest rollout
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
    latest: "{{ surveys | map(attribute='rollout') | max }}"
    taken_back: "{{ surveys | map(attribute='taken_back') | max }}"
    # So that running this twice, or after a rollout that stopped at its first host, undoes no good change.
    is_earlier: "{{ taken_back | float > latest | float }}"
    wants_earlier: "{{ kvtierd_earlier | default(false) | bool }}"
    has_work: "{{ not is_earlier or wants_earlier }}"
    has_later_revision: "{{ surveys | map(attribute='revised') | max > [latest | float, taken_back | float] | max }}"
    changed_hosts: >-
      {{ ansible_play_hosts | zip(surveys) | selectattr('1.rollout', '==', latest | float) | map('first') | list }}
  tasks:
    - name: Read the host's record
      kvtierd_host:
        step: survey_rollback
      register: survey
      check_mode: false

    - name: Check that there is a rollout
      ansible.builtin.assert:
        that: latest | float > 0 or not has_work
        quiet: true
        fail_msg: >-
          Nothing was changed: these hosts have no rollout to take back. For a change of kvtierd.toml, run
          kvtierctl rollback --cluster in the CA's directory; for one that was made by hand, kvtierctl rollback on its hosts.
      run_once: true

    # Whoever wants a revision undone must not get older weights instead.
    - name: Check that the rollout is the latest change
      ansible.builtin.assert:
        that: wants_earlier or not has_later_revision
        quiet: true
        fail_msg: >-
          Nothing was changed: the latest change is a revision, which kvtierctl rollback --cluster takes back in the CA's
          directory. To take back the rollout before it, add -e kvtierd_earlier=true.
      run_once: true

    - name: Say that there is nothing to do
      ansible.builtin.debug:
        msg: The latest rollout has been taken back already. To take back the one before it, add -e kvtierd_earlier=true.
      run_once: true
      when: not has_work

    - name: Check what is to be restored
      ansible.builtin.assert:
        that: survey.obstacles == []
        success_msg: "To be restored: {{ survey.paths | join(', ') }}"
        fail_msg: >-
          No host was changed, because {{ survey.obstacles | join(', and ') }}. Undo that, leave this host out
          with --limit, or give rollout.yml the files and weights that you want.
      when: has_work and inventory_hostname in changed_hosts

    - name: Find the order
      ansible.builtin.import_tasks: tasks/turns.yml
      vars:
        hosts_in_order: "{{ changed_hosts | reverse | list if has_work and not ansible_check_mode else [] }}"

- name: Take the rollout back
  hosts: "{{ 'kvtierd_in_turns' if groups.kvtierd_in_turns is defined else '!all' }}"
  serial: "{{ turn_sizes }}"
  any_errors_fatal: true
  gather_facts: false
  vars_files: tasks/variables.yml
  module_defaults: *defaults
  tasks:
    - name: Take the change back
      ansible.builtin.import_tasks: tasks/take-back.yml
