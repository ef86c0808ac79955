//! The syntax tree of a packet script.

use std::net::IpAddr;

use super::icmp::Kind;

/// A parsed script file.
pub struct Script {
    /// The path relative to the scripts directory.
    pub path: String,
    /// The TOML header above the `---` line.
    pub header: toml::Table,
    pub lines: Vec<Line>,
}

/// A script line that contains a command.
pub struct Line {
    pub number: usize,
    pub text: String,
    /// The minimum and maximum delay since the previous line, in microseconds.
    pub wait_us: (u64, u64),
    /// The name of the connection that the line applies to.
    pub flow: String,
    pub command: Command,
}

pub enum Command {
    /// The peer sends a packet. If `together` is set, it arrives in the same step as the previous line's packet.
    Send {
        packet: Inbound,
        together: bool,
    },
    /// The shard must send this segment.
    Expect(Segment),
    /// The shard must not have sent anything.
    Nothing,
    /// Discards the packets that the shard has sent, without checking them.
    Drain,
    /// The peer opens a connection with this SYN.
    Handshake(Segment),
    /// The shard opens a connection, and the peer replies with this SYN-ACK.
    Connected(Segment),
    /// The shard opens a connection.
    Connect(Connect),
    /// The peer sends in-order segments of `each` bytes and ignores the replies.
    Feed {
        from: i64,
        to: i64,
        each: usize,
    },
    /// Sets the peer's ISN, which its later sequence numbers are relative to.
    PeerIsn(Number),
    Service(Service),
    Assert(Assertion),
}

/// The parameters of an active open.
pub struct Connect {
    /// The address to connect to instead of the flow's peer.
    pub to: Option<IpAddr>,
    /// The name of the expected error, if the open must fail.
    pub fails: Option<String>,
}

/// An action that the connection's service performs.
pub enum Service {
    Write { content: Content, takes: Option<usize> },
    Read(Content),
    Close,
    Abort,
}

/// The data to write or to expect from a read.
pub enum Content {
    /// This many bytes of the default pattern, starting at the current stream offset.
    Len(usize),
    Bytes(Vec<u8>),
    /// All readable bytes.
    All,
}

pub enum Assertion {
    /// The name of the expected TCP state, or `none` if the connection must not exist.
    State(String),
    /// The names of the events delivered to the service since the last such assertion.
    Events(Vec<String>),
    Readable(usize),
    Urgent(usize),
    Counter(String, Comparison),
    Malformed(String, Comparison),
    Info(String, Comparison),
    Memory(String, Comparison),
}

/// A comparison against a constant.
pub struct Comparison {
    pub relation: String,
    pub value: u64,
}

/// A packet that the peer sends.
pub enum Inbound {
    Segment(Segment),
    Icmp(Icmp),
    Raw(Vec<u8>),
}

/// An ICMP error.
pub struct Icmp {
    pub kind: Kind,
    /// The next-hop MTU (RFC 1191 4, RFC 4443 3.2).
    pub mtu: u32,
    /// The segment that the error quotes.
    pub quote: Segment,
    /// The number of bytes of the segment's TCP header and payload to quote.
    pub quoted: usize,
    /// Whether to corrupt the ICMP checksum.
    pub badsum: bool,
}

/// A sequence number or a timestamp.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    /// An offset from the initial value.
    Relative(i64),
    /// The literal value on the wire.
    Raw(u32),
    /// The latest value received from the other side.
    Last,
    Any,
}

/// A segment to send or expect. Omitted fields get their default when sending, and are not checked otherwise.
#[derive(Default)]
pub struct Segment {
    pub flags: u8,
    pub seq: Option<Number>,
    pub len: Option<usize>,
    pub ack: Option<Number>,
    pub window: Option<u16>,
    pub urgent: Option<u16>,
    pub options: Option<Vec<Opt>>,
    pub content: Option<Vec<u8>>,
    pub ip: Ip,
    pub corruption: Corruption,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Opt {
    Mss(u16),
    WindowScale(u8),
    SackPermitted,
    Timestamps {
        value: Number,
        echo: Number,
    },
    Sack(Vec<(Number, Number)>),
    Nop,
    End,
    /// Literal option bytes.
    Raw(Vec<u8>),
}

/// The IP header fields that a script specifies.
#[derive(Default)]
pub struct Ip {
    pub ecn: Option<u8>,
    pub dscp: Option<u8>,
    pub ttl: Option<u8>,
    pub source: Option<IpAddr>,
    pub destination: Option<IpAddr>,
    /// IPv4 options.
    pub options: Vec<u8>,
    /// The IPv4 fragment flags and offset, in wire format.
    pub fragment: Option<u16>,
    /// The IPv6 flow label.
    pub flow_label: Option<u32>,
    /// The IPv6 extension headers, each as its type and the bytes after its next header field.
    pub extensions: Vec<(u8, Vec<u8>)>,
}

/// Deliberate corruption to apply to a packet.
#[derive(Default)]
pub struct Corruption {
    pub tcp_checksum: bool,
    pub ip_checksum: bool,
    /// The number of bytes to append after the packet, like Ethernet padding.
    pub padding: usize,
    /// Overrides the TCP data offset, in 32-bit words. The value need not be valid.
    pub data_offset: Option<u8>,
    /// The reserved bits of the TCP header.
    pub reserved: u8,
    /// The number of bytes to remove from the end, without updating the length in the IP header.
    pub truncate: usize,
}
