//! Formats a node's TLS counters and certificates.

use admin::{CertificateStatus, TlsStatus};

use crate::output::text;

const DAY_S: i64 = 86_400;

/// Returns a line for the handshakes, one for any failures, and one for each problem with the TLS files.
pub fn lines(tls: &TlsStatus, now_unix: u64) -> Vec<String> {
    let [handshakes, resumed, in_progress] =
        [tls.handshakes, tls.resumed, tls.in_progress].map(text::count);
    let mut lines = vec![format!(
        "{handshakes} handshakes, {resumed} of them resumed; {in_progress} in progress"
    )];
    let failures = tls.failures.iter().filter(|(_, count)| **count > 0);
    let failures: Vec<_> =
        failures.map(|(reason, count)| format!("{} {reason}", text::count(*count))).collect();
    lines.extend((!failures.is_empty()).then(|| format!("failures: {}", failures.join(", "))));
    let expiring = tls.certificates.iter().filter(|certificate| certificate.expires_soon);
    lines.extend(expiring.map(|certificate| warning("CERTIFICATE", certificate, now_unix)));
    for entry in tls.client_trust.iter().filter(|entry| entry.expiry.expires_soon) {
        let what = if entry.kind == "crl" { "CRL of" } else { "CLIENT CA" };
        lines.push(warning(&format!("{what} \"{}\"", entry.name), &entry.expiry, now_unix));
    }
    lines.extend(tls.client_problems.iter().map(|it| text::printable(&format!("WARNING: {it}"))));
    lines
}

fn warning(what: &str, certificate: &CertificateStatus, now_unix: u64) -> String {
    let state = match certificate.expires_unix.checked_signed_diff(now_unix).unwrap_or(i64::MAX) {
        ..0 => "EXPIRED".into(),
        left_s if left_s < 2 * DAY_S => format!("EXPIRES in {} h", left_s / 3600),
        left_s => format!("EXPIRES in {} days", left_s / DAY_S),
    };
    let CertificateStatus { service, file, .. } = certificate;
    text::printable(&format!(
        "{what} {state}: {file} of service {service}; renew it, then run `holdfast reload`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_failures_and_expiring_certificates() {
        let certificate = |(expires_unix, expires_soon)| CertificateStatus {
            service: "web".into(),
            file: "a.pem".into(),
            expires_unix,
            expires_soon,
        };
        let tls = TlsStatus {
            failures: [("alpn".into(), 0), ("timeout".into(), 2)].into(),
            certificates: [(99, true), (7300, true), (300_000, true), (9_000_000, false)]
                .map(certificate)
                .into(),
            client_trust: [("ca", (99, true)), ("crl", (7300, true)), ("crl", (9_000_000, false))]
                .map(|(kind, expiry)| admin::ClientTrustStatus {
                    kind: kind.into(),
                    name: "CN=x".into(),
                    expiry: certificate(expiry),
                })
                .into(),
            client_problems: vec!["refused".into()],
            ..TlsStatus::default()
        };
        let lines = lines(&tls, 100);
        let starts: Vec<_> = lines.iter().filter_map(|line| line.split(": a.pem").next()).collect();
        assert_eq!(
            starts[1..],
            [
                "failures: 2 timeout",
                "CERTIFICATE EXPIRED",
                "CERTIFICATE EXPIRES in 2 h",
                "CERTIFICATE EXPIRES in 3 days",
                "CLIENT CA \"CN=x\" EXPIRED",
                "CRL of \"CN=x\" EXPIRES in 2 h",
                "WARNING: refused",
            ]
        );
    }
}
