//! `meter`: times the data that another program, such as curl, writes to a pipe. The data is not verified.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};

use crate::cli::MeterArgs;
use crate::clients::SharedState;
use crate::clock::{Clock, micros};
use crate::connection::{Failure, Record};
use crate::system::timespec;
use crate::verdict::Verdict;

/// Reads standard input until end of file or until the time limit.
///
/// # Errors
/// Fails if standard input cannot be read.
pub fn run(args: &MeterArgs) -> io::Result<Verdict> {
    let clock = Clock::start();
    let mut record = Record { opened_us: Some(0), ..Record::default() };
    let mut buffer = SharedState::new().buffer;
    let stdin = io::stdin();
    let end_us = micros(args.duration);
    record.stall.expect(0);
    loop {
        if !is_readable(&stdin, end_us.saturating_sub(clock.now_us()))? {
            record.failure = Some(Failure::Unfinished);
            break;
        }
        match rustix::io::read(&stdin, &mut buffer)? {
            0 => {
                record.stall.satisfied(clock.now_us());
                break;
            }
            len => {
                record.bytes += len as u64;
                record.stall.progress(clock.now_us());
            }
        }
    }
    record.ended_us = Some(clock.now_us());
    Ok(Verdict::of("meter", "standard input".into(), clock, &[&record], None))
}

/// Waits for data or end of file. Returns false on timeout.
fn is_readable(stdin: &impl AsFd, left_us: u64) -> io::Result<bool> {
    let timeout = timespec(Duration::from_micros(left_us));
    loop {
        match poll(&mut [PollFd::new(stdin, PollFlags::IN)], Some(&timeout)) {
            Ok(ready) => return Ok(ready > 0),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
