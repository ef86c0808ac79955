//! The work that a client's chain can cause.

use std::cell::Cell;

use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};
use webpki::ring::ECDSA_P256_SHA256;

use super::*;

thread_local! {
    static CHECKS: Cell<usize> = const { Cell::new(0) };
}

#[derive(Debug)]
struct Counting;

impl SignatureVerificationAlgorithm for Counting {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        CHECKS.set(CHECKS.get() + 1);
        ECDSA_P256_SHA256.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        ECDSA_P256_SHA256.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        ECDSA_P256_SHA256.signature_alg_id()
    }
}

/// Returns whether the client is admitted, and the number of signature checks in each of two handshakes.
fn count(case: &Case) -> (bool, [usize; 2]) {
    let environment = environment(|it| it.signature_verification_algorithms.all = &[&Counting]);
    let setup = case.build();
    let mut node = Node::new(setup.files().load_in(&environment).unwrap());
    node.clock.set(time(0));
    let results = VERSIONS.map(|version| {
        CHECKS.set(0);
        (Client::new(&setup.client(version)).finish(&mut node).is_ok(), CHECKS.get())
    });
    (results[0].0, results.map(|(_, checks)| checks))
}

fn with_one_name(shape: &str) -> Case {
    let mut case = Case::new(shape);
    case.add_key_ids();
    (2..shape.len()).for_each(|index| case[index].name = case[1].name.clone());
    case
}

#[test]
fn a_certificate_needs_one_check_and_a_list_is_checked_once() {
    let case = Case { checks_revocation: true, ..Case::new("sssssssl") };
    assert_eq!(count(&case), (true, [14, 7]));
}

#[test]
fn long_and_untrusted_chains_need_no_check() {
    for shape in ["ssssssss", "ssssssssl", &"s".repeat(60)] {
        assert_eq!(count(&with_one_name(shape)), (false, [0; 2]), "{shape}");
    }
    for (extra, expected) in [(9, (true, [1; 2])), (10, (false, [0; 2]))] {
        let mut case = Case::new("sl");
        case.extra = vec![case[1].issued_by(&case[1]); extra];
        assert_eq!(count(&case), expected);
    }
}

#[test]
fn intermediates_with_one_name_are_tried_in_only_one_order() {
    let valid = with_one_name("sssssssl");
    assert_eq!(count(&valid), (true, [13; 2]));
    for index in 0..valid.root() {
        let mut case = valid.clone();
        case[index].signer = Some(Key::p256());
        assert_eq!(count(&case), (false, [13 - index; 2]));
    }
    // The root has certified its own key six times, so that every prefix of the path is valid.
    let mut worst = valid;
    (2..=worst.root()).for_each(|index| worst[index].key = worst[1].key.clone());
    assert_eq!(count(&worst), (false, [13; 2]));
}
