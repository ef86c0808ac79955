//! Generates the table of failure reasons in `docs/tls.md`.

use engine::tls::TlsFailure;

use crate::page::{self, header, row};

#[test]
fn failure_reasons_are_current() {
    let reason = |it: &TlsFailure| row(&[&format!("`{}`", it.name()), it.description()]);
    let rows: String = TlsFailure::ALL.iter().map(reason).collect();
    page::check("docs/tls.md", &(header(&["reason", "meaning"]) + &rows));
}
