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
        holdfast_format: "{{ 'rpm' if holdfast_package.endswith('.rpm') else 'deb' }}"

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ holdfast_package }}"
        dest: /var/cache/holdfast.{{ holdfast_format }}
        mode: "0644"

    - name: Install the Debian package, which restarts nothing
      ansible.builtin.apt:
        deb: /var/cache/holdfast.deb
      when: holdfast_format == 'deb'

    - name: Install the RPM, which restarts nothing
      ansible.builtin.dnf:
        name: /var/cache/holdfast.rpm
        # The RPM is not signed.
        disable_gpg_check: true
      when: holdfast_format == 'rpm'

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

- name: Find the machines that run an older binary
  hosts: nodes:witnesses
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    # Unlike a handler, this test also resumes a run that was interrupted. A service that is starting may have no process.
    - name: Find the running binary
      ansible.builtin.shell: readlink "/proc/$(systemctl show --property MainPID --value {{ holdfast_unit }})/exe"
      register: binary
      changed_when: false
      failed_when: false

    - name: Note whether the package has replaced it
      ansible.builtin.set_fact:
        holdfast_is_outdated: "{{ binary.stdout.endswith(' (deleted)') }}"

- name: Check the nodes
  hosts: nodes
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Read the role
      ansible.builtin.command: holdfast status --json
      when: holdfast_is_outdated
      register: before
      changed_when: false

    - name: Note the role, and whether the node has yet to be drained
      ansible.builtin.set_fact:
        holdfast_is_primary: "{{ holdfast_is_outdated and (before.stdout | from_json).role == 'primary' }}"
        holdfast_is_untouched: "{{ holdfast_is_outdated and not (before.stdout | from_json).drained }}"

    # Between the first drain and the last restart, the connections may be unprotected however long the playbook waits.
    - name: Note whether this run begins the upgrade, or resumes it
      ansible.builtin.set_fact:
        holdfast_begins: "{{ groups.nodes | map('extract', hostvars, 'holdfast_is_untouched') is all }}"

    - name: Wait until the connections are protected
      ansible.builtin.import_tasks: await.yml
      when: holdfast_begins

    # The command succeeds if the connections survive, whether by the log or by snapshots.
    - name: Check that the new release can take over
      ansible.builtin.command: holdfast upgrade-check {{ holdfast_upgrade_check_options | default('') }}
      when: holdfast_is_outdated
      changed_when: false

- name: Restart the witness
  hosts: witnesses
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Restart the service
      ansible.builtin.systemd:
        name: holdfast-witness
        state: restarted
      when: holdfast_is_outdated

    - name: Wait until the connections are protected
      ansible.builtin.import_tasks: await.yml
      when: hostvars[groups.nodes[0]].holdfast_begins

- name: Restart the backup
  hosts: nodes
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    # systemd would restart the node even if the drain failed.
    - name: Drain and restart the node
      ansible.builtin.shell: holdfast drain --wait=60 && systemctl restart holdfast
      when: holdfast_is_outdated and not holdfast_is_primary
      changed_when: true

- name: Restart the primary at once, because it may have no backup
  hosts: nodes
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Drain and restart the node
      ansible.builtin.shell: holdfast drain --wait=60 && systemctl restart holdfast
      when: holdfast_is_primary
      changed_when: true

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
