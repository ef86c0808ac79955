- name: Run holdfast status --check on both nodes
  ansible.builtin.command: holdfast status --check
  delegate_to: "{{ item }}"
  loop: "{{ groups.nodes }}"
  run_once: true
  register: status
  until: status.rc == 0
  retries: 60
  delay: 2
  changed_when: false
