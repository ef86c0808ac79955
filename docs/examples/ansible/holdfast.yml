# Installs, reconfigures or upgrades a pair with a witness, and keeps its connections. See ansible.md in the manual.
#   ansible-playbook -i inventory.yml holdfast.yml -e holdfast_package=PATH

- name: Install the package and the configuration
  hosts: nodes:witnesses
  become: true
  gather_facts: false
  # An invalid file or an unreachable machine must stop the run before anything restarts.
  any_errors_fatal: true
  tasks:
    - name: Choose the service and its file
      ansible.builtin.set_fact:
        holdfast_unit: "{{ 'holdfast' if inventory_hostname in groups.nodes else 'holdfast-witness' }}"
        holdfast_file: "/etc/holdfast/{{ 'node' if inventory_hostname in groups.nodes else 'witness' }}.toml"

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ holdfast_package }}"
        dest: /var/cache/holdfast.deb
        mode: "0644"

    - name: Install the package, which restarts nothing
      ansible.builtin.apt:
        deb: /var/cache/holdfast.deb

    - name: Write the configuration
      ansible.builtin.template:
        src: holdfast.toml.j2
        dest: "{{ holdfast_file }}"
        mode: "0600"
        validate: holdfast check -c %s
      # A diff would show the secret.
      diff: false

    # A new cluster forms only once all three machines have started.
    - name: Start the service
      ansible.builtin.systemd:
        name: "{{ holdfast_unit }}"
        state: started
        enabled: true
        no_block: true

- name: Restart the machines that run an older binary, one at a time
  hosts: witnesses:nodes
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Wait until the connections are protected
      ansible.builtin.import_tasks: await.yml

    # Unlike a handler, this test also resumes a run that was interrupted.
    - name: Find the running binary
      ansible.builtin.shell: readlink "/proc/$(systemctl show --property MainPID --value {{ holdfast_unit }})/exe"
      register: binary
      changed_when: false

    - name: Replace the running binary
      when: binary.stdout.endswith(' (deleted)')
      block:
        - name: Check that the new release can take over
          ansible.builtin.command: holdfast upgrade-check
          when: inventory_hostname in groups.nodes
          register: verdict
          changed_when: false
          failed_when: verdict.rc != 0 or 'without interruption' not in verdict.stdout

        - name: Restart the service, which drains a node first
          ansible.builtin.systemd:
            name: "{{ holdfast_unit }}"
            state: restarted

- name: Apply the configuration
  hosts: nodes
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait for the last restart
      ansible.builtin.import_tasks: await.yml

    - name: Reload both nodes
      ansible.builtin.command: holdfast reload --wait=180
      register: reload
      changed_when: "'no changes' not in reload.stdout"

    - name: Wait until the connections are protected
      ansible.builtin.import_tasks: await.yml
