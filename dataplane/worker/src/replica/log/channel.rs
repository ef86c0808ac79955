//! A session channel: carries the log of one of a primary's workers to one other node.
//!
//! A backup's worker takes whole channels, and keeps their shards for good. So the nodes may have
//! different numbers of workers.

use replication::tail::{TailReceiver, TailSender};
use replication::{
    Incarnation, Link, PeerIndex, PeerLog, Progress, Protection, ReceivedLog, Session,
    SessionConfig, Tail,
};

use crate::config::{ConfirmLimits, WorkerConfig};
use crate::mailbox::worker_of_channel;

#[derive(Debug)]
pub(crate) struct Channel {
    /// The other node.
    pub peer: PeerIndex,
    /// Which of the primary's workers logs.
    pub number: u16,
    /// The link that what this node sends takes.
    pub link: Link,
    pub session: Session,
    pub log: ReceivedLog,
    /// At a primary: what clients are sent waits for this log's confirmation.
    pub required: bool,
    /// At a primary: what of its work is confirmed.
    pub progress: Progress,
    /// At a backup, where packets wait for a majority: what it keeps of the log for others.
    pub tail: Tail,
    /// This is no log of a primary's: two backups give each other what they hold of that one.
    pub exchange: Option<Exchange>,
}

/// Both ways of an exchange.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    pub sending: TailSender,
    pub receiving: TailReceiver,
}

impl Channel {
    fn new(peer: PeerIndex, number: u16, max_datagram: usize, node: &WorkerConfig) -> Channel {
        let ConfirmLimits { confirm_every_bytes, confirm_delay_us, .. } = node.commit;
        let defaults = SessionConfig::for_datagrams(number, max_datagram);
        let config = SessionConfig { confirm_every_bytes, confirm_delay_us, ..defaults };
        // Room for a few of the longest batches, or a slow step would stop the log for good.
        let min_bytes = 4 * config.max_batch_bytes;
        let log = ReceivedLog::new(node.pending_log_bytes.max(min_bytes), config.max_batch_bytes);
        let progress = Progress::new(config.window_frames);
        let (link, session) = (Link::default(), Session::new(config));
        let (tail, exchange) = (Tail::disabled(), None);
        Channel { peer, number, link, session, log, required: false, progress, tail, exchange }
    }

    /// Reuses an idle channel if there is one: allocation would delay clients when roles change.
    fn acquire(
        idle: &mut Vec<Channel>,
        (peer, number): (PeerIndex, u16),
        node: &WorkerConfig,
        max_datagram: usize,
    ) -> Channel {
        let fits = |channel: &Channel| channel.session.config().max_datagram == max_datagram;
        let Some(index) = idle.iter().rposition(fits) else {
            return Channel::new(peer, number, max_datagram, node);
        };
        let mut channel = idle.swap_remove(index);
        channel.peer = peer;
        channel.number = number;
        channel.session.set_channel(number);
        channel
    }

    /// Not in use any more; its memory is kept.
    pub fn retire(mut self, idle: &mut Vec<Channel>) {
        self.session.close();
        self.log.reset();
        self.progress.reset();
        self.tail.begin(None);
        self.exchange = None;
        self.required = false;
        idle.push(self);
    }

    fn open(mut self, log: &PeerLog, local: Incarnation, protection: &Protection) -> Channel {
        self.link = log.link;
        self.session.open(log.epoch, local, log.incarnation, protection);
        self
    }
}

/// What channels are opened with.
pub(crate) struct ChannelOpener<'a> {
    pub node: &'a WorkerConfig,
    pub protection: &'a Protection,
    /// Those that are not in use.
    pub idle: &'a mut Vec<Channel>,
    pub peer: PeerIndex,
    pub log: &'a PeerLog,
    /// Of the way to that node.
    pub max_datagram: usize,
}

impl ChannelOpener<'_> {
    fn channel(&mut self, number: u16) -> Channel {
        let ChannelOpener { node, protection, idle, peer, log, max_datagram } = self;
        let channel = Channel::acquire(idle, (*peer, number), node, *max_datagram);
        channel.open(log, node.incarnation, protection)
    }

    /// The channel that a primary's worker logs to.
    pub fn outgoing(&mut self, worker: u16) -> Channel {
        self.channel(worker)
    }

    /// The channel by which two backups exchange what they hold of the log of a primary's worker.
    pub fn exchange(&mut self, number: u16) -> Channel {
        Channel { exchange: Some(Exchange::default()), ..self.channel(number) }
    }

    /// The channels that one of a backup's `workers` applies.
    pub fn incoming(&mut self, worker: u16, workers: u16) -> Vec<Channel> {
        (0..self.log.workers)
            .filter(|&channel| worker_of_channel(channel, workers) == worker)
            .map(|channel| self.channel(channel))
            .collect()
    }
}

/// The channel at this place, if it is an exchange's, and the one of the log that it is about.
pub(crate) fn exchange_at(
    channels: &mut [Channel],
    index: usize,
) -> Option<(&mut Channel, &mut Channel)> {
    let number = channels.get(index).filter(|channel| channel.exchange.is_some())?.number;
    let is_followed = |channel: &Channel| channel.exchange.is_none() && channel.number == number;
    let followed = channels.iter().position(is_followed)?;
    let [exchange, followed] = channels.get_disjoint_mut([index, followed]).ok()?;
    Some((exchange, followed))
}
