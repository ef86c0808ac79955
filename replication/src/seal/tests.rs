use super::*;
use crate::frame::{self, Data};
use contract::{Epoch, Incarnation};

fn address() -> Address {
    let (sender, receiver) = (Incarnation(1), Incarnation(2));
    Address { channel: 3, epoch: Epoch(4), sender, receiver }
}

fn sealed_with(secrets: &[&[u8]]) -> Protection {
    Protection::Sealed(KeyRing::new("lab", secrets).unwrap())
}

fn plaintext_frame() -> Vec<u8> {
    let data = Data { sequence: 7, batch_end: true, payload: b"what a client sent" };
    let mut frame = frame::encode(&address(), None, Some(&data)).to_vec();
    frame.extend_from_slice(data.payload);
    frame
}

/// Seals the test frame with the next nonce, and returns the datagram.
fn next(sealer: &mut Sealer, nonces: &mut Nonces) -> Vec<u8> {
    let mut datagram = plaintext_frame();
    let trailer = sealer.seal(nonces, &mut datagram);
    datagram.extend_from_slice(&trailer);
    datagram
}

fn first(protection: &Protection) -> Vec<u8> {
    next(&mut Sealer::new(address(), protection), &mut Nonces::default())
}

fn open(opener: &mut Opener, datagram: &[u8]) -> Result<Vec<u8>, SealError> {
    opener.open(&mut datagram.to_vec()).map(<[u8]>::to_vec)
}

#[test]
fn payload_is_encrypted_and_round_trips() {
    let protection = sealed_with(&[b"secret"]);
    let datagram = first(&protection);
    assert_eq!(datagram.len(), plaintext_frame().len() + SEAL_BYTES);
    assert!(!datagram.windows(6).any(|bytes| bytes == b"client"));
    assert_eq!(frame::address_of(&datagram), Ok(address()), "the address should stay in plaintext");
    let mut opener = Opener::new(address(), &protection);
    assert_eq!(open(&mut opener, &datagram), Ok(plaintext_frame()));
}

#[test]
fn every_bit_flip_and_truncation_is_rejected() {
    for protection in [sealed_with(&[b"secret"]), Protection::Checksum] {
        let datagram = first(&protection);
        let mut opener = Opener::new(address(), &protection);
        for offset in 0..datagram.len() {
            let mut changed = datagram.clone();
            changed[offset] ^= 1 << (offset % 8);
            assert!(open(&mut opener, &changed).is_err(), "byte {offset}");
            assert!(open(&mut opener, &datagram[..offset]).is_err(), "truncated to {offset} bytes");
        }
        assert!(
            open(&mut opener, &datagram).is_ok(),
            "rejected datagrams must not affect the genuine one"
        );
    }
}

#[test]
fn each_datagram_opens_once_even_if_reordered() {
    let protection = sealed_with(&[b"secret"]);
    let (mut sealer, mut nonces) = (Sealer::new(address(), &protection), Nonces::default());
    let datagrams: Vec<_> = (0..5).map(|_| next(&mut sealer, &mut nonces)).collect();
    assert_ne!(
        datagrams[0], datagrams[1],
        "sealing the same frame twice must give different datagrams"
    );
    let mut opener = Opener::new(address(), &protection);
    for at in [0, 4, 2, 1, 3] {
        assert!(open(&mut opener, &datagrams[at]).is_ok(), "{at}");
        assert_eq!(open(&mut opener, &datagrams[at]), Err(SealError::Replayed(at as u64)));
    }
    nonces.0 += window::WIDTH;
    assert!(open(&mut opener, &next(&mut sealer, &mut nonces)).is_ok());
    let mut fresh = Opener::new(address(), &protection);
    assert!(open(&mut fresh, &datagrams[0]).is_ok(), "each opener has its own replay window");
}

#[test]
fn wrong_key_cluster_or_address_is_rejected() {
    let protection = sealed_with(&[b"secret"]);
    let datagram = first(&protection);
    let open_error = |address, protection: &Protection| {
        open(&mut Opener::new(address, protection), &datagram).unwrap_err()
    };
    let Protection::Sealed(ring) = &protection else { unreachable!() };
    let unknown = SealError::UnknownKey(ring.sealing_id());
    assert_eq!(open_error(address(), &sealed_with(&[b"other"])), unknown);
    let other_cluster = Protection::Sealed(KeyRing::single("labs", b"secret"));
    assert_eq!(open_error(address(), &other_cluster), unknown);
    for other in [
        Address { epoch: Epoch(3), ..address() },
        Address { channel: 0, ..address() },
        Address { sender: Incarnation(9), ..address() },
        Address { receiver: Incarnation(9), ..address() },
        address().reversed(),
    ] {
        assert_eq!(open_error(other, &protection), SealError::Unauthentic);
    }
    let checksum = open_error(address(), &Protection::Checksum);
    assert!(matches!(checksum, SealError::Checksum { .. }));
    let unencrypted = first(&Protection::Checksum);
    let opened = open(&mut Opener::new(address(), &protection), &unencrypted);
    assert!(opened.is_err(), "an unencrypted datagram must be rejected when encryption is enabled");
}

#[test]
fn key_rotation_loses_no_datagrams() {
    let (old, both) = (sealed_with(&[b"old"]), sealed_with(&[b"old", b"new"]));
    let (swapped, new) = (sealed_with(&[b"new", b"old"]), sealed_with(&[b"new"]));
    let (mut sealer, mut nonces) = (Sealer::new(address(), &old), Nonces::default());
    let mut opener = Opener::new(address(), &old);
    let mut late = Vec::new();
    for (sender, receiver) in
        [(&old, &both), (&both, &both), (&swapped, &both), (&swapped, &swapped), (&new, &swapped)]
    {
        sealer.set_protection(sender);
        opener.set_protection(receiver);
        late.push(next(&mut sealer, &mut nonces));
        assert!(open(&mut opener, &next(&mut sealer, &mut nonces)).is_ok());
    }
    for datagram in &late {
        assert!(open(&mut opener, datagram).is_ok(), "both keys should work until one is removed");
        assert!(matches!(open(&mut opener, datagram), Err(SealError::Replayed(_))));
    }
    opener.set_protection(&new);
    sealer.set_protection(&old);
    let dropped = open(&mut opener, &next(&mut sealer, &mut nonces));
    assert!(matches!(dropped, Err(SealError::UnknownKey(_))));
}

#[test]
fn key_generation_advances_and_previous_one_still_opens() {
    let protection = sealed_with(&[b"secret"]);
    let mut sealer = Sealer::new(address(), &protection);
    let mut nonces = Nonces(DATAGRAMS_PER_KEY - 2);
    let datagrams: Vec<_> = (0..4).map(|_| next(&mut sealer, &mut nonces)).collect();
    let mut opener = Opener::new(address(), &protection);
    for at in [0, 2, 1, 3] {
        assert!(open(&mut opener, &datagrams[at]).is_ok(), "{at}");
    }
    assert_eq!(opener.cached.len(), 2);
    for generation in 0..10 {
        nonces.0 = generation * DATAGRAMS_PER_KEY;
        let mut forged = next(&mut sealer, &mut nonces);
        forged[CLEAR_BYTES] ^= 1;
        assert!(open(&mut opener, &forged).is_err());
    }
    assert_eq!(opener.cached.len(), 2, "forged datagrams must not grow the key cache");
}
