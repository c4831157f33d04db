# What both playbooks derive from the operator's variables.
settings: "{{ kvtierd_settings | default('/etc/kvtierd/kvtierd.toml') }}"
rollout_links: "{{ kvtierd_weights | default({}) }}"
window_args: "{{ ['--window', kvtierd_window] if kvtierd_window is defined else [] }}"
retire_args: "{{ [kvtierd_retire | default([])] | flatten | map('regex_replace', '^', '--retire=') | list }}"
wait_args: "{{ (kvtierd_wait_args | default([]) + window_args + retire_args) | map('string') | list }}"
ctl: "{{ kvtierd_ctl | default(['kvtierctl']) }}"
surveys: "{{ ansible_play_hosts | map('extract', hostvars, 'survey') | list }}"
turn_sizes: "{{ groups.kvtierd_in_turns | default([]) | map('extract', hostvars, 'rollout_sizes') | first | default(1) }}"
