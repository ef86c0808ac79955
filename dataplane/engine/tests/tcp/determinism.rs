//! Checks that the same log produces the same states in another process, which has different memory addresses, a
//! different hash seed and a different environment.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io::{Read, Write};
use std::process::{Command, Stdio};

use engine::egress::CountingEgress;
use engine::time::Instant;

use crate::support::link::Quality;
use crate::support::pair::Pair;
use crate::support::{
    DISCARD, DISCARD_INDEX, ECHO, STREAM, STREAM_N, Step, config, parse, parse_all, shard,
};

/// The environment variable that marks the child process.
const ROLE: &str = "ENGINE_DETERMINISM_REPLICA";
const TEST: &str = "determinism::equal_log_gives_equal_states_in_another_process";

fn put_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn take_prefixed<'a>(input: &mut &'a [u8]) -> &'a [u8] {
    let (len, rest) =
        input.split_first_chunk::<4>().expect("the input starts with a length prefix");
    let (bytes, rest) = rest.split_at(u32::from_le_bytes(*len) as usize);
    *input = rest;
    bytes
}

/// Generates random traffic for all services over a link that drops, reorders and duplicates packets.
fn traffic(seed: u64, us: u64) -> Pair {
    let quality = Quality::erratic(1_500, 20);
    let mut pair = Pair::new(config(), quality, seed);
    for round in 0..4_u16 {
        for (port, index) in
            [(STREAM, DISCARD_INDEX), (DISCARD, 2), (ECHO, 2), (STREAM_N, 2), (4444, 1)]
        {
            pair.connect(port, index);
        }
        pair.run(us / 4 + u64::from(round));
    }
    pair
}

/// Applies the log read from standard input, and prints the digests after each step.
fn apply_log() {
    // Show that this process has its own hash seed.
    let seed = RandomState::new().build_hasher().finish();
    eprintln!("hash seed {seed:x}");
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes).expect("the log is readable from stdin");
    // Shift the heap, so that addresses differ from those in the parent process.
    let _displaced = vec![0_u8; 12_345];
    let mut replica = shard(config());
    let mut egress = CountingEgress::default();
    let mut input = bytes.as_slice();
    let mut digests = String::new();
    while !input.is_empty() {
        let now = u64::from_le_bytes(
            take_prefixed(&mut input).try_into().expect("the timestamp has 8 bytes"),
        );
        let mut body = take_prefixed(&mut input);
        let mut segments = Vec::new();
        while !body.is_empty() {
            segments.push(parse(take_prefixed(&mut body)));
        }
        replica.step(Instant::from_micros(now), &segments, &mut egress);
        digests += &format!("digest {:016x} {:016x}\n", replica.full_digest(), replica.digest());
    }
    print!("\n{digests}");
}

#[test]
fn equal_log_gives_equal_states_in_another_process() {
    if std::env::var_os(ROLE).is_some() {
        return apply_log();
    }
    let pair = traffic(42, 400_000);
    let mut log = Vec::new();
    let mut first = shard(config());
    let mut egress = crate::support::Recorder::default();
    let mut expected = Vec::new();
    for (now_us, packets) in &pair.log {
        put_prefixed(&mut log, &now_us.to_le_bytes());
        let mut body = Vec::new();
        packets.iter().for_each(|packet| put_prefixed(&mut body, packet));
        put_prefixed(&mut log, &body);
        first.step(Instant::from_micros(*now_us), &parse_all(packets), &mut egress);
        let (full, running) = (first.full_digest(), first.digest());
        expected.push(format!("digest {full:016x} {running:016x}"));
    }
    assert!(expected.len() > 500, "{} steps", expected.len());
    let mut child =
        Command::new(std::env::current_exe().expect("the test executable's path is known"))
            .args(["--exact", TEST, "--nocapture", "--test-threads=1"])
            .env_clear()
            .env(ROLE, "1")
            .env("SOMETHING_ELSE", "x".repeat(4000))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("the child process starts");
    child
        .stdin
        .take()
        .expect("the child's stdin is piped")
        .write_all(&log)
        .expect("the child reads the whole log");
    let output = child.wait_with_output().expect("the child's output is readable");
    let text = String::from_utf8_lossy(&output.stdout);
    let digests: Vec<&str> = text.lines().filter(|line| line.starts_with("digest ")).collect();
    assert_eq!(digests.len(), expected.len(), "{text}");
    for (step, (theirs, ours)) in digests.iter().zip(&expected).enumerate() {
        assert_eq!(theirs, ours, "step {step}");
    }
}
