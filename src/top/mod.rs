//! `holdfast top`: a node's status on a terminal, as it changes.

mod lines;
mod parts;
mod screen;

use std::{
    io::{self, IsTerminal},
    mem,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, TryRecvError},
    },
    thread,
    time::Duration,
};

use admin::{AdminClient, AdminError, EventRecord, LatencyReport, Status};
use anyhow::{Context, bail};
use ratatui::{
    DefaultTerminal,
    crossterm::event::{self, Event},
};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::{cli::TopArgs, events, exit::Failure, node_socket};
use screen::Screen;

/// How long an answer or a signal waits at most to be seen.
const TICK: Duration = Duration::from_millis(100);

/// One poll of a node.
struct Response {
    status: Status,
    latency: LatencyReport,
    /// Events since the last answer.
    new_events: Vec<EventRecord>,
}

/// Shows the node until a key or a signal ends it.
///
/// # Errors
/// Standard output is no terminal or fails, or there is no socket to ask.
pub fn top(args: &TopArgs) -> anyhow::Result<ExitCode> {
    if !io::stdout().is_terminal() {
        let message = "`top` draws on a terminal, and standard output is none; scripts take \
                   `holdfast status --json`";
        return Err(Failure::usage(message).into());
    }
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    let should_exit = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&should_exit))
            .context("cannot catch signals")?;
    }
    let interval = Duration::from_secs(args.interval);
    let responses = spawn_poller(client, interval);
    // From here on a panic restores the terminal, too.
    let mut terminal = ratatui::try_init().context("cannot draw on this terminal");
    let shown = match &mut terminal {
        Ok(terminal) => show(terminal, Screen::new(interval), &responses, &should_exit),
        Err(_) => Ok(()),
    };
    if ratatui::try_restore().is_err() {
        // The terminal is gone. `ratatui` would complain on it as it drops its part, and panic.
        mem::forget(terminal);
        return Ok(ExitCode::SUCCESS);
    }
    terminal.and(shown).map(|()| ExitCode::SUCCESS)
}

/// Reads keys on a thread of its own: `crossterm` never returns from a terminal that is gone (its issue 793).
fn keys() -> Receiver<Event> {
    let (sender, keys) = mpsc::channel();
    thread::spawn(move || {
        while let Ok(event) = event::read()
            && sender.send(event).is_ok()
        {}
    });
    keys
}

/// Asks on a thread of its own, since a frozen node takes 10 s to fail, and keys must work meanwhile.
fn spawn_poller(client: AdminClient, interval: Duration) -> Receiver<Result<Response, AdminError>> {
    let (sender, responses) = mpsc::channel();
    thread::spawn(move || {
        let mut last = None;
        while sender.send(poll_once(&client, &mut last)).is_ok() {
            thread::sleep(interval);
        }
    });
    responses
}

/// `last` is the last event that is known.
fn poll_once(client: &AdminClient, last: &mut Option<EventRecord>) -> Result<Response, AdminError> {
    let (status, latency) = (client.status()?, client.latency()?);
    let new_events =
        events::events_after(last.as_ref(), |after| client.events(after, events::ALL))?;
    *last = new_events.last().cloned().or(last.take());
    Ok(Response { status, latency, new_events })
}

fn show(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    responses: &Receiver<Result<Response, AdminError>>,
    should_exit: &AtomicBool,
) -> anyhow::Result<()> {
    let keys = keys();
    while !should_exit.load(Ordering::Relaxed) {
        match responses.try_recv() {
            Ok(response) => screen.update(response),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => bail!("the thread that asks the node has failed"),
        }
        terminal.draw(|frame| screen.draw(frame)).context("cannot draw on this terminal")?;
        match keys.recv_timeout(TICK) {
            Ok(Event::Key(key)) if !screen.press(key) => break,
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => bail!("cannot read keys from this terminal"),
        }
    }
    Ok(())
}
