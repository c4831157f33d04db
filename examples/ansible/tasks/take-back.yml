# Takes the latest change back on the hosts of one turn.
- name: Restore the settings and links
  kvtierd_host:
    step: restore
    given:
      replaced_keys: "{{ applied.replaced_keys | default([]) }}"  # none in rollback.yml, which an operator asks for
  register: restored

- name: Restart the engines with the old weights
  kvtierd_host:
    step: restart
    given:
      pids: "{{ restored.pids }}"
  throttle: 1  # the restart of one part restarts the others
  when: restored.pids | length > 0

- name: Apply the old settings and wait until the units are ready
  kvtierd_host:
    step: apply_restored
