//! Pools in host mode: checks by a command, backup backends, host names, and what the backends and the log receive.

use harness::{Backend, Lab, Service, VIP, holdfast_path, wait_for};

use crate::changes::{edit, reload, reload_all};
use crate::host::{echo_client, up};

fn await_backends_with(lab: &Lab, text: &str) {
    wait_for(&format!("the backends to show {text}"), 20, || {
        lab.holdfast("backends", "a", &[]).contains(text)
    });
}

#[test]
fn command_runs_without_privileges_and_decides_the_health() {
    let (lab, directory) = (up(&[]), tempfile::tempdir().unwrap());
    let path = directory.path().display();
    let lab = lab.set("LAB_EDIT", format!(r"s|^lone_start_ms.*|&\ncheck_directory = '{path}'|"));
    let install = |lab: &Lab, script: &str| {
        std::fs::write(directory.path().join("new"), format!("#!/bin/sh\n{script}\n")).unwrap();
        lab.sh(&format!("chmod 755 {path} {path}/new; mv {path}/new {path}/probe"));
    };
    install(
        &lab,
        "sleep 2; echo $(id -un) $HAPROXY_SERVER_NAME $3 $4 $HOME $(ls /proc/self/fd) >/dev/stderr; exit 3",
    );
    let _backend = Backend::echo(&lab, "backend", 9000);
    let lab = lab.serving(
        "[[cluster.service]]\nname = 'db'\nkind = 'relay'\nport = 1000\npool = 'db'\n\
         [[cluster.pool]]\nname = 'db'\nforward = false\ncheck = 'command'\ncheck_command = 'probe'\ncheck_every_ms = 200\n\
         check_timeout_ms = 4000\ncheck_fall = 1\nbackend = [{ name = 'x', address = '10.77.0.20:9000', check_port = 8008 }]\n",
    );
    assert!(
        !lab.succeeds("echo x | socat -t 2 - TCP:$VIP:1000 | grep -q x"),
        "the first result should precede the start"
    );
    await_backends_with(&lab, "down: exit code 3: nobody x 10.77.0.20 8008 0 1 2 3  ");

    // Any lookup of a user or a group would now hang.
    let node = lab.pid("a").unwrap();
    lab.sh(&format!(
        "choom -n 500 -p {node}; mkfifo stuck
        for file in passwd group; do nsenter -m -t {node} mount --bind $PWD/stuck /etc/$file; done"
    ));
    install(
        &lab,
        "echo $(cat /proc/self/oom_score_adj; grep -E '^(Gid|Groups)' /proc/self/status); exit 4",
    );
    await_backends_with(&lab, "exit code 4: 0 Gid: 65534 65534 65534 65534 Groups: 65534  ");

    install(&lab, "sleep 0.4; head -c 200000 /dev/zero");
    wait_for("a client to be served", 20, || {
        lab.succeeds("echo x | socat -t 2 - TCP:$VIP:1000 | grep -q x")
    });
    install(&lab, &format!("tail -f {path}/probe & wait"));
    await_backends_with(&lab, "down: timed out");
    install(&lab, "true");
    wait_for("the script's child to end", 10, || {
        !lab.succeeds(&format!("pgrep -f '^tail -f {path}'"))
    });

    edit(&lab, "a", "s/'probe'/'missing'/");
    let (succeeded, text) = reload(&lab, "a", &[]);
    assert!(!succeeded && text.contains("install it on every node"), "{text}");
}

#[test]
fn clients_leave_the_backup_exactly_when_a_regular_backend_becomes_available() {
    let lab = up(&[]);
    let _backup = Backend::echo(&lab, "backend", 9010);
    let tables = [(1000, false), (1001, true)].map(|(port, forward)| {
        format!(
            "[[cluster.service]]\nname = 's{port}'\nkind = 'relay'\nport = {port}\npool = 's{port}'\n\
             [[cluster.pool]]\nname = 's{port}'\nforward = {forward}\ncheck = 'connect'\ncheck_every_ms = 300\n\
             when_up = 'reset_backups'\nbackend = [{{ name = 'x', address = '10.77.0.20:9000', weight = 1 }}, \
             {{ name = 'y', address = '10.77.0.20:9010', backup = true }}]\n"
        )
    });
    let lab = lab.serving(tables.concat());
    let command = |verb| {
        ["s1000/x", "s1001/x"].map(|backend| lab.holdfast("backends", "a", &[verb, backend]))
    };
    let connect = || {
        let clients =
            [1000, 1001].map(|port| echo_client(&lab, "client", &format!("TCP:{VIP}:{port}")));
        harness::Scenario::new(&lab, &clients).await_progress();
        clients
    };
    await_backends_with(&lab, "down");
    command("disable");
    let clients = connect();
    let _regular = Backend::echo(&lab, "backend", 9000);
    lab.await_backends("");
    harness::Scenario::new(&lab, &clients).await_progress();
    command("enable");
    wait_for("the resets after the command", 10, || {
        clients.iter().all(|client| !client.is_running())
    });

    reload_all(&lab, "s/weight = 1/weight = 0/");
    let clients = connect();
    reload_all(&lab, "s/weight = 0/weight = 1/");
    wait_for("the resets after the reload", 10, || {
        clients.iter().all(|client| !client.is_running())
    });
}

#[test]
fn check_of_a_name_in_etc_hosts_has_the_hosts_address_in_its_header() {
    let lab = up(&[]);
    // `ip netns exec` gives each node its own mount namespace.
    let (hosts, wrapper) = (lab.scratch("hosts"), lab.scratch("with-hosts"));
    lab.write("hosts", "10.77.0.20 db\n");
    let script = format!(
        "#!/bin/sh\n[ $1 != run ] || mount --bind {} /etc/hosts\nexec {} \"$@\"\n",
        hosts.display(),
        holdfast_path()
    );
    lab.write("with-hosts", &script);
    lab.sh(&format!("chmod +x {}", wrapper.display()));
    let _backend = Backend::echo(&lab, "backend", 9000);
    let keys =
        "proxy_header = 'v1'\ncheck = 'expect'\ncheck_expect = 'nothing'\ncheck_every_ms = 300";
    let lab = lab.set("LAB_HOLDFAST", wrapper.display().to_string());
    let lab = lab.serving(Service::relay("db", 1000).backend("x", "db:9000").pool_keys(keys));
    await_backends_with(&lab, "PROXY TCP4 10.77.0.1 10.77.0.20 ");
}

#[test]
fn log_names_idle_timeouts_and_refused_certificates() {
    let lab = up(&["--tls", "--register", "raft"]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    let service = |port| Service::relay(&format!("s{port}"), port).backend("x", "10.77.0.20:9000");
    let idle = service(1000)
        .keys("idle_timeout_s = 1\nlog_connections = true")
        .pool_keys("forward = true");
    let mutual = service(1001).keys("tls_cert_file = 'tls/fullchain.pem'\ntls_key_file = 'tls/privkey.pem'\ntls_client_ca_file = 'tls/ca.pem'");
    let lab = lab.serving(format!("{idle}{mutual}"));
    let _silent = lab.spawn("silent", "socat -u TCP:$VIP:1000 -");
    lab.sh(r#"cd $LAB_DIR; openssl req -x509 -newkey ed25519 -nodes -subj $'/CN=a\nb"' -keyout own.key -out own.pem 2>&1
        ! curl -sk --max-time 10 --cert own.pem --key own.key https://$VIP:1001/"#);
    let refusal = r#"subject="CN=a\\0ab\\\"" issuer="CN=a\\0ab\\\"" cause="the chain does not lead to a root"#;
    for text in [refusal, r#"reason="idle_timeout""#] {
        wait_for(text, 20, || lab.log("a").contains(text));
    }
}
