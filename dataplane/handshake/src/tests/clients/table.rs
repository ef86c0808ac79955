//! Generates the table of client certificates: each variation at each position of each chain shape.

use super::case::Case;
use super::pki::*;
use Verdict::{Admit as A, Refuse as R, Skip as X, Stricter as S};

const KEY_USAGE: &str = "2.5.29.15";
const CLIENT_AUTH: &str = "1.3.6.1.5.5.7.3.2";
const NETSCAPE_TYPE: &str = "2.16.840.1.113730.1.1";
const UNKNOWN: &str = "1.3.6.1.4.1.32473.1";
const PERMIT: u8 = 0xa0;
const EXCLUDE: u8 = 0xa1;
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Admit,
    /// Holdfast, HAProxy and nginx all refuse the client.
    Refuse,
    /// Holdfast refuses the client, although HAProxy or nginx admits it.
    Stricter,
    /// Holdfast refuses the client. HAProxy and nginx admit it with OpenSSL 3.0.19, but not with 3.0.22.
    AsNewerOpenSsl,
    /// The variation does not apply to this position.
    Skip,
}

/// The valid shapes to which the variations are applied. See [`Case::new`].
const SHAPES: [&str; 6] = ["b", "sl", "ssl", "sll", "sbb", "ssll"];

/// A name, the verdicts, and a change to the certificate at an index. The verdicts are for a pinned certificate, a
/// client's certificate, an intermediate and a root.
type Variation = (&'static str, [Verdict; 4], fn(&mut Case, usize));

#[rustfmt::skip]
const VARIATIONS: &[Variation] = &[
    ("expired", [R; 4], |c, i| c[i].validity[1] = -DAY),
    ("not yet valid", [R; 4], |c, i| c[i].validity[0] = DAY),
    ("wrong signature", [A, R, R, A], |c, i| c[i].signer = Some(Key::p256())),
    ("version 1", [S, S, R, A], |c, i| c[i].extensions.clear()),
    ("CA:TRUE", [A, S, X, X], |c, i| c[i].set(BASIC_CONSTRAINTS, &sequence(&[TRUE]))),
    ("CA:FALSE", [X, X, R, R], |c, i| c[i].set(BASIC_CONSTRAINTS, &sequence(&[]))),
    ("no basic constraints", [A, A, R, R], |c, i| c[i].extensions = vec![extension(UNKNOWN, false, TRUE)]),
    ("only key usage", [A, A, R, A], |c, i| c[i].extensions = vec![extension(KEY_USAGE, true, &[3, 2, 1, 0x86])]),
    ("exact path length", [X, X, A, A], |c, i| path_length(c, i, 1)),
    ("short path length", [X, X, R, R], |c, i| path_length(c, i, 2)),
    ("signs only data", [A, A, R, R], |c, i| c[i].set(KEY_USAGE, &[3, 2, 7, 0x80])),
    ("signs only certificates", [R, R, A, A], |c, i| c[i].set(KEY_USAGE, &[3, 2, 2, 0x04])),
    ("only encrypts", [R; 4], |c, i| c[i].set(KEY_USAGE, &[3, 2, 5, 0x20])),
    ("may not sign lists", [R, A, R, R], |c, i| { c.lists(i); c[i].set(KEY_USAGE, &[3, 2, 2, 0x84]) }),
    ("for clients", [A; 4], |c, i| purpose(c, i, CLIENT_AUTH)),
    ("for servers", [R; 4], |c, i| purpose(c, i, "1.3.6.1.5.5.7.3.1")),
    ("for any purpose", [R; 4], |c, i| purpose(c, i, "2.5.29.37.0")),
    ("Netscape client", [A; 4], |c, i| c[i].set(NETSCAPE_TYPE, &[3, 2, 7, 0x80])),
    ("Netscape server", [R, R, A, A], |c, i| c[i].set(NETSCAPE_TYPE, &[3, 2, 6, 0x40])),
    ("unknown critical extension", [R; 4], |c, i| c[i].extensions.push(extension(UNKNOWN, true, TRUE))),
    ("UUID extension", [A; 4], |c, i| c[i].extensions.push(sequence(&[&uuid_oid(), &tlv(4, TRUE)]))),
    ("critical UUID extension", [R; 4], |c, i| c[i].extensions.push(sequence(&[&uuid_oid(), TRUE, &tlv(4, TRUE)]))),
    ("critical policy", [S, S, S, A], |c, i| c[i].extensions.push(extension("2.5.29.32", true, &nested(UNKNOWN)))),
    ("proxy certificate", [R; 4], |c, i| c[i].set("1.3.6.1.5.5.7.1.14", &nested("1.3.6.1.5.5.7.21.1"))),
    ("duplicate extension", [R; 4], |c, i| c[i].extensions.extend_from_within(..)),
    ("malformed key usage", [R; 4], |c, i| c[i].set(KEY_USAGE, TRUE)),
    ("malformed alternative name", [R; 4], |c, i| c[i].set("2.5.29.17", &sequence(&[TRUE]))),
    ("RSA 2048", [A; 4], |c, i| { c.lists(i); c[i].key = Key::rsa_2048("sha256") }),
    ("RSA 1024", [R; 4], |c, i| c[i].key = Key::rsa_1024()),
    ("signs with SHA-1", [A, X, R, R], |c, i| c[i].key = Key::rsa_2048("sha1")),
    ("key IDs", [A, A, X, X], |c, _| c.add_key_ids()),
    ("wrong key ID", [R, A, R, R], |c, i| { c.add_key_ids(); c[i].set(KEY_ID, &tlv(4, "x")) }),
    ("wrong issuer serial", [R; 4], |c, i| c[i].set(AUTHORITY_KEY_ID, &sequence(&[&tlv(0x82, [0])]))),
    ("invalid UTF-8", [X, R, X, X], |c, i| c[i].name.extend(attribute("2.5.4.10", UTF8, [0xff]))),
    ("NUL in the name", [S, S, X, X], |c, i| c[i].name = attribute(COMMON_NAME, UTF8, "admin\0x")),
    ("unrelated certificate", [A, A, X, X], |c, _| c.extra.push(unrelated())),
    ("malformed extra certificate", [R, R, X, X], |c, _| c.extra.push(sequence(&[TRUE]))),
    ("too many certificates", [S, S, X, X], |c, _| c.extra = vec![unrelated(); 10]),

    ("expired twin", [X, X, A, A], |c, i| twin(c, i).validity[1] = -DAY),
    ("revoked twin", [X, X, R, R], |c, i| { let serial = twin(c, i).serial; list(c, i).revoked.push(serial) }),
    ("twin with another key", [X, X, R, R], |c, i| twin(c, i).key = Key::p256()),
    ("twin with another key ID", [X, X, A, A], |c, i| { c.add_key_ids(); twin(c, i).set(KEY_ID, &tlv(4, "x")) }),
    ("key rollover", [X, X, A, X], |c, i| { c.add_key_ids(); c[i].name = c[i + 1].name.clone() }),

    ("permitted DNS name", [X, X, A, A], |c, i| dns_name(constrain(c, i, PERMIT, DNS), "x.a.test")),
    ("other DNS name", [X, X, R, R], |c, i| dns_name(constrain(c, i, PERMIT, DNS), "xa.test")),
    ("excluded DNS name", [X, X, R, R], |c, i| dns_name(constrain(c, i, EXCLUDE, DNS), "x.a.test")),
    ("permitted common name", [X, X, A, A], |c, i| common_name(constrain(c, i, PERMIT, DNS), "x.A.test")),
    ("other common name", [X, X, R, R], |c, i| common_name(constrain(c, i, PERMIT, DNS), "xa.test")),
    ("excluded common name", [X, X, R, R], |c, i| common_name(constrain(c, i, EXCLUDE, DNS), "A.test")),
    ("permitted mailbox", [X, X, A, A], |c, i| mailbox(constrain(c, i, PERMIT, EMAIL), "x@a.test")),
    ("other mailbox", [X, X, R, R], |c, i| mailbox(constrain(c, i, PERMIT, EMAIL), "x@b.a.test")),
    ("excluded mailbox", [X, X, R, R], |c, i| mailbox(constrain(c, i, EXCLUDE, EMAIL), "x@a.test")),
    ("other directory", [X, X, R, R], |c, i| constrain_directory(c, i, PERMIT)),
    ("directory not excluded", [X, X, S, S], |c, i| constrain_directory(c, i, EXCLUDE)),

    ("another is revoked", [A; 4], |c, i| list(c, i).revoked.push(u32::MAX)),
    ("revoked", [R; 4], |c, i| lists(c, i, &[([-5, 60], true)])),
    ("list of version 1", [A; 4], |c, i| list(c, i).extensions.clear()),
    ("revoked in version 1", [R; 4], |c, i| { lists(c, i, &[([-5, 60], true)]); list(c, i).extensions.clear() }),
    ("no list", [R; 4], |c, i| lists(c, i, &[])),
    ("expired list", [R; 4], |c, i| lists(c, i, &[([-5, -1], false)])),
    ("future list", [R; 4], |c, i| lists(c, i, &[([1, 60], false)])),
    ("duplicate list", [A; 4], |c, i| lists(c, i, &[([-5, 60], false); 2])),
    ("renewed list", [A; 4], |c, i| lists(c, i, &[([-9, -1], false), ([-2, 60], false)])),
    ("appended revocation", [R; 4], |c, i| lists(c, i, &[([-5, 60], false), ([-1, 60], true)])),
    ("prepended revocation", [R; 4], |c, i| lists(c, i, &[([-1, 60], true), ([-5, 60], false)])),
    ("revoked in an older list", [S; 4], |c, i| lists(c, i, &[([-5, 60], true), ([-1, 60], false)])),
    ("revoked in a future list", [S; 4], |c, i| lists(c, i, &[([-5, 60], false), ([1, 60], true)])),
    ("revoked under another spelling", [R; 4], |c, i| {
        lists(c, i, &[([-5, 60], false), ([-1, 60], true)]);
        list(c, i).name = Some(attribute(COMMON_NAME, IA5, format!("NAME  {}", c.issuer(i))));
    }),
    ("wrongly signed list", [R; 4], |c, i| list(c, i).signer = Some(Key::p256())),
    ("wrongly signed newer list", [R; 4], |c, i| {
        lists(c, i, &[([-5, 60], false), ([-1, 60], false)]);
        list(c, i).signer = Some(Key::p256());
    }),
    ("list of another key ID", [R; 4], |c, i| {
        c.add_key_ids();
        list(c, i).extensions.push(extension(AUTHORITY_KEY_ID, false, &sequence(&[&tlv(0x80, "x")])));
    }),
    ("critical list extension", [R; 4], |c, i| list(c, i).extensions.push(extension(UNKNOWN, true, TRUE))),
    ("delta list", [Verdict::AsNewerOpenSsl; 4], |c, i| list(c, i).extensions.push(extension("2.5.29.27", true, &[2, 1, 1]))),
    ("list for some reasons", [R; 4], |c, i| scope(c, i, &tlv(0x83, [6, 0x40]))),
    ("list for clients", [A, X, R, R], |c, i| scope(c, i, &tlv(0x81, [0xff]))),
    ("list for CAs", [R, R, A, X], |c, i| scope(c, i, &tlv(0x82, [0xff]))),
    ("same distribution point", [A; 4], |c, i| { points(c, &point("a")); scope(c, i, &point("a")) }),
    ("other distribution point", [R; 4], |c, i| { points(c, &point("b")); scope(c, i, &point("a")) }),
    ("no distribution point", [R; 4], |c, i| scope(c, i, &point("a"))),
    ("point for some reasons", [R, R, X, X], |c, i| { c.lists(i); points(c, &[point("a"), tlv(0x81, [6, 0x40])].concat()) }),
];

/// Returns each case with its name and its verdict.
pub fn rows() -> Vec<(String, Case, Verdict)> {
    let mut rows = Vec::new();
    for (shape, verdict) in shapes() {
        rows.push((shape.clone(), Case::new(&shape), verdict));
    }
    for shape in SHAPES {
        for (index, (name, _, change), verdict) in variations(shape) {
            let mut case = Case::new(shape);
            change(&mut case, index);
            rows.push((format!("{shape}: {name} at {index}"), case, verdict));
        }
    }
    rows
}

/// Combines variations that are admitted individually with at most one that is not.
pub fn combination(seed: u64) -> (String, Case) {
    let mut random = fastrand::Rng::with_seed(seed);
    let shape = random.choice(SHAPES).unwrap();
    let (mut label, mut case, mut all) = (shape.to_owned(), Case::new(shape), variations(shape));
    for _ in 0..3 {
        let (index, (name, _, change), _) = *random.choice(&all).unwrap();
        change(&mut case, index);
        label += &format!(", {name} at {index}");
        all.retain(|(.., verdict)| *verdict == A);
    }
    (label, case)
}

/// Returns all shapes with up to two intermediates, and those at the length limit.
fn shapes() -> Vec<(String, Verdict)> {
    let mut all = vec![("sssssssl".to_owned(), A), ("ssssssssl".to_owned(), S)];
    let mut shapes = vec!["s".to_owned(), "b".to_owned()];
    for _ in 0..4 {
        for shape in &shapes {
            // The path must reach the CA file, and then remain in it up to the root.
            let rest = shape[1..].trim_start_matches('s');
            let is_valid = shape == "b" || !(rest.is_empty() || rest.contains(['s', '-']));
            all.push((shape.clone(), if is_valid { A } else { R }));
        }
        shapes = shapes
            .iter()
            .flat_map(|it| "slb-".chars().map(move |next| format!("{it}{next}")))
            .collect();
    }
    all
}

fn variations(shape: &str) -> Vec<(usize, &'static Variation, Verdict)> {
    let at = |index| {
        let role = match (index == 0, index == shape.len() - 1) {
            (true, true) => 0,
            (true, false) => 1,
            (false, false) => 2,
            (false, true) => 3,
        };
        VARIATIONS.iter().map(move |variation| (index, variation, variation.1[role]))
    };
    (0..shape.len()).flat_map(at).filter(|(.., verdict)| *verdict != X).collect()
}

fn unrelated() -> Vec<u8> {
    let subject = Subject::new("unrelated", true);
    subject.issued_by(&subject)
}

fn nested(id: &str) -> Vec<u8> {
    sequence(&[&sequence(&[&oid(id)])])
}

/// An object identifier below 2.25, whose last arc has 128 bits.
fn uuid_oid() -> Vec<u8> {
    tlv(6, [&[0x69][..], &[0x83; 18], &[1]].concat())
}

/// The limit is negative, and therefore invalid, if `less` exceeds `index`.
fn path_length(case: &mut Case, index: usize, less: u8) {
    case[index]
        .set(BASIC_CONSTRAINTS, &sequence(&[TRUE, &[2, 1, (index as u8).wrapping_sub(less)]]));
}

fn purpose(case: &mut Case, index: usize, id: &str) {
    case[index].set("2.5.29.37", &sequence(&[&oid(id)]));
}

fn twin(case: &mut Case, index: usize) -> &mut Subject {
    let twin = case[index].reissued();
    case.entries[index].twin.insert(twin)
}

/// Permits or excludes `a.test`, and returns the client's certificate.
fn constrain(case: &mut Case, index: usize, rule: u8, kind: u8) -> &mut Subject {
    set_constraint(&mut case[index], rule, &tlv(kind, "a.test"));
    &mut case[0]
}

fn constrain_directory(case: &mut Case, index: usize, rule: u8) {
    set_constraint(
        &mut case[index],
        rule,
        &tlv(0xa4, sequence(&[&attribute(COMMON_NAME, UTF8, "x")])),
    );
}

fn set_constraint(subject: &mut Subject, rule: u8, base: &[u8]) {
    subject.set("2.5.29.30", &sequence(&[&tlv(rule, sequence(&[base]))]));
}

fn dns_name(subject: &mut Subject, name: &str) {
    subject.set("2.5.29.17", &sequence(&[&tlv(DNS, name)]));
}

fn common_name(subject: &mut Subject, name: &str) {
    subject.name.extend(attribute(COMMON_NAME, UTF8, name));
}

fn mailbox(subject: &mut Subject, address: &str) {
    subject.name.extend(attribute("1.2.840.113549.1.9.1", IA5, address));
}

/// Replaces the lists for a certificate. Each has a validity in days, and may revoke the certificate.
fn lists(case: &mut Case, index: usize, lists: &[([i64; 2], bool)]) {
    let serial = case[index].serial;
    let list = |&(days, revokes): &(_, bool)| List::new(days, revokes.then_some(serial).as_slice());
    *case.lists(index) = lists.iter().map(list).collect();
}

/// Returns the last list for a certificate.
fn list(case: &mut Case, index: usize) -> &mut List {
    if case.lists(index).is_empty() {
        lists(case, index, &[([-5, 60], false)]);
    }
    case.lists(index).last_mut().unwrap()
}

fn scope(case: &mut Case, index: usize, field: &[u8]) {
    list(case, index).extensions.truncate(1);
    list(case, index).extensions.push(extension("2.5.29.28", true, &sequence(&[field])));
}

fn point(name: &str) -> Vec<u8> {
    tlv(0xa0, tlv(0xa0, tlv(0x86, format!("urn:example:{name}"))))
}

fn points(case: &mut Case, point: &[u8]) {
    (0..=case.root())
        .for_each(|index| case[index].set("2.5.29.31", &sequence(&[&sequence(&[point])])));
}
