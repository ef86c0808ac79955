//! Simulated relay backends. They respond immediately: to a GET with the small file, and to other data or a FIN with
//! an echo.

use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::wire::ethernet::{ETHERTYPE_IPV4, Header};
use engine::wire::segment::{MAX_HEADER_LEN, Segment, SegmentHeader};
use engine::wire::tcp::{Flags, Options, Timestamps};
use engine::wire::{Checksums, checksum, ethernet, ipv4};
use worker::nic::Frame;

use crate::nic::PoolFrame;
use crate::node::Node;
use crate::{BACKEND, Meter, SMALL_FILE, VMAC, clients};

/// The response header that nginx sends for the small file.
const HEAD: &[u8] = b"HTTP/1.1 200 OK\r\nServer: nginx/1.26.3\r\n\
    Date: Tue, 14 Nov 2023 22:13:20 GMT\r\nContent-Type: text/plain\r\nContent-Length: 100\r\n\
    Last-Modified: Tue, 14 Nov 2023 22:13:20 GMT\r\nConnection: keep-alive\r\n\
    ETag: \"6553f100-64\"\r\nAccept-Ranges: bytes\r\n\r\n";

/// A node with simulated backends for its relay. Time spent in the backends is not measured.
#[derive(Debug)]
pub struct WithBackends<N> {
    node: N,
    /// The next sequence number to send on each connection, indexed by the node's port.
    next: Vec<SeqNumber>,
    responses: Vec<PoolFrame>,
    output: Vec<PoolFrame>,
}

impl<N> WithBackends<N> {
    pub fn new(node: N) -> WithBackends<N> {
        let next = vec![SeqNumber(0); 1 << 16];
        WithBackends { node, next, responses: Vec::new(), output: Vec::new() }
    }

    pub fn into_inner(self) -> N {
        self.node
    }

    /// Handles a frame addressed to a backend. Returns the frame if it has another destination.
    fn handle_frame(&mut self, frame: PoolFrame) -> Option<PoolFrame> {
        if let Some(reply) = clients::arp_reply(&frame) {
            self.responses.push(reply);
            return None;
        }
        let is_ipv4 =
            Header::parse(frame.bytes()).is_ok_and(|(link, _)| link.ethertype == ETHERTYPE_IPV4);
        let packet = frame.bytes().get(ethernet::HEADER_LEN..).filter(|_| is_ipv4);
        let segment = packet.and_then(|packet| Segment::parse(packet, Checksums::Trusted).ok());
        let Some(segment) = segment.filter(|segment| segment.flow.local.addr == BACKEND.into())
        else {
            return Some(frame);
        };
        if segment.len_seq() > 0 {
            let reply = self.reply(&segment);
            self.responses.push(reply);
        }
        None
    }

    fn reply(&mut self, segment: &Segment<'_>) -> PoolFrame {
        let Flow { local, remote } = segment.flow;
        let echo = segment.options.timestamps.map_or(0, |timestamps| timestamps.value);
        let timestamps = Some(Timestamps { value: 1, echo });
        let mut options = Options { timestamps, ..Options::default() };
        let mut flags = Flags::PSH | Flags::ACK;
        if segment.flags.fin() {
            flags = Flags::FIN | Flags::ACK;
        } else if segment.flags.syn() {
            flags = Flags::SYN | Flags::ACK;
            options.mss = Some(1460);
            options.window_scale = Some(7);
            options.sack_permitted = true;
        }
        let next = &mut self.next[usize::from(remote.port)];
        let header = SegmentHeader {
            flow: Flow { local, remote },
            seq: *next,
            ack: segment.seq + segment.len_seq(),
            flags,
            window: 65_000,
            options,
        };
        let response = segment.payload.starts_with(b"GET ").then(|| [HEAD, SMALL_FILE].concat());
        let payload = response.as_deref().unwrap_or(segment.payload);
        *next += payload.len() as u32 + u32::from(flags.syn() || flags.fin());
        let mut bytes = [0; MAX_HEADER_LEN];
        let len = header.emit(payload.len() as u16, &mut bytes);
        checksum::finish_tcp(&mut bytes[..len], ipv4::HEADER_LEN, &[payload]);
        let source = clients::mac_of(BACKEND.octets()[3]);
        let link = Header { destination: VMAC, source, ethertype: ETHERTYPE_IPV4 };
        let mut frame = PoolFrame::allocate();
        let parts = [&link.to_bytes()[..], &bytes[..len], payload];
        assert!(parts.iter().all(|part| frame.append(part)), "packet exceeds the MTU");
        frame
    }
}

impl<N: Node> Node for WithBackends<N> {
    fn poll(&mut self, input: &mut Vec<PoolFrame>, output: &mut Vec<PoolFrame>, meter: &mut Meter) {
        input.splice(0..0, self.responses.drain(..));
        let mut sent = std::mem::take(&mut self.output);
        self.node.poll(input, &mut sent, meter);
        output.extend(sent.drain(..).filter_map(|frame| self.handle_frame(frame)));
        self.output = sent;
    }

    fn now_us(&self) -> u64 {
        self.node.now_us()
    }

    fn burst(&self) -> usize {
        self.node.burst()
    }
}
