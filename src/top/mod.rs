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
struct Answer {
    status: Status,
    latency: LatencyReport,
    /// Events since the last answer.
    news: Vec<EventRecord>,
}

/// Shows the node until a key or a signal ends it.
///
/// # Errors
/// Standard output is no terminal or fails, or there is no socket to ask.
pub fn top(args: &TopArgs) -> anyhow::Result<ExitCode> {
    if !io::stdout().is_terminal() {
        let why = "`top` draws on a terminal, and standard output is none; scripts take \
                   `holdfast status --json`";
        return Err(Failure::usage(why).into());
    }
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    let ends = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&ends)).context("cannot catch signals")?;
    }
    let every = Duration::from_secs(args.interval);
    let answers = ask(client, every);
    // From here on a panic restores the terminal, too.
    let mut terminal = ratatui::try_init().context("cannot draw on this terminal");
    let shown = match &mut terminal {
        Ok(terminal) => show(terminal, Screen::new(every), &answers, &ends),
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
    let (give, keys) = mpsc::channel();
    thread::spawn(move || {
        while let Ok(event) = event::read()
            && give.send(event).is_ok()
        {}
    });
    keys
}

/// Asks on a thread of its own, since a frozen node takes 10 s to fail, and keys must work meanwhile.
fn ask(client: AdminClient, every: Duration) -> Receiver<Result<Answer, AdminError>> {
    let (give, answers) = mpsc::channel();
    thread::spawn(move || {
        let mut last = None;
        while give.send(ask_once(&client, &mut last)).is_ok() {
            thread::sleep(every);
        }
    });
    answers
}

/// `last` is the last event that is known.
fn ask_once(client: &AdminClient, last: &mut Option<EventRecord>) -> Result<Answer, AdminError> {
    let (status, latency) = (client.status()?, client.latency()?);
    let news = events::news(last.as_ref(), |after| client.events(after, events::ALL))?;
    *last = news.last().cloned().or(last.take());
    Ok(Answer { status, latency, news })
}

fn show(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    answers: &Receiver<Result<Answer, AdminError>>,
    ends: &AtomicBool,
) -> anyhow::Result<()> {
    let keys = keys();
    while !ends.load(Ordering::Relaxed) {
        match answers.try_recv() {
            Ok(answer) => screen.take(answer),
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
