# Sets up a cluster, adds hosts to it, and renews its certificates. Nothing that runs is restarted.
# The package must be installed on all hosts, and kvtierctl on this machine, which keeps the CA.
#
#   kvtierctl certs init ~/kvtierd-ca                                    # once; then put kvtierd.toml there
#   ansible-playbook -i inventory.ini cluster.yml
#   ansible-playbook -i inventory.ini cluster.yml --tags renew
#   ansible-playbook -i inventory.ini cluster.yml --tags allow-revisions
#
# Hosts that are nodes already get a new certificate; then the others join. To add a host, first give the nodes its entry
# in peers with kvtierctl apply --cluster. To change the voters, follow docs/recipes.md instead.
# With --tags renew, no host joins.
# Hosts that join let kvtierctl apply --cluster change them, which makes the CA's key root there.
# --tags allow-revisions does only that, for nodes that lack the permission.
#
# kvtierd_ca          the directory of the CA on this machine
# kvtierd_source      the settings of all hosts, by default kvtierd.toml in that directory; keep a host's own in its conf.d
# kvtierd_node        the host's name in peers; by default its inventory name up to the first dot
# kvtierd_settings    the file on the host
# kvtierd_ctl         the command kvtierctl on the host, as a list; kvtierd_local_ctl is the one on this machine
- name: Join kvtierd's hosts and renew their certificates
  hosts: kvtierd
  any_errors_fatal: true
  gather_facts: false
  vars:
    node: "{{ kvtierd_node | default(inventory_hostname_short) }}"
    ca: "{{ kvtierd_ca | default('~/kvtierd-ca') | expanduser }}"
    source: "{{ kvtierd_source | default(ca ~ '/kvtierd.toml') }}"
    settings: "{{ kvtierd_settings | default('/etc/kvtierd/kvtierd.toml') }}"
    ctl: "{{ kvtierd_ctl | default(['kvtierctl']) + ['--settings', settings] }}"
    bundle: "{{ there.path }}/{{ node }}.bundle"
    is_node: "{{ (shown.stdout | from_json).certificates | default([]) | length > 0 }}"
  tasks:
    - name: Check the options
      ansible.builtin.assert:
        that: not ansible_check_mode
        quiet: true
        fail_msg: Leave out --check.
      tags: always

    - name: Look for the host's certificate
      ansible.builtin.command:
        argv: "{{ ctl + ['certs', 'show', '--json'] }}"
      register: shown
      changed_when: false
      failed_when: not shown.stdout  # it also exits with 1 for a certificate that has expired
      tags: always

    - name: Let the CA's key change the node's settings
      ansible.builtin.command:
        argv: "{{ ctl + ['revisions', 'allow'] }}"
      when: is_node
      tags: [never, allow-revisions]

    - name: Check that the nodes have these settings
      when: is_node
      block:
        - name: Read the settings on this machine
          ansible.builtin.stat:
            path: "{{ source }}"
            follow: true
          register: wanted
          delegate_to: localhost
          vars: &unprivileged
            ansible_become: false
          failed_when: not wanted.stat.exists

        - name: Read the node's settings
          ansible.builtin.stat:
            path: "{{ settings }}"
            follow: true
          register: present

        - name: Leave the settings to kvtierctl
          ansible.builtin.assert:
            that: present.stat.checksum | default('') == wanted.stat.checksum
            quiet: true
            fail_msg: >-
              Nothing was changed: {{ node }} has other settings than {{ source }}. First run
              kvtierctl apply --cluster --wait --ca {{ ca }} --settings {{ source }}.
              Hosts that do not allow revisions need --tags allow-revisions before that.

    - name: Install a bundle
      block:
        - name: Make a private directory on this machine
          ansible.builtin.tempfile:
            state: directory
          register: here
          delegate_to: localhost
          vars: *unprivileged
          changed_when: false
          tags: renew

        - name: Make the bundle
          ansible.builtin.command:
            argv: >-
              {{ kvtierd_local_ctl | default(['kvtierctl']) + ['certs', 'bundle', node, '--settings', source,
                 '--ca', ca, '--output', here.path] }}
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

        - name: Renew the node's certificate
          ansible.builtin.command:
            argv: "{{ ctl + ['certs', 'install', bundle] }}"
          when: is_node
          tags: renew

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
