# Puts hosts_in_order into the group kvtierd_in_turns. With turn_sizes as its serial, a play takes them turn by turn.
- name: Note which hosts belong together
  ansible.builtin.set_fact:
    rollout_place:
      name: "{{ inventory_hostname }}"
      ties: "{{ survey.ties | default([]) + ([kvtierd_together] if kvtierd_together is defined else []) }}"
      urgent: "{{ survey.urgent | default(false) }}"

- name: Divide the hosts into turns
  kvtierd_turns:
    hosts: "{{ hosts_in_order | map('extract', hostvars, 'rollout_place') | list }}"
    forks: "{{ ansible_forks }}"
  register: divided
  run_once: true

- name: Line the hosts up
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: kvtierd_in_turns
    rollout_sizes: "{{ divided.turns | map('length') | list }}"
  loop: "{{ divided.turns | flatten }}"
  changed_when: false
