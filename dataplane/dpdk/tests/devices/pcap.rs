//! Tests with `net_pcap`, which reads frames from one capture file and writes frames to another.

use arrayvec::ArrayVec;
use dpdk::Mbuf;

use crate::isolate;
use crate::node::{self, Node};

const GLOBAL_HEADER: usize = 24;
const RECORD_HEADER: usize = 16;

#[test]
fn copies_frames_between_capture_files() {
    isolate::in_child_process(|| {
        let frames: Vec<Vec<u8>> = [60usize, 333, 1514]
            .iter()
            .map(|len| (0..*len).map(|index| (index ^ len) as u8).collect())
            .collect();
        let written = copy(&frames, &frames, |device| node::node("pcap", device, 1500));
        assert_eq!(written, frames);
    });
}

#[test]
fn vlan_port_filters_rx_frames_and_tags_tx_frames() {
    isolate::in_child_process(|| {
        let untagged: Vec<u8> = (0..60).collect();
        let tagged =
            |control, vlan| [&untagged[..12], &[0x81, 0, control, vlan], &untagged[12..]].concat();
        let incoming = [tagged(0, 121), untagged.clone(), tagged(0xe0, 0), tagged(0xa0, 120)];
        let open = |device: &str| node::node_in_vlan("pcap", device, 120);
        let written = copy(&incoming, std::slice::from_ref(&untagged), open);
        assert_eq!(written, [tagged(0, 120)]);
    });
}

/// Asserts that a port receives `incoming` as `expected`. Transmits those frames, and returns what the port has written.
fn copy(incoming: &[Vec<u8>], expected: &[Vec<u8>], open: impl Fn(&str) -> Node) -> Vec<Vec<u8>> {
    let directory = std::env::temp_dir().join(format!("hf-t-pcap-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    let (from, to) = (directory.join("in.pcap"), directory.join("out.pcap"));
    std::fs::write(&from, capture(incoming)).unwrap();

    let mut node = open(&format!("rx_pcap={},tx_pcap={}", from.display(), to.display()));
    let mut received = ArrayVec::<Mbuf, 32>::new();
    isolate::wait_for("the frames", || {
        node.queues.rx.receive(&mut received);
        (received.len() >= expected.len()).then_some(())
    });
    assert_eq!(received.iter().map(Mbuf::data).collect::<Vec<_>>(), expected);
    assert_eq!(node.queues.rx.foreign_frames() as usize, incoming.len() - expected.len());
    assert_eq!(node.queues.tx.transmit(&mut received), expected.len());
    drop((node.port, node.queues));
    assert_eq!(node.pool.in_use(), 0);
    let written = read(&std::fs::read(&to).unwrap());
    std::fs::remove_dir_all(directory).unwrap();
    written
}

fn capture(frames: &[Vec<u8>]) -> Vec<u8> {
    let mut file = Vec::new();
    for word in [0xa1b2_c3d4u32, 0x0004_0002, 0, 0, 65_535, 1] {
        file.extend(word.to_le_bytes());
    }
    for frame in frames {
        for word in [0, 0, frame.len() as u32, frame.len() as u32] {
            file.extend(word.to_le_bytes());
        }
        file.extend(frame);
    }
    file
}

fn read(file: &[u8]) -> Vec<Vec<u8>> {
    let (mut rest, mut frames) = (&file[GLOBAL_HEADER..], Vec::new());
    while !rest.is_empty() {
        let len = u32::from_le_bytes(rest[8..12].try_into().unwrap()) as usize;
        frames.push(rest[RECORD_HEADER..RECORD_HEADER + len].to_vec());
        rest = &rest[RECORD_HEADER + len..];
    }
    frames
}
