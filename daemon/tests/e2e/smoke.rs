//! The failover that plain `scripts/test` runs. It needs only `holdfast` and `socat`.

use harness::{Fault, Lab, Scenario};

use crate::changes::{connect, services};
use crate::host::verify;

/// Kills each node in turn while served, relayed, forwarded and TLS connections carry data.
fn survive_two_crashes(lab: Lab) {
    let services = services(&lab);
    let lab = lab.with_slow_detection().serving(services);
    let clients = connect(&lab, true);

    let scenario = Scenario::new(&lab, &clients);
    for _ in 0..2 {
        let primary = lab.primary();
        scenario.round(&[Fault::Kill(primary)]);
        assert_ne!(lab.primary(), primary);
    }

    let connections = lab.rows("conns", lab.primary());
    assert!(connections.iter().any(|row| row["forwarded"] == true), "{connections:?}");
    assert!(connections.iter().any(|row| row["tls"].is_object()), "{connections:?}");
    verify(&lab, &clients);
}

#[test]
fn all_kinds_of_connections_survive_on_an_appliance() {
    survive_two_crashes(Lab::up_with(&["--tls"]));
}

#[test]
fn all_kinds_of_connections_survive_in_host_mode() {
    survive_two_crashes(Lab::up_with(&["--tls", "--host"]));
}
