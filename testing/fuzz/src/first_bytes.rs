//! Fuzzes the parsers for the first bytes from a relay's client: the PROXY header and the TLS ClientHello. Additional
//! bytes must never change a decision, and a parser must not consume more bytes than it was given.

use engine::wire::hello::{self, Hello};
use engine::wire::proxy::{self, Parsed};

pub fn run(input: &[u8]) {
    let Some((&split, bytes)) = input.split_first() else { return };
    let part = &bytes[..bytes.len() * usize::from(split) / 256];
    let parsed = proxy::read(bytes);
    let before = proxy::read(part);
    assert!(before == Parsed::Partial || before == parsed, "{before:?} {parsed:?}");
    if let Parsed::Header(len, _) = parsed {
        assert!(len <= bytes.len());
    }
    let (mut copy, mut part) = (bytes.to_vec(), part.to_vec());
    let hello = hello::read(&mut copy);
    let before = hello::read(&mut part);
    assert!(before == Hello::Partial || before == hello, "{before:?} {hello:?}");
}
