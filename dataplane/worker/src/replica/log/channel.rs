//! A session channel, which carries the log of one of the primary's workers to one peer.
//!
//! Each channel is assigned to one of the backup's workers, which permanently owns the channel's shards. The nodes may
//! therefore have different numbers of workers.

use contract::{Address, Incarnation, Link, LinkSecrets, PeerIndex, PeerLog};
use replication::tail::{TailReceiver, TailSender};
use replication::{Progress, Protection, ReceivedLog, Session, SessionConfig, Tail};

use crate::ConfirmLimits;
use crate::config::WorkerConfig;
use crate::io::bundle::Reassembly;
use crate::mailbox::worker_of_channel;

use super::keys::{Secrecy, tap_key};

#[derive(Debug)]
pub(crate) struct Channel {
    pub peer: PeerIndex,
    /// Index of the primary's worker whose log the channel carries.
    pub number: u16,
    /// The link on which this node sends.
    pub link: Link,
    pub session: Session,
    pub secrecy: Secrecy,
    pub reassembly: Reassembly,
    pub log: ReceivedLog,
    /// On a primary: packets to clients are held until this log is confirmed.
    pub required: bool,
    /// On a primary: how far the peer has confirmed the log.
    pub progress: Progress,
    /// On a backup under the majority rule: the recent log, which is retained for the other backups.
    pub tail: Tail,
    /// Set if the channel exchanges tails between two backups instead of carrying the primary's log.
    pub exchange: Option<Exchange>,
}

#[derive(Debug, Default)]
pub(crate) struct Exchange {
    pub sending: TailSender,
    pub receiving: TailReceiver,
}

impl Channel {
    fn new(peer: PeerIndex, config: SessionConfig, node: &WorkerConfig) -> Channel {
        // Leave space for several maximum-size batches, or a slow step could block the log permanently.
        let min_bytes = 4 * config.max_batch_bytes;
        let log = ReceivedLog::new(node.pending_log_bytes.max(min_bytes), config.max_batch_bytes);
        let progress = Progress::new(config.window_frames);
        let (link, session) = (Link::default(), Session::new(config));
        let (tail, exchange) = (Tail::disabled(), None);
        let (reassembly, required) = (Reassembly::new(), false);
        let secrecy = Secrecy::Off;
        Channel {
            peer,
            number: config.channel,
            link,
            session,
            secrecy,
            reassembly,
            log,
            required,
            progress,
            tail,
            exchange,
        }
    }

    /// Reuses an idle channel if possible, because allocating one during a role change would delay clients.
    fn acquire(
        idle: &mut Vec<Channel>,
        peer: PeerIndex,
        config: SessionConfig,
        node: &WorkerConfig,
    ) -> Channel {
        let SessionConfig { channel: number, max_datagram, .. } = config;
        let fits = |channel: &Channel| channel.session.config().max_datagram == max_datagram;
        let Some(index) = idle.iter().rposition(fits) else {
            return Channel::new(peer, config, node);
        };
        let mut channel = idle.swap_remove(index);
        channel.peer = peer;
        channel.number = number;
        channel.session.set_channel(number);
        channel
    }

    /// Resets the channel and adds it to `idle` for reuse.
    pub fn retire(mut self, idle: &mut Vec<Channel>) {
        self.session.close();
        self.secrecy = Secrecy::Off;
        self.reassembly.clear();
        self.log.reset();
        self.progress.reset();
        self.tail.begin(None);
        self.exchange = None;
        self.required = false;
        idle.push(self);
    }

    fn open(mut self, log: &PeerLog, local: Incarnation, protection: &Protection) -> Channel {
        self.link = log.link;
        self.session.open(log.epoch, local, log.incarnation, &self.secrecy.protection(protection));
        self
    }
}

/// The parameters for opening channels to one peer.
pub(crate) struct ChannelOpener<'a> {
    pub node: &'a WorkerConfig,
    pub protection: &'a Protection,
    pub secrets: &'a LinkSecrets,
    pub idle: &'a mut Vec<Channel>,
    pub peer: PeerIndex,
    pub log: &'a PeerLog,
    /// Maximum datagram size on the path to the peer, in bytes.
    pub max_datagram: usize,
    /// The number of logs that this node can send, which is one for each worker in each group.
    pub sessions_on_link: u32,
    /// Whether the NIC of the log's link can send bundles.
    pub bundles: bool,
    pub group: u8,
    /// In flood mode, the secret for the tags of references.
    pub tap_secret: Option<&'a [u8; 16]>,
}

impl ChannelOpener<'_> {
    fn session_config(&self, number: u16) -> SessionConfig {
        let ConfirmLimits { confirm_every_bytes, confirm_delay_us, .. } = self.node.commit;
        let sessions_on_link = self.sessions_on_link;
        let defaults = SessionConfig::for_datagrams(number, self.max_datagram);
        SessionConfig { confirm_every_bytes, confirm_delay_us, sessions_on_link, ..defaults }
    }

    fn channel(&mut self, number: u16) -> Channel {
        let config = self.session_config(number);
        let ChannelOpener { node, protection, secrets, idle, peer, log, bundles, .. } = self;
        let mut channel = Channel::acquire(idle, *peer, config, node);
        channel.secrecy = Secrecy::of(*peer, log, secrets, protection);
        let mut channel = channel.open(log, node.incarnation, protection);
        channel.session.allow_bundles(*bundles);
        channel
    }

    /// Opens the channel to which one of the primary's workers writes its log.
    pub fn outgoing(&mut self, worker: u16) -> Channel {
        let mut channel = self.channel(worker);
        if let Some(secret) = self.tap_secret {
            channel.session.send_references(tap_key(secret, self.group, &self.address(worker)));
        }
        channel
    }

    fn followed(&mut self, number: u16) -> Channel {
        let mut channel = self.channel(number);
        if let Some(secret) = self.tap_secret {
            let address = self.address(number).reversed();
            channel.session.accept_references(tap_key(secret, self.group, &address));
        }
        channel
    }

    fn address(&self, channel: u16) -> Address {
        let (sender, receiver) = (self.node.incarnation, self.log.incarnation);
        Address { channel, epoch: self.log.epoch, sender, receiver }
    }

    /// Opens the channel on which two backups exchange their tails of the log with this `number`.
    pub fn exchange(&mut self, number: u16) -> Channel {
        Channel { exchange: Some(Exchange::default()), ..self.channel(number) }
    }

    /// Opens the channels that are assigned to `worker` on a backup with `workers` workers.
    pub fn incoming(&mut self, worker: u16, workers: u16) -> Vec<Channel> {
        (0..self.log.workers)
            .filter(|&channel| worker_of_channel(channel, workers) == worker)
            .map(|channel| self.followed(channel))
            .collect()
    }
}

/// If the channel at `index` is a tail exchange, returns it together with the channel of the corresponding log.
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
