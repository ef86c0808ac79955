//! The two implementations of [`Transport`](crate::load::transport::Transport): Holdfast's TCP stack over DPDK, and
//! kernel sockets.

pub mod engine;
pub mod kernel;

use std::net::SocketAddr;
use std::thread;

use anyhow::anyhow;

use crate::cli::load::BackendArgs;
use crate::system::pin;

/// What all runs of a process share.
#[derive(Debug)]
pub enum Backend {
    Kernel,
    /// The device stays open between the runs, because DPDK can be initialized only once.
    Dpdk(Box<engine::Device>),
}

impl Backend {
    /// Prepares for runs with up to `connections` connections to the address of `target`.
    ///
    /// # Errors
    /// Fails if the arguments are invalid, the machine lacks a required resource, or the target is
    /// [`Unreachable`](engine::Unreachable).
    pub fn open(
        args: &BackendArgs,
        target: SocketAddr,
        connections: u32,
    ) -> anyhow::Result<Backend> {
        if let Some(first) = args.core {
            // A thread that found its core missing only later would leave the others running.
            let mut cores = first..=first.saturating_add(args.threads - 1);
            let trial = thread::spawn(move || cores.try_for_each(pin));
            trial.join().map_err(|_| anyhow!("the thread that checks --core panicked"))??;
        }

        if args.kernel {
            return Ok(Backend::Kernel);
        }
        Ok(Backend::Dpdk(Box::new(engine::Device::open(args, target, connections)?)))
    }
}
