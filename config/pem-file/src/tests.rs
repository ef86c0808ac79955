use tempfile::NamedTempFile;

use super::*;

/// Returns a section of four lines, whose data depends on the label.
fn section(label: &str) -> String {
    let (data, tail) = ("MIIb".repeat(16), label.len());
    format!("-----BEGIN {label}-----\n{data}\n{tail:04}\n-----END {label}-----\n")
}

fn file(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    file
}

fn begin_lines(text: impl AsRef<[u8]>) -> Result<Vec<usize>, (usize, Problem)> {
    Ok(syntax::sections(text.as_ref())?.iter().map(|section| section.line).collect())
}

#[test]
fn saved_and_concatenated_files_load_completely() {
    let plain = section("CERTIFICATE");
    let expected = syntax::sections(plain.as_bytes()).unwrap().remove(0).der;
    let forms = [
        plain.clone(),
        format!("\u{feff}{plain}"),
        plain.trim_end().into(),
        plain.replace('\n', "\r\n"),
        plain.replace('\n', "\r"),
        plain.replace('\n', " \t\n\n"),
        plain.replace("b\n", "b"),
        format!(
            "Bag Attributes\n  friendlyName: é\n{}\n{}\n{plain}",
            "=".repeat(70),
            "ab".repeat(32)
        ),
        format!("# {}\n{plain}", plain.replace('\n', "\n# ")),
    ];
    for first in &forms {
        for second in &forms {
            let sections = syntax::sections(format!("{first}{second}").as_bytes()).unwrap();
            assert!(sections.iter().map(|it| &it.der).eq([&expected; 2]), "{first}{second}");
        }
    }
    assert_eq!(begin_lines(forms[..6].concat()), Ok(vec![1, 5, 9, 12, 16, 20]));
}

#[test]
fn damage_is_reported_with_its_line() {
    let good = section("CERTIFICATE");
    for (damaged, line, problem) in [
        (format!("  {good}"), 5, Problem::Boundary),
        (good[1..].into(), 5, Problem::Boundary),
        (good.replace('\n', " "), 5, Problem::Boundary),
        (good.replace('\n', "\\n"), 5, Problem::Boundary),
        (good.replace("-----", "——"), 6, Problem::MissingBegin),
        (format!("# no newline{good}"), 6, Problem::MissingBegin),
        (good[60..].into(), 7, Problem::MissingBegin),
        (good[..60].into(), 5, Problem::MissingEnd),
        (good.replace("END CERTIFICATE", "END X509 CRL"), 5, Problem::MissingEnd),
        (good.replace("0011", "00?1"), 7, Problem::Base64),
        (good.replace("0011", "0"), 5, Problem::Base64),
        (good.chars().flat_map(|it| [it, '\0']).collect(), 5, Problem::Binary),
        (section("TRUSTED CERTIFICATE"), 5, Problem::Label),
        (section("PKCS7"), 5, Problem::Label),
    ] {
        for end in ["", &good] {
            assert_eq!(
                begin_lines([&*good, &damaged, end].concat()),
                Err((line, problem)),
                "{damaged}"
            );
        }
    }
}

#[test]
fn no_edit_of_one_byte_hides_a_section() {
    let text = section("X509 CRL").repeat(2).into_bytes();
    for index in 0..text.len() {
        for inserted in [&b""[..], b" ", b"\n", b"\r", b"#", b"-", b"x", b"\0", b"\xff"] {
            for removed in [0, 1] {
                let edited = [&text[..index], inserted, &text[index + removed..]].concat();
                let count = begin_lines(&edited).map(|lines| lines.len());
                assert!(matches!(count, Ok(2) | Err(_)), "{}", edited.escape_ascii());
            }
        }
    }
}

#[test]
fn unused_sections_are_reported() {
    let labels = ["CERTIFICATE", "EC PARAMETERS", "EC PRIVATE KEY", "DH PARAMETERS", "X509 CRL"];
    let [first, copy] = [(); 2].map(|()| file(&labels.map(section).concat()));
    let finish = |crl_file: Option<&Path>| {
        let mut reader = PemReader::default();
        reader.certificates(first.path()).unwrap();
        crl_file.map(|file| reader.crls(file)).transpose().unwrap();
        reader.finish()
    };
    assert!(matches!(finish(None), Err(PemError::UnusedCrl(Location { line: 17, .. }))));
    let expected = [("private key", 9), ("section", 13)].map(|(what, line)| {
        format!("the {what} in {} at line {line} is not used", first.path().display())
    });
    assert_eq!(finish(Some(first.path())).unwrap(), expected);
    assert_eq!(finish(Some(copy.path())).unwrap().len(), 4);
}

#[test]
fn a_second_key_is_an_error_unless_it_is_a_copy() {
    let key =
        |labels: [&str; 2]| PemReader::default().key(file(&labels.map(section).concat()).path());
    assert!(matches!(key(["PRIVATE KEY"; 2]), Ok(PrivateKeyDer::Pkcs8(_))));
    let result = key(["PRIVATE KEY", "RSA PRIVATE KEY"]);
    assert!(matches!(result, Err(PemError::SecondKey(Location { line: 5, .. }))));
}

#[test]
fn files_above_the_size_limit_are_rejected() {
    let file = file("");
    file.as_file().set_len(MAX_FILE_BYTES + 1).unwrap();
    let message = PemReader::default().crls(file.path()).unwrap_err().to_string();
    assert!(message.contains("the file exceeds the limit of 128 MiB"), "{message}");
}
