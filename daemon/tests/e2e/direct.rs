//! Direct server return: backends hold the VIP themselves and reply to clients directly, bypassing the nodes.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::relay::with_mode;
use crate::takeover::paired;
use harness::{Lab, VIP, VIP6, wait_for};

/// Size of the repeated block in bytes. Its pattern has the prime period 251, so a missing byte shifts all later ones.
const BLOCK: usize = 251 * 256;
const BLOCKS: usize = 1500;
/// Delay between blocks, which makes a transfer last at least three seconds.
const PACE: Duration = Duration::from_millis(2);

fn block() -> Vec<u8> {
    (0..BLOCK).map(|index| (index % 251) as u8).collect()
}

fn send(stream: &mut TcpStream) {
    let block = block();
    for _ in 0..BLOCKS {
        stream.write_all(&block).expect("the connection failed while sending");
        std::thread::sleep(PACE);
    }
    stream.shutdown(Shutdown::Write).expect("cannot shut down the connection");
}

/// Reads and verifies all blocks. Returns the longest interval without data.
fn receive(stream: &mut TcpStream) -> Duration {
    let (expected, mut got) = (block(), vec![0; BLOCK]);
    let (mut longest, mut last, mut total) = (Duration::ZERO, Instant::now(), 0);
    loop {
        let at = total % BLOCK;
        let len = stream.read(&mut got[at..]).expect("the connection failed while receiving");
        longest = longest.max(last.elapsed());
        last = Instant::now();
        if len == 0 {
            assert_eq!(total, BLOCK * BLOCKS, "bytes are missing");
            return longest;
        }
        assert_eq!(got[at..at + len], expected[at..at + len], "data mismatch after {total} bytes");
        total += len;
    }
}

/// Starts a backend. A client that first sends `d` gets a download. Any other client uploads and is then sent the
/// longest pause that the backend observed.
pub fn serve(lab: &Lab, port: u16) {
    let any = (IpAddr::from(Ipv6Addr::UNSPECIFIED), port);
    let listener = lab
        .within("hf-backend", || TcpListener::bind(any).expect("cannot bind the listening socket"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || {
                let mut mode = [0];
                stream.read_exact(&mut mode).expect("cannot read the transfer mode");
                if mode == *b"d" {
                    return send(&mut stream);
                }
                let pause = receive(&mut stream).as_millis() as u64;
                stream
                    .write_all(&pause.to_be_bytes())
                    .expect("cannot send the result to the client");
            });
        }
    });
}

pub fn download(mut stream: TcpStream) -> Duration {
    stream.write_all(b"d").expect("cannot request the download");
    receive(&mut stream)
}

fn upload(mut stream: TcpStream) -> Duration {
    stream.write_all(b"u").expect("cannot request the upload");
    send(&mut stream);
    let mut pause = [0; 8];
    stream.read_exact(&mut pause).expect("cannot read the backend's result");
    Duration::from_millis(u64::from_be_bytes(pause))
}

/// Returns the configuration that forwards `port` of `vip` to a backend that also holds that address.
fn direct(port: u16, vip: &str, backend: &str) -> String {
    with_mode(port, "swmu", &[backend], "forward = 'direct'")
        .replace("kind =", &format!("vip = \"{vip}\"\nkind ="))
}

#[test]
fn direct_return_transfers_survive_a_primary_crash() {
    transfers_survive_takeover(Lab::up_with(&["--backend"]));
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn direct_return_transfers_survive_with_flood_ingress() {
    transfers_survive_takeover(Lab::up_with(&["--backend", "--ingress", "flood"]));
}

fn transfers_survive_takeover(lab: Lab) {
    let tables = direct(9004, VIP, "10.77.0.20") + &direct(9006, VIP6, "fd77::20");
    let lab = lab.set("LAB_EXTRA", tables);
    // Configure the backend as described in docs/client-address.md.
    let in_backend = |command: &str| {
        let words: Vec<&str> = command.split(' ').collect();
        lab.run(&[&["exec", "backend"], &words[..]].concat());
    };
    in_backend("sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2");
    in_backend("sysctl -w net.ipv6.conf.lo.disable_ipv6=0");
    in_backend(&format!("ip address add {VIP}/32 dev lo"));
    in_backend(&format!("ip address add {VIP6}/128 dev lo"));
    serve(&lab, 9004);
    serve(&lab, 9006);
    lab.run(&["start"]);
    wait_for("the pair to be in sync", 30, || paired(&lab, "a"));
    let connect = |vip: &str, port: u16| {
        let to = (vip.parse::<IpAddr>().expect("invalid IP address"), port);
        lab.as_client(|| TcpStream::connect(to).expect("cannot connect to the service"))
    };
    let clients: Vec<_> = [(VIP, 9004), (VIP6, 9006)]
        .into_iter()
        .flat_map(|(vip, port)| {
            let (down, up) = (connect(vip, port), connect(vip, port));
            [std::thread::spawn(|| download(down)), std::thread::spawn(|| upload(up))]
        })
        .collect();
    wait_for("each transfer to have moved 100 kB", 10, || {
        lab.sh("ss -HOtni '( dport = :9004 or dport = :9006 )' | grep -cE 'bytes_(acked|received):[0-9]{6}' || true") == "4"
    });
    assert!(
        clients.iter().all(|client| !client.is_finished()),
        "a transfer finished before the takeover"
    );
    lab.fail_over_from("a");
    let pauses: Vec<Duration> =
        clients.into_iter().map(|client| client.join().expect("a transfer failed")).collect();
    eprintln!("longest download and upload pauses over IPv4 and IPv6: {pauses:?}");
    assert!(pauses.iter().all(|pause| *pause < Duration::from_secs(2)), "{pauses:?}");
}
