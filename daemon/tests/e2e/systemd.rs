//! Runs the packaged unit under a real systemd. It is a private user instance, which knows no other units.

use std::process::{Command, Output};

use harness::{Lab, Signal, holdfast_path, wait_for};

use crate::changes::{MORE_CONNECTIONS, await_change, connect, edit, reload, services};
use crate::host::verify;

const UNIT: &str = include_str!("../../../scripts/package.d/holdfast.service");

/// Runs systemd in a control group of its own, until it is told to exit.
const MANAGER: &str = r#"
mkdir -p /run/systemd
mount -t tmpfs none /run/systemd
mkdir /run/systemd/system
mount -t cgroup2 none /sys/fs/cgroup
group=/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)/holdfast-test-$$
mkdir "$group"
export HOME=$LAB_DIR/systemd XDG_RUNTIME_DIR=$LAB_DIR/systemd SYSTEMD_UNIT_PATH=$LAB_DIR/systemd
(echo 0 >"$group/cgroup.procs" && exec /lib/systemd/systemd --user --unit=basic.target) || true
find "$group" -depth -type d -delete
"#;

/// The service manager of node a.
struct Systemd<'a>(&'a Lab);

impl Systemd<'_> {
    fn start(lab: &Lab) -> Systemd<'_> {
        let path = |name| lab.file(name).display().to_string();
        let output = format!("[Service]\nStandardOutput=append:{}", path("a.log"));
        let unit = UNIT
            .replace("/usr/bin/holdfast", &holdfast_path())
            .replace("/etc/holdfast/node.toml", &path("a.toml"))
            .replace("[Service]", &output);

        std::fs::create_dir(lab.file("systemd")).unwrap();
        for (name, text) in [
            ("holdfast.service", unit.as_str()),
            ("basic.target", "[Unit]\n"),
            ("manager.sh", MANAGER),
        ] {
            std::fs::write(lab.file("systemd").join(name), text).unwrap();
        }
        lab.sh_on(
            "a",
            r#"unshare -m bash -e "$LAB_DIR/systemd/manager.sh" >>"$LAB_DIR/a.log" 2>&1 &"#,
        );

        let systemd = Systemd(lab);
        wait_for("systemd to start", 20, || systemd.run("is-active basic.target").status.success());
        systemd
    }

    fn run(&self, arguments: &str) -> Output {
        let mut command = Command::new("systemctl");
        command.arg("--user").args(arguments.split(' '));
        command.env("XDG_RUNTIME_DIR", self.0.file("systemd")).output().unwrap()
    }

    #[track_caller]
    fn succeed(&self, arguments: &str) {
        let output = self.run(arguments);
        assert!(output.status.success(), "{output:?}\n{}", self.0.log("a"));
    }
}

impl Drop for Systemd<'_> {
    fn drop(&mut self) {
        self.run("stop holdfast");
        self.run("--force exit");
    }
}

#[test]
#[ignore = "needs systemd and a writable control group"]
fn restart_during_a_reload_keeps_the_connections() {
    let lab = crate::host::up(&["--register", "raft"]).with_slow_detection();
    // The checks need the unit's capabilities in order to change their user.
    let lab = lab.set("LAB_EDIT", r"s|^lone_start_ms.*|&\ncheck_directory = '/usr/bin'|");
    let checked = "[[cluster.pool]]\ncheck = 'command'\ncheck_command = 'true'\n";
    let services = services(&lab).replace("[[cluster.pool]]\n", checked);
    let lab = lab.serving(services);
    lab.terminate("a");
    let systemd = Systemd::start(&lab);
    systemd.succeed("start holdfast");
    lab.settle();
    lab.await_backends("");
    lab.holdfast("switchover", "b", &["--wait"]);
    let clients = connect(&lab, false);

    // The backup is held in its restart, so that only the primary has the connections.
    lab.nodes().for_each(|node| edit(&lab, node, MORE_CONNECTIONS));
    assert!(reload(&lab, "b", &[]).0);
    systemd.succeed("--no-block reload holdfast");
    wait_for("the backup to leave", 20, || lab.log("b").contains("node stopped"));
    lab.signal("b", Signal::STOP);

    systemd.succeed("--no-block restart holdfast");
    wait_for("the SIGTERM", 20, || lab.log("a").matches("shutting down").count() == 2);
    harness::elapse(2000);
    lab.signal("b", Signal::CONT);

    wait_for("the restart", 60, || systemd.run("is-active holdfast").status.success());
    await_change(&lab);
    verify(&lab, &clients);
}
