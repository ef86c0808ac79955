# The pair and the witness from getting-started.md. A host's name here is also its name in the cluster.
nodes:
  hosts:
    a: { ansible_host: 192.0.2.11 }
    b: { ansible_host: 192.0.2.12 }
witnesses:
  hosts:
    witness: { ansible_host: 192.0.2.9 }
all:
  vars:
    ansible_user: root
    # The address on which the machines reach each other.
    holdfast_address: "{{ ansible_host }}"
    holdfast_vip: 192.0.2.100/24
    holdfast_port: 5432
    holdfast_backends: [192.0.2.21]
    holdfast_detection_timeout_ms: 300
    # The first run creates this file. Keep it, or replace this line with a value from your vault.
    holdfast_secret: "{{ lookup('password', inventory_dir + '/secret', chars=['0123456789abcdef'], length=64) }}"
