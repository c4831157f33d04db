# Pulls images on the hosts that lack them. It applies nothing: kvtierctl apply --cluster does that.
#
#   ansible-playbook -i inventory.ini pull.yml -e kvtierd_images=registry.example.com/vllm-memcache:2
#
# kvtierd_images            an image, or a list
# kvtierd_container_client  the program that pulls; by default docker
- name: Pull the engines' images
  hosts: kvtierd
  gather_facts: false
  vars:
    client: "{{ kvtierd_container_client | default('docker') }}"
  tasks:
    - name: Look for the images
      ansible.builtin.command:
        argv: ["{{ client }}", image, inspect, "{{ item }}"]
      loop: "{{ [kvtierd_images] | flatten }}"
      register: found
      check_mode: false
      changed_when: false
      failed_when: false

    # Not one that is there: a tag that has moved could not be taken back.
    - name: Pull those that are missing
      ansible.builtin.command:
        argv: ["{{ client }}", pull, "{{ item }}"]
      loop: "{{ found.results | rejectattr('rc', '==', 0) | map(attribute='item') }}"
      timeout: 3600
