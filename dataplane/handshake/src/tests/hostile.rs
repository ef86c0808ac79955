//! Invalid records and damaged recordings.

use super::*;
use crate::testing::CLIENT;

fn mutate(bytes: &mut Vec<u8>, random: &mut fastrand::Rng) {
    let at = random.usize(..bytes.len());
    match random.u8(..6) {
        0 => bytes.truncate(at),
        1 => bytes.insert(at, random.u8(..)),
        2 => bytes[at] = 0,
        3 => bytes[at] = u8::MAX,
        _ => bytes[at] ^= 1 << random.u8(..8),
    }
}

#[test]
fn mutated_requests_never_panic() {
    let mut node = MUTUAL.node().with_keys(&[1]);
    let mut requests = Vec::new();
    for version in VERSIONS {
        let config = config(version, Some(CLIENT));
        for _full_then_resumed in 0..2 {
            let mut client = Client::new(&config);
            client.finish(&mut node).unwrap();
            requests.extend(client.history.into_iter().map(|(request, _)| request));
        }
    }
    let (mut random, mut failures) = (fastrand::Rng::with_seed(52), Vec::new());
    for _ in 0..1500 {
        let mut request = random.choice(&requests).unwrap().clone();
        match random.u8(..10) {
            0 => request.processed = random.usize(..request.records.len() + 9),
            1..5 if !request.recorded.is_empty() => mutate(&mut request.recorded, &mut random),
            _ => mutate(&mut request.records, &mut random),
        }
        let result = node.worker.step(&request);
        if let Outcome::Failed(failure) = result.outcome {
            assert!(failure != TlsFailure::Interrupted || result.output.is_empty());
            failures.push(failure);
        }
    }
    for expected in [TlsFailure::Interrupted, TlsFailure::Protocol, TlsFailure::BadRecord] {
        assert!(failures.contains(&expected), "{expected:?}");
    }
}

#[test]
fn a_changed_recording_interrupts_the_handshake() {
    let mut node = PLAIN.node();
    let mut client = Client::new(&config(Version::Tls13, None)).begin(&mut node);
    client.flush();
    client.request.records.append(&mut client.in_transit);
    let mut assert_interrupted = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut request = client.request.clone();
        change(&mut request.recorded);
        let result = node.worker.step(&request);
        assert_eq!(result.outcome, Outcome::Failed(TlsFailure::Interrupted));
        assert_eq!(result.output, []);
    };
    // The header, and the signature at the end.
    assert_interrupted(&|recorded| recorded[0] ^= 1);
    assert_interrupted(&|recorded| recorded[32] ^= 1);
    assert_interrupted(&|recorded| *recorded.last_mut().unwrap() ^= 1);
    assert_interrupted(&|recorded| recorded.extend([0; 3]));
    for len in 0..client.request.recorded.len() {
        assert_interrupted(&|recorded| recorded.truncate(len));
    }
    client.step(&mut node).unwrap().unwrap();
}

#[test]
fn invalid_records_have_a_reason() {
    // A TLS 1.0 hello with one CBC suite and no extensions.
    let mut old_hello = vec![22, 3, 1, 0, 45, 1, 0, 0, 41, 3, 1];
    old_hello.extend([0; 33].into_iter().chain([0, 2, 0, 0x2f, 1, 0]));
    let cases: [(&[u8], _); 5] = [
        (&old_hello, TlsFailure::Version),
        (&[21, 3, 3, 0, 2, 2, 80], TlsFailure::Alert),
        (&[21, 3, 3, 0, 2, 2, 48], TlsFailure::CertificateRejected),
        (&[22, 3, 3, 0, 4, 1, 255, 0, 0], TlsFailure::TooLarge),
        (&[23, 3, 3, 0, 1, 0], TlsFailure::Protocol),
    ];
    let mut node = PLAIN.node();
    for (records, expected) in cases {
        let mut request = HandshakeRequest::detached(SERVICE);
        request.records = records.to_vec();
        assert_eq!(node.worker.step(&request).outcome, Outcome::Failed(expected));
    }
}
