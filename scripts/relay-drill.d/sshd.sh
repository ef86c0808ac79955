# An sshd behind a relay, with keys and settings of its own: scp takes a file there and another one back. Sourced by relay-drill.
# shellcheck shell=bash disable=SC2154

PORTS+=(sshd:2222)
NEEDS+=(scp:openssh-client)
SECRET_BYTES=$((256 * 1024 * 1024))

serve_sshd() {
    install -d -o postgres "$WORK/ssh"
    # An sshd that is not root's lets in its own user, and asks the machine for nothing.
    "${AS_POSTGRES[@]}" ssh-keygen -q -t ed25519 -N '' -f "$WORK/ssh/host"
    ssh-keygen -q -t ed25519 -N '' -f "$WORK/ssh-key"
    echo "[$VIP]:2222 $(cut -d' ' -f1,2 "$WORK/ssh/host.pub")" >"$WORK/known_hosts"
    cat >"$WORK/sshd.conf" <<CONF
Port 2222
ListenAddress $BACKEND_ADDRESS
HostKey $WORK/ssh/host
AuthorizedKeysFile $WORK/ssh-key.pub
PidFile none
# The folder is below one in which all may write.
StrictModes no
PasswordAuthentication no
KbdInteractiveAuthentication no
Subsystem sftp internal-sftp
CONF
    serve sshd "${AS_POSTGRES[@]}" "$(command -v sshd)" -D -e -f "$WORK/sshd.conf"
}

prepare_sshd() { head -c "$SECRET_BYTES" "$WORK/www/file" >"$WORK/ssh-file"; }

use_sshd() {
    # Kbit/s
    local rate=$((SECRET_BYTES * 8 / 1000 / SECONDS_OF_ALL))
    local copy=(scp -q -F none -i "$WORK/ssh-key" -o UserKnownHostsFile="$WORK/known_hosts" -l "$rate" -P 2222)
    client scp-there "${copy[@]}" "$WORK/ssh-file" "postgres@$VIP:$WORK/ssh/there"
    client scp-back "${copy[@]}" "postgres@$VIP:$WORK/ssh-file" "$WORK/ssh-back"
}

ask_sshd() {
    check "sshd: the scp upload is intact" cmp "$WORK/ssh/there" "$WORK/ssh-file"
    check "sshd: the scp download is intact" cmp "$WORK/ssh-back" "$WORK/ssh-file"
    check "sshd: no errors in the log" lacks 'error|fatal|reset|[Cc]orrupted|timed out|Bad packet' "$WORK/sshd.err"
}
