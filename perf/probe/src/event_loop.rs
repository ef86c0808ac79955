//! The event loop for all connections of a run. Waits for socket events and timers, and advances the clients. Deadlines
//! bound the run regardless of how the peers behave.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::cli::Common;
use crate::clients::{Client, SharedState};
use crate::clock::Clock;
use crate::connection::{Connection, Failure};
use crate::system::timespec;

/// Interval between checks for the file that ends a run.
const FILE_CHECK_US: u64 = 5_000;
/// Interval between lines of live output.
const LIVE_US: u64 = 200_000;
/// Maximum number of events per `epoll_wait` call.
const MAX_EVENTS: usize = 1024;

/// The options and deadlines of a run.
#[derive(Debug)]
pub struct Plan {
    pub common: Common,
    /// Clients stop after this long, or when the file given by `--until-file` appears.
    pub duration_us: u64,
    /// A connection fails if it is still open this long after the run stops.
    pub grace_us: u64,
    /// File to create once every connection has received its first echo.
    pub ready_file: Option<PathBuf>,
}

struct Loop<'a, C> {
    epoll: rustix::fd::OwnedFd,
    clients: &'a mut [(C, Connection)],
    shared: &'a mut SharedState,
    clock: Clock,
    /// The loop's bookkeeping for each client.
    slots: Vec<Slot>,
    timers: BinaryHeap<Reverse<(u64, usize)>>,
    /// Number of clients whose connections have not closed yet.
    active: usize,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    /// Events registered with epoll.
    watched: EventFlags,
    /// Deadline of the current timer. Any other heap entries for this client are stale.
    scheduled_us: Option<u64>,
    is_closed: bool,
}

/// Runs the clients to completion.
///
/// # Errors
/// Fails if one of the loop's own system calls fails. Connection errors are stored in each connection's record.
pub fn run<C: Client>(
    clients: &mut [(C, Connection)],
    shared: &mut SharedState,
    clock: Clock,
    plan: &Plan,
) -> io::Result<()> {
    let count = clients.len();
    let mut this = Loop {
        epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
        clients,
        shared,
        clock,
        slots: vec![
            Slot { watched: EventFlags::empty(), scheduled_us: None, is_closed: false };
            count
        ],
        timers: BinaryHeap::new(),
        active: count,
    };
    for index in 0..count {
        this.advance(index)?;
    }
    this.run_to_completion(plan)
}

impl<C: Client> Loop<'_, C> {
    fn run_to_completion(&mut self, plan: &Plan) -> io::Result<()> {
        let mut events = Vec::with_capacity(MAX_EVENTS);
        let mut live = Live::default();
        let mut ready_file = plan.ready_file.as_deref();
        let mut deadline_us = plan.duration_us;
        let mut next_file_check_us = plan.common.until_file.as_ref().map(|_| 0);
        let mut stopped = false;
        while self.active > 0 {
            let now_us = self.clock.now_us();
            let mut expired = now_us >= deadline_us;
            if next_file_check_us.is_some_and(|due| now_us >= due) {
                expired |= plan.common.until_file.as_ref().is_some_and(|file| file.exists());
                next_file_check_us = Some(now_us + FILE_CHECK_US);
            }
            if expired && stopped {
                self.fail_unfinished(now_us);
                break;
            } else if expired {
                stopped = true;
                next_file_check_us = None;
                deadline_us = now_us + plan.grace_us;
                self.stop(now_us)?;
                continue;
            }
            if let Some(file) = ready_file.take_if(|_| self.all_ready()) {
                std::fs::write(file, "")?;
            }
            let mut wake_us = deadline_us.min(next_file_check_us.unwrap_or(u64::MAX));
            if plan.common.live {
                wake_us = wake_us.min(live.print_when_due(now_us, self.clients));
            }
            self.wait(wake_us, &mut events)?;
            self.fire_timers()?;
        }
        Ok(())
    }

    fn all_ready(&self) -> bool {
        self.shared.ready as usize == self.clients.len()
    }

    /// Waits for socket events until `wake_us` or the next timer, and advances the clients that are ready.
    fn wait(&mut self, wake_us: u64, events: &mut Vec<epoll::Event>) -> io::Result<()> {
        let next_timer_us = self.timers.peek().map_or(u64::MAX, |Reverse((due_us, _))| *due_us);
        let timeout_us = wake_us.min(next_timer_us).saturating_sub(self.clock.now_us());
        let timeout = timespec(Duration::from_micros(timeout_us));
        // epoll timeouts have millisecond resolution, so use poll to wake up with microsecond precision.
        let mut ready = [PollFd::new(&self.epoll, PollFlags::IN)];
        match poll(&mut ready, Some(&timeout)) {
            Ok(0) | Err(rustix::io::Errno::INTR) => return Ok(()),
            Ok(_) => {}
            Err(error) => return Err(error.into()),
        }
        events.clear();
        epoll::wait(
            &self.epoll,
            rustix::buffer::spare_capacity(events),
            Some(&Timespec::default()),
        )?;
        for event in events.iter() {
            let (data, flags) = (event.data, event.flags);
            let index = usize::try_from(data.u64()).expect("epoll data is a client index");
            self.advance(index)?;
            if flags.contains(EventFlags::ERR) {
                let now_us = self.clock.now_us();
                self.clients[index].1.check_error(now_us);
                self.update_registration(index)?;
            }
        }
        Ok(())
    }

    fn fire_timers(&mut self) -> io::Result<()> {
        let now_us = self.clock.now_us();
        while let Some(Reverse((due_us, index))) = self.timers.peek().copied() {
            if due_us > now_us {
                break;
            }
            self.timers.pop();
            if self.slots[index].scheduled_us == Some(due_us) {
                self.slots[index].scheduled_us = None;
                self.advance(index)?;
            }
        }
        Ok(())
    }

    fn advance(&mut self, index: usize) -> io::Result<()> {
        let (client, connection) = &mut self.clients[index];
        if connection.is_closed() {
            return Ok(());
        }
        let now_us = self.clock.now_us();
        if connection.is_new() && client.opens_at_us().is_none_or(|due_us| now_us >= due_us) {
            connection.open(now_us, client.receive_buffer());
            if let Some(due_us) = client.opens_at_us() {
                connection.record.stall.expect(due_us);
            }
        }
        if connection.is_open(now_us) {
            client.advance(connection, now_us, self.shared);
        }
        self.update_registration(index)
    }

    fn stop(&mut self, now_us: u64) -> io::Result<()> {
        for index in 0..self.clients.len() {
            let (client, connection) = &mut self.clients[index];
            if !connection.is_closed() {
                client.stop(connection, now_us);
                self.update_registration(index)?;
                self.advance(index)?;
            }
        }
        Ok(())
    }

    fn fail_unfinished(&mut self, now_us: u64) {
        for (_, connection) in self.clients.iter_mut() {
            connection.fail(now_us, Failure::Unfinished);
        }
    }

    /// Updates a client's epoll registration and timer to match its current state.
    fn update_registration(&mut self, index: usize) -> io::Result<()> {
        let (client, connection) = &self.clients[index];
        let slot = &mut self.slots[index];
        if connection.is_closed() {
            // Closing the socket has already removed it from the epoll set.
            self.active -= usize::from(!slot.is_closed);
            slot.is_closed = true;
            return Ok(());
        }
        let wanted =
            if connection.is_connecting() { EventFlags::OUT } else { wanted_events(client) };
        let before = slot.watched;
        if let Some(fd) = connection.fd().filter(|_| wanted != before) {
            let data = EventData::new_u64(index as u64);
            match (before.is_empty(), wanted.is_empty()) {
                (true, _) => epoll::add(&self.epoll, fd, data, wanted)?,
                (false, false) => epoll::modify(&self.epoll, fd, data, wanted)?,
                // Deregister the socket, since epoll keeps reporting a hang-up even if no events are requested.
                (false, true) => epoll::delete(&self.epoll, fd)?,
            }
            slot.watched = wanted;
        }
        let due_us = if connection.is_new() { client.opens_at_us() } else { client.wake_at_us() };
        if let Some(due_us) = due_us
            && slot.scheduled_us != Some(due_us)
        {
            slot.scheduled_us = Some(due_us);
            self.timers.push(Reverse((due_us, index)));
        }
        Ok(())
    }
}

fn wanted_events<C: Client>(client: &C) -> EventFlags {
    let interest = client.interest();
    let mut flags = EventFlags::empty();
    flags.set(EventFlags::IN, interest.read);
    flags.set(EventFlags::OUT, interest.write);
    flags
}

/// State for the progress lines printed by `--live`.
#[derive(Debug, Default)]
struct Live {
    next_us: u64,
    last_us: u64,
    last_bytes: u64,
}

impl Live {
    /// Prints a line if one is due. Returns the time at which the next line is due.
    fn print_when_due<C: Client>(&mut self, now_us: u64, clients: &[(C, Connection)]) -> u64 {
        if now_us >= self.next_us {
            let connections = || clients.iter().map(|(_, connection)| connection);
            let bytes: u64 = connections().map(|connection| connection.record.bytes).sum();
            let elapsed_us = (now_us - self.last_us).max(1);
            let rate = (bytes - self.last_bytes) as f64 * 8.0 / elapsed_us as f64;
            let longest_us = connections().map(|c| c.record.stall.longest(now_us).length_us).max();
            let current_us = connections().map(|c| c.record.stall.current(now_us).length_us).max();
            crate::output::log(format!(
                "{:8.1} s  {rate:10.2} Mbit/s  longest stall {:8.1} ms  waiting {:8.1} ms",
                now_us as f64 / 1e6,
                longest_us.unwrap_or(0) as f64 / 1e3,
                current_us.unwrap_or(0) as f64 / 1e3,
            ));
            (self.last_us, self.last_bytes) = (now_us, bytes);
            self.next_us = now_us + LIVE_US;
        }
        self.next_us
    }
}
