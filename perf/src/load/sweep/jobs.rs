//! Builds the job of each run from the options of a sweep.

use std::net::SocketAddr;

use crate::cli::load::{BulkArgs, CommonArgs, CrrArgs, LengthArgs, OutputArgs, RpcArgs};
use crate::cli::sweep::SweepArgs;
use crate::load::job::{Job, bulk_job, crr_job, rpc_job};
use crate::report::sweep::{Stage, Workload};

/// A single stream would be limited by its window, and would use only one worker of the primary.
pub const MIN_STREAMS: u32 = 4;

/// Returns the job of a run on a port of the target's address.
pub fn job(args: &SweepArgs, stage: Stage, name: &str, port: u16) -> anyhow::Result<Job> {
    let common = CommonArgs {
        target: SocketAddr::new(args.target.ip(), port),
        timeout: args.timeout,
        node: Vec::new(),
        output: OutputArgs { label: Some(label(args, name)), ..OutputArgs::default() },
        backend: args.backend.clone(),
    };
    let duration = Some(if stage.is_failover() { args.failover_duration } else { args.duration });
    let length = LengthArgs { duration, count: None };
    let (exchange, opening) = (args.exchange.clone(), args.opening.clone());

    match stage {
        Stage::Rate(Workload::Connections) => {
            let concurrent = args.connections.min(opening.handshakes);
            let concurrent = concurrent.max(args.backend.threads.into());
            Ok(crr_job(CrrArgs { exchange, concurrent, rate: None, reset: false, length, common }))
        }
        Stage::Rate(direction @ (Workload::Download | Workload::Upload)) => {
            Ok(bulk_job(BulkArgs {
                up: direction == Workload::Upload,
                down: direction == Workload::Download,
                both: false,
                streams: MIN_STREAMS.max(args.backend.threads.into()),
                bytes: None,
                duration,
                opening,
                common,
            }))
        }
        _ => {
            let (connections, pipeline, rate) = (args.connections, args.pipeline, stage.offered());
            let rpc = RpcArgs { exchange, connections, pipeline, rate, opening, length, common };
            // Without the final liveness check, a connection that is lost silently would count as alive.
            rpc_job(rpc, true)
        }
    }
}

pub fn label(args: &SweepArgs, name: &str) -> String {
    args.label.as_ref().map_or_else(|| name.to_owned(), |label| format!("{label}: {name}"))
}
