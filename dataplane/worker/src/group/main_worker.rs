//! The duties of the main worker (worker 0). In each iteration it passes the merged report of all workers to the
//! control plane and publishes the resulting directive.

use contract::{GateMode, Path, Report, Role, Transfer};

use crate::clock::NS_PER_US;
use crate::control_plane::ControlPlane;
use crate::io::lan_probe::LanProbe;
use crate::io::port::Destination;
use crate::io::{Io, Ownership};
use crate::mailbox::WorkerReport;
use crate::monitor::CheckSummary;
use crate::networks::NetworkProbes;
use crate::nic::Nic;
use crate::replica::Replica;

#[derive(Default)]
pub(crate) struct MainWorker {
    /// Whether all workers had quiesced in the previous iteration.
    was_quiesced: bool,
}

impl MainWorker {
    /// Polls the control plane and publishes its directive to the other workers.
    pub fn poll<N: Nic>(
        &mut self,
        now_us: u64,
        gap_us: u64,
        checks: CheckSummary,
        control_plane: &mut impl ControlPlane,
        replica: &mut Replica<N>,
        io: &mut Io<N>,
    ) -> contract::Directive {
        replica.check_flooding(now_us, io);
        if let Some((address, mac)) = control_plane.take_conflict() {
            io.handle_claim(&mut replica.stepper.ownership, now_us, address, mac);
        }
        let report = self.collect_report(now_us, gap_us, checks, replica, io);

        let group = replica.stepper.ownership.group;
        if replica.has_observation()
            && let Some(observation) = replica.decisions.take_observation(&replica.stepper)
        {
            control_plane.observe(group.into(), observation);
        }

        let Io { ports, counters, node, .. } = io;
        let mut send = |path: Path, peer, datagram: &[u8]| {
            let to = Destination::control(peer, node.control_port_of(group));
            ports.at(path).send_control(now_us, to, datagram, counters);
        };
        let directive = control_plane.poll(now_us, group.into(), &report, &mut send);

        let secrets = control_plane.link_secrets(group.into());
        if *secrets != replica.stepper.log.secrets {
            replica.stepper.log.secrets.clone_from(secrets);
            replica.mailbox.publish_secrets(secrets);
        }
        if let Some(orders) = control_plane.take_orders(group.into()) {
            replica.mailbox.publish_orders(&orders);
            replica.decisions.set_orders(orders);
        }
        replica.mailbox.publish(now_us, &directive, &replica.directive);
        directive
    }

    /// Merges the reports of all workers with the state that only the main worker has.
    #[inline(always)]
    fn collect_report<N: Nic>(
        &mut self,
        now_us: u64,
        gap_us: u64,
        checks: CheckSummary,
        replica: &mut Replica<N>,
        io: &Io<N>,
    ) -> Report {
        let (report, stalled_us) = replica.mailbox.collect_reports(now_us);

        // Require two consecutive reports, so that frames handed off to the main worker have been
        // sent in between.
        let quiesced = report.quiesce_id != 0 && report.quiesce_id == replica.directive.quiesce;
        let was_quiesced = std::mem::replace(&mut self.was_quiesced, quiesced);

        let Ownership { claim, conflict, group, .. } = &replica.stepper.ownership;
        let conflict = conflict.as_ref();
        let shards = || io.ports.lan.local.layout.shards_of(*group).len() as u16;
        let forwards = replica.routed.is_some()
            && io.node.flow_cache.as_ref().is_some_and(|cache| cache.has_lease(now_us * NS_PER_US));

        let probes = io.ports.lan.network_probes.as_ref();
        Report {
            stalled_for_us: gap_us.max(stalled_us),
            unconfirmed_since_us: report.unconfirmed_since_us,
            session_open: report.session_open,
            digest_mismatch: report.mismatch,
            log_rejected: report.refused_log,
            log_applied: report.log_applied,
            transfer: transfer(replica.directive.role, &report, shards),
            transferred_bytes: report.transferred_bytes,
            quiesced: quiesced && was_quiesced,
            removal_ready: report.removal_ready,
            exchanged: report.exchanged,
            serving_since_us: claim.map(|claim| claim.since_us),
            first_packet_us: report.first_packet_us,
            last_kick_us: report.last_kick_us,
            lan: io.probe.as_ref().map(LanProbe::report),
            conflict_us: conflict.and_then(|conflict| conflict.last_seen_us()),
            served_elsewhere_us: conflict.and_then(|conflict| conflict.served_elsewhere_us),
            networks: probes.map(NetworkProbes::outcomes).unwrap_or_default(),
            gateways: io.ports.lan.gateway_probes.outcomes(),
            checks: checks.outcomes,
            awaits_checks: checks.awaits_results,
            forwards,
            holds_shards: report.has_role,
            remembers: replica.mailbox.remembered().is_worth_keeping(),
            has_writers: replica.reload.has_writers,
        }
    }
}

/// Derives the progress of a state transfer from the merged report of all workers.
fn transfer(role: Role, report: &WorkerReport, shards: impl Fn() -> u16) -> Transfer {
    match role {
        Role::Primary(_) if report.transfer_failed => Transfer::Failed,
        Role::Joining if report.refused_log || report.mismatch.is_some() => Transfer::Failed,
        Role::Primary(GateMode::Confirmed) if report.settled => Transfer::Settled,
        Role::Primary(_) if report.transfer_complete => Transfer::Complete,
        Role::Joining if report.shards_held == shards() => Transfer::Complete,
        _ => Transfer::Incomplete,
    }
}
