//! Real servers, and the services that relay to them.

use std::cell::RefCell;
use std::fmt;
use std::process::Command;

use crate::scenario::number_after;
use crate::{Client, Lab, Signal, stdout_of, wait_for};

/// The address of the host that `lab up --backend` adds.
pub const BACKEND_HOST: &str = "10.77.0.20";
/// Pool keys that find an unresponsive backend in about a second.
pub const CHECKS: &str = "check = 'connect'\ncheck_every_ms = 250\nwhen_down = 'reset'";

/// Returns the address for backends on a host. A node's machine needs [`Lab::with_web_ports`].
pub fn web_address(host: &str) -> &'static str {
    match host {
        "a" => "10.77.0.21",
        "b" => "10.77.0.22",
        _ => BACKEND_HOST,
    }
}

impl Lab {
    /// Gives the machines of both nodes a second port for backends.
    pub fn with_web_ports(self) -> Lab {
        self.sh(". \"$REPO/scripts/lab.d/machines.sh\"; add_web_port a; add_web_port b");
        self
    }
}

/// A server on a host of the lab. It logs to `NAME.err` in the scratch directory, and is killed on drop.
pub struct Backend {
    pub host: &'static str,
    port: u16,
    line: String,
    process: RefCell<Option<Client>>,
}

impl Backend {
    /// Runs a [shell command](Lab::shell), and waits until it listens on `port`.
    pub fn start(lab: &Lab, name: &str, host: &'static str, port: u16, line: &str) -> Backend {
        let line = format!("exec >>{name}.err 2>&1; {line}");
        let backend = Backend { host, port, line, process: RefCell::default() };
        backend.restart(lab);
        backend
    }

    /// Starts `echo-server`, which also uses the two following ports.
    pub fn echo(lab: &Lab, host: &'static str, port: u16) -> Backend {
        let ports = format!("--echo {port} --discard {} --stream {}", port + 1, port + 2);
        Backend::start(
            lab,
            "echo",
            host,
            port,
            &format!("echo-server --listen {} {ports}", web_address(host)),
        )
    }

    /// Starts nginx with these contents of its `http` block. It never closes a connection because of a request count.
    pub fn nginx(lab: &Lab, host: &'static str, port: u16, http: &str) -> Backend {
        let name = format!("nginx-{host}-{port}");
        let main = format!("daemon off; pid $WORK/{name}.pid; error_log stderr info; events {{}}");
        let http =
            format!("access_log off; keepalive_requests 100000000; client_max_body_size 0; {http}");
        lab.write(&name, &format!("{main} http {{ {http} }}"));
        Backend::start(lab, &name, host, port, &format!("nginx -e stderr -c \"$WORK/{name}\""))
    }

    pub fn redis(lab: &Lab, host: &'static str) -> Backend {
        // The package redis-tools has the server under another name, and the program selects its mode by name.
        let server = "exec -a redis-server redis-check-rdb --protected-mode no --save ''";
        Backend::start(lab, "redis", host, 6379, &format!("{server} --bind {}", web_address(host)))
    }

    /// Starts sshd on port 2222. Clients use the configuration file `ssh.conf`.
    pub fn sshd(lab: &Lab, host: &'static str) -> Backend {
        lab.sh("[ -e ssh-key ] || ssh-keygen -qt ed25519 -N '' -f ssh-key; echo \"lab $(<ssh-key.pub)\" >known");
        lab.write(
            "ssh.conf",
            "Port 2222\nUser root\nIdentityFile $WORK/ssh-key\nIdentityAgent none\n\
             UserKnownHostsFile $WORK/known\nHostKeyAlias lab\nBatchMode yes",
        );
        lab.write(
            "sshd.conf",
            "Port 2222\nHostKey $WORK/ssh-key\nAuthorizedKeysFile $WORK/ssh-key.pub\nPidFile none\n\
             StrictModes no\nAuthenticationMethods publickey\nSubsystem sftp internal-sftp\n\
             ForceCommand internal-sftp",
        );
        // sshd needs a directory in /run. The PID namespace ends its sessions together with it.
        let line = "unshare --mount --pid --fork sh -c 'mount -t tmpfs run /run && mkdir /run/sshd && \
                    exec \"$(command -v sshd)\" -Def \"$WORK/sshd.conf\"'";
        Backend::start(lab, "sshd", host, 2222, line)
    }

    pub fn restart(&self, lab: &Lab) {
        let is_listening = || !self.sockets("listening").is_empty();
        wait_for(&format!("port {} to be free", self.port), 20, || !is_listening());
        self.process.replace(Some(Client::start("backend", lab.shell(self.host, &self.line))));
        wait_for(&format!("'{}' to listen", self.line), 20, is_listening);
    }

    pub fn signal(&self, signal: Signal) {
        self.process.borrow().iter().for_each(|process| process.signal(signal));
    }

    /// Returns the number of bytes that the server has written to each of its connections.
    pub fn written(&self) -> Vec<u64> {
        let queued = |line: &str| line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap();
        let sockets = self.sockets("established");
        sockets.lines().map(|line| queued(line) + number_after(line, "bytes_acked:")).collect()
    }

    fn sockets(&self, state: &str) -> String {
        let arguments = format!("-N hf-{} -HOtni state {state} sport = :{}", self.host, self.port);
        stdout_of(Command::new("ss").args(arguments.split(' ')))
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// A relay service and its pool, which have the same name. It is displayed as TOML. The pool relays unless
/// it is given a `forward` key.
pub struct Service {
    service: String,
    pool: String,
    backends: String,
}

impl Service {
    /// The keys that terminate TLS with the certificate of `lab up --tls`.
    pub const TLS: &str =
        "tls_cert_file = '$LAB_DIR/tls/fullchain.pem'\ntls_key_file = '$LAB_DIR/tls/privkey.pem'";

    pub fn relay(name: &str, port: u16) -> Service {
        let service = format!("name = '{name}'\nkind = 'relay'\nport = {port}\npool = '{name}'");
        Service { service, pool: format!("name = '{name}'"), backends: String::new() }
    }

    /// Adds a backend on each host, which is named after the host.
    pub fn to(self, hosts: &[&str], port: u16) -> Service {
        hosts
            .iter()
            .fold(self, |all, host| all.backend(host, &format!("{}:{port}", web_address(host))))
    }

    pub fn backend(mut self, name: &str, address: &str) -> Service {
        self.backends +=
            &format!("[[cluster.pool.backend]]\nname = '{name}'\naddress = '{address}'\n");
        self
    }

    pub fn keys(self, keys: &str) -> Service {
        Service { service: format!("{}\n{keys}", self.service), ..self }
    }

    pub fn pool_keys(self, keys: &str) -> Service {
        Service { pool: format!("{}\n{keys}", self.pool), ..self }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Service { service, pool, backends } = self;
        let has_mode = pool.lines().any(|line| line.starts_with("forward ="));
        let mode = if has_mode { "" } else { "forward = false\n" };
        write!(out, "[[cluster.service]]\n{service}\n[[cluster.pool]]\n{pool}\n{mode}{backends}")
    }
}
