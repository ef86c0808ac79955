//! `scripts/drill interop`: other people's clients, scanners and floods find what they expect, and leave nothing behind.

use harness::*;

/// The request rate of existing connections during the floods, of which 90 % must succeed.
const RATE: f64 = 5000.0;
const IS_FILE: &str = r#"cmp - "$LAB_DIR/www/1m.bin""#;

/// Run clients, scans and floods over IPv4 and IPv6 (default: all three). Missing packages are installed
#[derive(clap::Args)]
pub struct Args {
    /// Run curl, wrk, busybox, Python's asyncio, Go's net, OpenSSH port forwarding and bulk transfers
    #[arg(long)]
    clients: bool,
    /// Run nmap -sT, -sS, -sN, -sF, -sX, -sA and -O
    #[arg(long)]
    scans: bool,
    /// Flood open, closed and connected ports with every combination of TCP flags, then with SYNs from random sources
    #[arg(long)]
    floods: bool,
    /// Duration of each flood in seconds
    #[arg(long, env = "FLOOD_S", default_value = "0.15")]
    flood_s: f64,
}

struct Interop {
    lab: Lab,
    is_ipv6: bool,
    has_failed: bool,
}

pub fn run(args: &Args) -> bool {
    require("install_missing wrk nmap hping3 openssh-client openssh-server python3 golang-go");
    // The package conflicts with busybox-static, which provides the same program.
    require("command -v busybox >/dev/null || install_missing busybox");

    let mut this = Interop { lab: Lab::with_pair(), is_ipv6: false, has_failed: false };
    this.lab.sh("ip address add 10.77.0.11/24 dev lan; ip address add fd77::11/64 dev lan nodad");
    let wanted = [args.clients, args.scans, args.floods];
    let parts: [&dyn Fn(&mut Interop); 3] =
        [&Interop::clients, &Interop::scans, &|it| it.floods(args.flood_s)];
    for (part, _) in parts.iter().zip(wanted).filter(|it| it.1 || wanted == [false; 3]) {
        for _ in 0..2 {
            part(&mut this);
            this.is_ipv6 ^= true;
        }
    }
    let usage = || {
        ["a", "b"]
            .map(|it| this.lab.node(it))
            .map(|it| (it.connections, count(&it.memory["pool_blocks_used"])))
    };
    let leaks = match eventually(120, || usage() == [(0, 0); 2]) {
        true => Ok("no connections or buffer blocks in use on either node".into()),
        false => Err(format!("connections and blocks: {:?}", usage())),
    };
    this.report("no leaks", leaks);
    assert!(this.lab.status()["in_sync"] == true, "the pair is no longer in sync");
    !this.has_failed
}

impl Interop {
    /// Starts a shell command with `$HOST`, its form in a URL as `$AT`, and the client's second address as `$OWN`.
    fn spawn(&self, line: &str) -> Client {
        let hosts = match self.is_ipv6 {
            false => "HOST=$VIP AT=$VIP OWN=10.77.0.11 NMAP=",
            true => "HOST=fd77::100 AT=[fd77::100] OWN=fd77::11 NMAP=-6",
        };
        self.lab.spawn("interop", &format!("set -f; {hosts}; {line}"))
    }

    fn report(&mut self, name: &str, result: Result<String, String>) {
        let name = format!("{name}{}", if self.is_ipv6 { ", IPv6" } else { "" });
        self.has_failed |= result.is_err();
        match result {
            Ok(output) => println!("{name:34} ok      {:.90}", output.lines().last().unwrap_or("")),
            Err(error) => println!("{name:34} FAILED  {:.300}", error.replace('\n', " ")),
        }
    }

    fn check(&mut self, name: &str, line: &str) {
        self.report(name, self.spawn(line).wait(120));
    }

    fn check_download(&mut self, name: &str) {
        self.check(name, &format!("curl -sf $AT/1m.bin | {IS_FILE}"));
    }

    fn clients(&mut self) {
        self.check_download("curl");
        self.check(
            "curl, ranges",
            &format!("curl -sfr 1000-500999 $AT/1m.bin | {IS_FILE} -i 0:1000 -n 500000"),
        );
        let three = "curl -sfw '%{num_connects}\n' -o 1 -o 2 -o 3 $AT/{1m.bin,1m.bin,index.html}";
        self.check("curl, connection reuse", &format!("{three} | paste -sd+ | grep -x 1+0+0"));
        let errors = "grep -E 'Socket errors|Non-2xx' wrk && exit 1";
        self.check(
            "wrk",
            &format!(
                "wrk -t1 -c64 -d3 http://$AT/index.html >wrk; {errors}; grep Requests/sec wrk"
            ),
        );
        self.check("busybox wget", &format!("busybox wget -qO - http://$AT/1m.bin | {IS_FILE}"));
        self.check("busybox nc", "[ $(echo hello | busybox nc -w 2 $HOST 7) = hello ]");
        self.check("Python's asyncio", r#"python3 "$CLIENTS/asyncio_echo.py" $HOST 7"#);
        let go = r#"go run "$CLIENTS/echo.go" $AT:7 http://$AT/1m.bin "$LAB_DIR/www/1m.bin""#;
        self.check("Go's net and net/http", go);

        let _sshd = Backend::sshd(&self.lab, "client");
        let ssh = self.spawn("ssh -NF ssh.conf -L 8080:$AT:80 -L 8007:$AT:7 127.0.0.1");
        eventually(10, || !self.lab.sh("ss -Hltn sport = :8007").is_empty());
        let forwarded = format!("curl -sf 127.0.0.1:8080/1m.bin | {IS_FILE}; [ $(echo hello | busybox nc -w 2 127.0.0.1 8007) = hello ]
             echo download and echo verified through forwarded ports");
        self.check("OpenSSH, forwarded port", &forwarded);
        ssh.kill();
        for (direction, port) in [("down", 19), ("up", 9), ("both", 7)] {
            let bulk = format!(
                r#"holdfast-perf bulk --kernel --{direction} --streams 4 --target $AT:{port} --duration 3 --quiet --json - |
                jq -er '"\(.throughput_bps / 1e8 | round / 10) Gbit/s"'"#
            );
            self.check(&format!("bulk {direction}, kernel sockets"), &bulk);
        }
    }

    fn scans(&mut self) {
        let nmap = "nmap $NMAP -n -Pn $HOST";
        for kind in ["T", "S", "N", "F", "X"] {
            let (ports, state, expected) = match kind {
                "T" | "S" => ("1-200", "open ", "7 9 19 20 80"),
                // RFC 9293 3.10.7.2: an open port is silent, and a closed one responds with a RST.
                _ => ("1-30 --max-rate 500", "open|filtered", "7 9 19 20"),
            };
            let found = format!("sed -n 's,/tcp *{state}.*,,p' | paste -sd' ' | tee /dev/stderr");
            let line = format!("{nmap} -s{kind} -p {ports} | {found} | grep -x '{expected}'");
            self.check(&format!("nmap -s{kind}"), &line);
        }
        self.check("nmap -sA", &format!("{nmap} -sA --max-rate 500 -p 1-30"));
        let guess = "sed -nE '/Running|Too many|No exact|Aggressive/{p;q}' os";
        self.check("nmap -O", &format!("{nmap} -O -p 1-100 >os; {guess}"));
        self.check_download("download after scans");
    }

    /// Floods a port with a service, one without, and an existing connection, while that and others are in use.
    fn floods(&mut self, seconds: f64) {
        let duration = (256.0 * 3.0 * (seconds + 0.06) * 1.2 + 20.0) as u64;
        let load = self.spawn(&format!("holdfast-perf rpc --kernel --bind $OWN --ports 20000-20063 --target $AT:7 -n 64 --rate {RATE} \
             --duration {duration} --quiet --json -"));
        Scenario::new(&self.lab, [&load.clone().using(64)]).await_progress();
        let own_mac = self.lab.sh("cat /sys/class/net/lan/address");
        for flags in 0..256 {
            // hping3 calls ECE and CWR X and Y. It supports only IPv4.
            let letters = "FSRPAUXY".chars().enumerate().filter(|(bit, _)| flags >> bit & 1 == 1);
            let letters: String = letters.map(|(_, letter)| format!(" -{letter}")).collect();
            let (tool, forged) = match self.is_ipv6 {
                false => (format!("hping3 -q -n -i u20{letters}"), "-k -a $OWN -s"),
                true => (
                    format!(
                        "nping -6 --tcp -H -N -q -e lan --source-mac {own_mac} --dest-mac {VMAC} -S $OWN \
                         --rate 50000 -c 100000000 --flags {flags:#04x}"
                    ),
                    "-g",
                ),
            };
            let flood = |ports: &str| {
                format!("timeout {seconds} {tool} -p {ports} $HOST || [ $? = 124 ]\n")
            };
            let forged = format!("7 {forged} {}", 20000 + flags % 64);
            self.spawn(&["7", "4000", &forged].map(flood).concat()).wait(duration).unwrap();
        }
        // nping has only one source. The end-to-end tests forge many over IPv6.
        if !self.is_ipv6 {
            let _ = self.spawn("hping3 -q -n -i u20 -S -p 7 --rand-source $HOST").wait(5);
        }
        let (_, result) = (load.wait(duration), load.json());
        let (rate, connections) =
            (result["requests_per_second"].as_f64().unwrap_or(0.0), &result["connections"]);
        let (alive, us) =
            (&connections["alive"], result["latency_ns"]["p50"].as_f64().unwrap_or(0.0) / 1e3);
        let summary =
            format!("{rate:.0} of {RATE} requests/s, {alive} of 64 connections, median {us:.0} us");
        let has_passed = rate >= 0.9 * RATE && alive == 64 && connections["resets"] == 0;
        self.report("768 floods", if has_passed { Ok(summary) } else { Err(summary) });
        self.check_download("download after floods");
    }
}
