//! The agent: a process that attracts the VIPs' traffic only while its node renews a lease.

use std::cmp::Ordering;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::event::{PollFd, PollFlags, poll};

use crate::claim::{Site, VipClaim};
use crate::site::HostSite;
use crate::{Plan, Request, Routes, Status, netlink, reconcile, record};

/// The interval for rereading the topology, restoring deleted routes and repeating the status.
const PERIOD: Duration = Duration::from_secs(1);

/// Runs the agent until the node, which is connected to its standard input, has ended. `plan` is a [`Plan`] as JSON.
///
/// # Errors
/// Fails if the host's settings cannot be changed. The node then exits too, so that its peer takes over.
pub fn run(plan: &str) -> anyhow::Result<()> {
    let plan: Plan = serde_json::from_str(plan)?;
    // A signal to all processes named `holdfast` must not stop the lease from expiring.
    rustix::thread::set_name(c"hf-agent")?;

    let result = Agent::new(plan.clone()).and_then(|mut agent| {
        let result = agent.serve();
        agent.linger();
        result
    });
    result.and(reconcile::unregister(&plan))
}

struct Agent {
    plan: Plan,
    device: u32,
    node: UnixStream,
    claim: VipClaim<HostSite>,
    /// The origin of the claim's times.
    started: Instant,
    next_period: Instant,
    /// The routes that the host has.
    routes: Routes,
    last_held: Option<Instant>,
    reported: Option<Status>,
}

impl Agent {
    fn new(plan: Plan) -> anyhow::Result<Agent> {
        let node = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        node.set_nonblocking(true)?;
        let site = HostSite::open(plan.clone()).context("cannot open a packet socket")?;

        let now = Instant::now();
        Ok(Agent {
            device: nix::net::if_::if_nametoindex(&*plan.device)?,
            claim: VipClaim::new(plan.clone(), site),
            plan,
            node,
            started: now,
            next_period: now,
            routes: Routes::None,
            last_held: None,
            reported: None,
        })
    }

    fn serve(&mut self) -> anyhow::Result<()> {
        reconcile::start_watching(self.plan.clone())?;

        loop {
            let now = Instant::now();
            if now >= self.next_period {
                self.next_period = now + PERIOD;
                self.reported = None;
                self.claim.site.refresh();
                self.claim.find_local_conflict();
                self.add_routes()?;
            }

            // Listing the interfaces can block for seconds, and a lease must start when its request is read.
            let now = Instant::now();
            let now_us = (now - self.started).as_micros() as u64;
            let mut requests = [0; 1024 * Request::LEN];
            let request =
                match self.node.read(&mut requests).map(|len| requests[..len].last_chunk()) {
                    Ok(Some(latest)) => Some(Request::from_bytes(*latest)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
                    _ => return Ok(()),
                };
            self.claim.update(now_us, request);
            self.follow_lease(now)?;

            for message in self.claim.site.neighbors.receive() {
                self.claim.receive(now_us, &message);
            }
            // Changing the routes can take a while, and the ARP budget needs the real time of each frame.
            self.claim.send_due(self.started.elapsed().as_micros() as u64);

            self.report()?;
            self.wait();
        }
    }

    fn report(&mut self) -> anyhow::Result<()> {
        let status = self.claim.take_status();
        if self.reported == Some(status) {
            return Ok(());
        }

        // The queue of a frozen node fills up.
        let line = serde_json::to_string(&status)? + "\n";
        let is_sent = self.node.write_all(line.as_bytes()).is_ok();
        self.reported =
            is_sent.then_some(Status { conflict: None, saw_announcement: false, ..status });
        Ok(())
    }

    fn wait(&self) {
        let due =
            self.claim.next_deadline_us().map(|at_us| self.started + Duration::from_micros(at_us));
        let timeout =
            due.map_or(self.next_period, |due| due.min(self.next_period)) - Instant::now();

        let [arp, ndp] = self.claim.site.neighbors.sockets.each_ref().map(AsFd::as_fd);
        let mut descriptors =
            [self.node.as_fd(), arp, ndp].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        let _interrupted = poll(&mut descriptors, Some(&timeout.try_into().unwrap_or_default()));
    }

    /// Keeps the [detours](crate::detours) until the transparent backends have learned of the next primary.
    fn linger(&self) {
        if let Some(last_held) = self.last_held
            && record::recorded().detours.has_transparent(&self.plan)
        {
            let _repeated_later = netlink::delete_link(&self.plan.device);
            thread::sleep(self.plan.linger().saturating_sub(last_held.elapsed()));
        }
    }

    fn follow_lease(&mut self, now: Instant) -> anyhow::Result<()> {
        if self.claim.attracts_traffic() {
            self.last_held = Some(now);
        }

        match std::mem::replace(&mut self.routes, self.claim.routes()).cmp(&self.routes) {
            Ordering::Less => self.add_routes(),
            Ordering::Equal => Ok(()),
            Ordering::Greater => self.delete_routes(),
        }
    }

    fn add_routes(&self) -> anyhow::Result<()> {
        let (plan, device) = (&self.plan, self.device);
        let vips = plan.vips.iter().map(|vip| (*vip, self.routes));
        for (address, routes) in
            vips.chain(plan.internal.iter().map(|own| (*own, Routes::Exported)))
        {
            // A local client needs a source address that the peer's host can reach after a failover.
            let source = self.claim.site.client_source(address);
            for &table in &self.tables()[..routes as usize] {
                netlink::add_route(table, device, address, source)
                    .with_context(|| format!("cannot route {address} to {}", plan.device))?;
            }
        }
        for vip in plan.vips.iter().filter(|_| plan.probe_tag.is_some()) {
            // The probes then fail, which reports the problem.
            let _failed = netlink::add_probe_route(plan.probe_table(), device, *vip);
        }
        Ok(())
    }

    /// Returns the table that each level of [`Routes`] adds. The node's own takes precedence over the host's routing rules.
    fn tables(&self) -> [u32; 2] {
        [self.plan.table(), netlink::MAIN_TABLE]
    }

    fn delete_routes(&self) -> anyhow::Result<()> {
        for &table in self.tables()[self.routes as usize..].iter().rev() {
            for &vip in &self.plan.vips {
                netlink::delete_route(table, self.device, vip)
                    .with_context(|| format!("cannot withdraw the route to {vip}"))?;
            }
        }
        Ok(())
    }
}
