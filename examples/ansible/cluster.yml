# Sets up a cluster, adds hosts to it, and renews its certificates. Nothing that runs is restarted.
# The package must be installed on all hosts, and kvtierctl on this machine, which keeps the CA.
#
#   kvtierctl certs init ~/kvtierd-ca                                              # once
#   ansible-playbook -i inventory.ini cluster.yml -e kvtierd_source=$PWD/kvtierd.toml
#   ansible-playbook -i inventory.ini cluster.yml -e kvtierd_source=$PWD/kvtierd.toml --tags renew
#
# Hosts that are nodes already get a new certificate and these settings, and reload them; then the others join.
# With --tags renew the nodes get only a new certificate. To change the voters, follow docs/recipes.md instead.
#
# kvtierd_source      the settings of all hosts, with all of them in [cluster] peers; keep a host's own in its conf.d
# kvtierd_ca          the directory of the CA on this machine
# kvtierd_node        the host's name in peers; by default its inventory name up to the first dot
# kvtierd_settings    the file on the host
# kvtierd_ctl         the command kvtierctl on the host, as a list; kvtierd_local_ctl is the one on this machine
- name: Join kvtierd's hosts and renew their certificates
  hosts: kvtierd
  any_errors_fatal: true
  gather_facts: false
  vars:
    node: "{{ kvtierd_node | default(inventory_hostname_short) }}"
    ctl: "{{ kvtierd_ctl | default(['kvtierctl']) + ['--settings', kvtierd_settings | default('/etc/kvtierd/kvtierd.toml')] }}"
    bundle: "{{ there.path }}/{{ node }}.bundle"
    is_node: "{{ (shown.stdout | from_json).certificates | default([]) | length > 0 }}"
  tasks:
    - name: Check the options
      ansible.builtin.assert:
        that: kvtierd_source is defined and not ansible_check_mode
        quiet: true
        fail_msg: Name the settings with -e kvtierd_source=FILE, and leave out --check.
      tags: renew

    - name: Look for the host's certificate
      ansible.builtin.command:
        argv: "{{ ctl + ['certs', 'show', '--json'] }}"
      register: shown
      changed_when: false
      failed_when: not shown.stdout  # it also exits with 1 for a certificate that has expired
      tags: renew

    - name: Install a bundle
      block:
        - name: Make a private directory on this machine
          ansible.builtin.tempfile:
            state: directory
          register: here
          delegate_to: localhost
          vars: &unprivileged
            ansible_become: false
          changed_when: false
          tags: renew

        - name: Make the bundle
          ansible.builtin.command:
            argv: >-
              {{ kvtierd_local_ctl | default(['kvtierctl']) + ['certs', 'bundle', node, '--settings', kvtierd_source,
                 '--ca', kvtierd_ca | default('~/kvtierd-ca') | expanduser, '--output', here.path] }}
          delegate_to: localhost
          vars: *unprivileged
          changed_when: false
          tags: renew

        - name: Make a private directory on the host
          ansible.builtin.tempfile:
            state: directory
          register: there
          changed_when: false
          tags: renew

        - name: Copy the bundle
          ansible.builtin.copy:
            src: "{{ here.path }}/{{ node }}.bundle"
            dest: "{{ bundle }}"
            mode: "0600"
          diff: false  # it holds a private key
          changed_when: false
          tags: renew

        # This refuses the bundle of another cluster, which the --force below would not.
        - name: Renew the node's certificate
          ansible.builtin.command:
            argv: "{{ ctl + ['certs', 'install', bundle] }}"
          when: is_node
          tags: renew

        - name: Give the node the settings, and reload them
          ansible.builtin.command:
            argv: "{{ ctl + item }}"
          loop:
            - [join, --force, --no-start, "{{ bundle }}"]
            - [reload]
          when: is_node

        - name: Join the new host
          ansible.builtin.command:
            argv: "{{ ctl + ['join', bundle] }}"
          when: not is_node

      always:
        - name: Remove the bundle from this machine
          ansible.builtin.file:
            path: "{{ here.path }}"
            state: absent
          delegate_to: localhost
          vars: *unprivileged
          when: here.path is defined
          changed_when: false
          tags: renew

        - name: Remove the bundle from the host
          ansible.builtin.file:
            path: "{{ there.path }}"
            state: absent
          when: there.path is defined
          changed_when: false
          tags: renew

    - name: Wait until the host knows the master
      ansible.builtin.command:
        argv: "{{ ctl + ['peers', '--json'] }}"
      register: peers
      until: (peers.stdout | from_json).master | default('') | length > 0
      retries: 40
      delay: 3
      changed_when: false
      failed_when: not (peers.stdout | from_json).master | default('')
