//! The selection and verification of a client's certificate chain. The first byte is the number of trusted certificates.
//! These follow in DER, then the client's own and its intermediates. Each has a length of two bytes.

pub fn run(input: &[u8]) {
    let Some((trusted, rest)) = input.split_first() else { return };
    let all = Vec::from_iter(crate::input::records(rest));
    if let Some((trusted, [leaf, others @ ..])) = all.split_at_checked((*trusted).into()) {
        handshake::testing::check_chain(trusted, leaf, others);
    }
}
