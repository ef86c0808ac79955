//! The state of the voters, and its transitions. A transition returns `None` if it is not possible.

use crate::require;

use super::{NAMES, Voters, VotersMutant, others};

/// A Raft ID, which is the number of disks that its name has lost before.
type Id = u8;
/// The ID of a voter that was absent when the register was created.
const UNUSED: Id = Id::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    /// The empty entry with which this leader starts its term.
    Elected(u8),
    View(u8),
    Remove(u8),
    Add(u8, Id),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Entry {
    term: u8,
    pub change: Change,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    pub id: Id,
    /// The name and ID of the register's creator, or `None` on a blank voter.
    origin: Option<(u8, Id)>,
    roster: [Option<Id>; 3],
    term: u8,
    log: Vec<Entry>,
    applied: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Voter {
    pub disk: Disk,
    pub is_leader: bool,
    /// The ID in each voter's last announcement.
    announced: [Id; 3],
    /// On a blank voter, whether each peer's last announcement was blank too.
    seen_blank: [Option<bool>; 3],
    /// On a leader, the log length in each peer's acknowledgment, which is still in flight.
    acknowledged: [usize; 3],
}

/// An append or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Message {
    from: usize,
    to: usize,
    disk: Disk,
}

/// How often each bounded event has happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Used {
    pub crashes: u8,
    pub disk_losses: u8,
    pub delays: u8,
    pub elections: u8,
    pub views: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct World {
    pub voters: [Voter; 3],
    pub delayed: Option<Message>,
    pub used: Used,
    /// The first entry that any leader committed at each index.
    pub decided: Vec<Entry>,
    /// Whether a leader was elected without all decided entries.
    pub lost: bool,
    /// Whether a disk was lost before the register had recovered from an earlier loss.
    pub losses_overlap: bool,
}

impl Disk {
    pub fn applied(&self) -> &[Entry] {
        &self.log[..self.applied]
    }

    pub fn is_foreign(&self, other: &Disk) -> bool {
        self.origin.zip(other.origin).is_some_and(|(ours, theirs)| ours != theirs)
    }

    /// Models `Log::apply`. As in raft-rs, the roster changes when an entry is applied, not when it is appended.
    fn apply(&mut self, length: usize) {
        for entry in self.log.iter().take(length).skip(self.applied) {
            match entry.change {
                Change::Remove(name) => self.roster[usize::from(name)] = None,
                Change::Add(name, id) => self.roster[usize::from(name)] = Some(id),
                Change::Elected(_) | Change::View(_) => {}
            }
            self.applied += 1;
        }
    }

    fn has_pending_change(&self) -> bool {
        let mut pending = self.log.iter().skip(self.applied);
        pending.any(|it| matches!(it.change, Change::Remove(_) | Change::Add(..)))
    }
}

impl Voter {
    pub fn propose(&mut self, change: Change) -> Option<()> {
        self.is_leader.then(|| self.disk.log.push(Entry { term: self.disk.term, change }))
    }

    fn become_follower(&mut self, term: u8) {
        (self.disk.term, self.is_leader, self.acknowledged) = (term, false, [0; 3]);
    }
}

impl World {
    pub fn formed() -> World {
        let log = vec![Entry { term: 0, change: Change::Elected(0) }];
        let disk =
            Disk { id: 0, origin: Some((0, 0)), roster: [Some(0); 3], term: 0, log, applied: 1 };
        let voter = |name| Voter { disk: disk.clone(), is_leader: name == 0, ..Voter::default() };
        World { voters: NAMES.map(voter), decided: disk.log, ..World::default() }
    }

    fn ids(&self) -> [Id; 3] {
        NAMES.map(|name| self.voters[name].disk.id)
    }

    /// Models `Membership::is_redundant` on all voters.
    pub fn is_redundant(&self) -> bool {
        let ids = self.ids();
        let is_step = |it: &Entry| matches!(it.change, Change::Remove(_) | Change::Add(..));
        self.voters.iter().all(|Voter { disk, announced, .. }| {
            *announced == ids
                && disk.roster == ids.map(Some)
                && !disk.log[disk.applied..].iter().any(is_step)
        })
    }

    pub fn has_current_leader(&self) -> bool {
        let term = self.voters.iter().map(|it| it.disk.term).max();
        self.voters.iter().any(|it| it.is_leader && Some(it.disk.term) == term)
    }

    /// A `Channel` rejects datagrams that were sent to an earlier incarnation.
    pub fn restart(&mut self, name: usize) {
        let disk = self.voters[name].disk.clone();
        self.voters[name] = Voter { disk, announced: self.ids(), ..Voter::default() };
        self.delayed.take_if(|it| it.to == name);
    }

    pub fn announce(&mut self, from: usize, to: usize) {
        let (ids, is_blank) = (self.ids(), self.voters[from].disk.origin.is_none());
        let receiver = &mut self.voters[to];
        receiver.announced[from] = ids[from];
        receiver.seen_blank[from] = receiver.disk.origin.is_none().then_some(is_blank);
        // Both ends of the channel now reject datagrams from earlier incarnations.
        self.delayed.take_if(|it| {
            [(from, to), (to, from)].contains(&(it.from, it.to)) && it.disk.id != ids[it.from]
        });
    }

    /// Models `Voter::update_membership` and `Membership::next_step`. The third voter's announcement may be outdated, so
    /// it counts as a member whenever the roster has its announced ID.
    pub fn replace(&mut self, leader: usize, name: usize) -> Option<()> {
        let Voter { disk, announced, .. } = &self.voters[leader];
        let is_listed = |name: usize| disk.roster[name] == Some(announced[name]);
        let is_ready = disk.applied().last()?.term == disk.term && !disk.has_pending_change();
        let is_newcomer = !is_listed(name) && !disk.is_foreign(&self.voters[name].disk);
        require(is_ready && is_newcomer && others(name).into_iter().all(is_listed))?;
        let change = match disk.roster[name] {
            Some(_) => Change::Remove(name as u8),
            None => Change::Add(name as u8, announced[name]),
        };
        self.voters[leader].propose(change)
    }

    pub fn message(&self, from: usize, to: usize) -> Option<Message> {
        let Voter { disk, is_leader, .. } = &self.voters[from];
        require(*is_leader && disk.roster[to] == Some(self.voters[to].disk.id))?;
        Some(Message { from, to, disk: disk.clone() })
    }

    pub fn commit(&mut self, leader: usize, voter: usize) -> Option<()> {
        let Voter { disk, acknowledged, .. } = &mut self.voters[leader];
        require(acknowledged[voter] > disk.applied)?;
        disk.apply(acknowledged[voter]);
        for (length, id) in acknowledged.iter_mut().zip(disk.roster) {
            if *length <= disk.applied || id.is_none() {
                *length = 0;
            }
        }
        self.decided.extend(disk.applied().iter().skip(self.decided.len()));
        if disk.roster[leader] != Some(disk.id) {
            let term = disk.term;
            self.voters[leader].become_follower(term);
        }
        Some(())
    }
}

impl Voters {
    pub(super) fn lose_disk(&self, world: &mut World, name: usize) {
        let is_changing = world.voters.iter().any(|it| it.disk.has_pending_change());
        let has_recovered = world.is_redundant() && (self.trust_status || !is_changing);
        world.losses_overlap |= world.used.disk_losses > 0 && !has_recovered;
        world.used.disk_losses += 1;
        let id = world.voters[name].disk.id + Id::from(!self.has_mutant(VotersMutant::KeepsId));
        world.voters[name].disk = Disk { id, ..Disk::default() };
        world.restart(name);
    }

    /// Models `Membership::new_roster`.
    pub(super) fn create(&self, world: &mut World, by: usize, absent: Option<usize>) -> Option<()> {
        let Voter { disk, announced, seen_blank, .. } = &mut world.voters[by];
        let is_first = |peer| by < peer || self.has_mutant(VotersMutant::AnyVoterCreates);
        let permits = |peer: usize| match Some(peer) == absent {
            true => seen_blank[peer] != Some(false),
            false => seen_blank[peer] == Some(true) && is_first(peer),
        };
        let is_declared_new =
            |absent| self.init && others(absent).map(|it| announced[it]) == [0; 2];
        require(disk.origin.is_none() && others(by).into_iter().all(permits))?;
        require(
            absent.is_none_or(is_declared_new) || self.has_mutant(VotersMutant::MajorityCreates),
        )?;
        disk.roster = NAMES.map(|it| Some(if Some(it) == absent { UNUSED } else { announced[it] }));
        (disk.origin, *seen_blank) = (Some((by as u8, disk.id)), [None; 3]);
        Some(())
    }

    /// Only the candidate's roster determines whose vote counts.
    pub(super) fn elect(&self, world: &mut World, leader: usize, voter: usize) -> Option<()> {
        let (ours, theirs) = (&world.voters[leader].disk, &world.voters[voter].disk);
        let position = |disk: &Disk| (disk.log.last().map(|it| it.term), disk.log.len());
        require(ours.roster[leader] == Some(ours.id) && ours.roster[voter] == Some(theirs.id))?;
        require(!theirs.is_foreign(ours) && position(ours) >= position(theirs))?;
        require(theirs.origin.is_some() || !self.has_mutant(VotersMutant::BlankAbstains))?;
        let term = ours.term.max(theirs.term) + 1;
        world.lost |= !ours.log.starts_with(&world.decided);
        world.used.elections += 1;
        for (from, to) in [(leader, voter), (voter, leader)] {
            world.announce(from, to);
            world.voters[to].become_follower(term);
        }
        world.voters[leader].is_leader = true;
        world.voters[leader].propose(Change::Elected(leader as u8))
    }

    pub(super) fn append(&self, world: &mut World, leader: usize, voter: usize) -> Option<()> {
        let message = world.message(leader, voter)?;
        self.receive(world, message)
    }

    pub(super) fn receive(&self, world: &mut World, message: Message) -> Option<()> {
        let Message { from, to, disk: sent } = message;
        let (voter, length) = (&mut world.voters[to], sent.log.len());
        require(!voter.disk.is_foreign(&sent) && sent.term >= voter.disk.term)?;
        voter.become_follower(sent.term);
        (voter.announced[from], voter.seen_blank) = (sent.id, [None; 3]);
        if voter.disk.origin.is_none() {
            voter.disk = Disk { id: voter.disk.id, ..sent };
        } else if !voter.disk.log.starts_with(&sent.log) {
            (voter.disk.log, voter.disk.applied) = (sent.log, voter.disk.applied.min(length));
        }
        voter.disk.apply(sent.applied);
        let id = voter.disk.id;
        let Voter { disk, is_leader, acknowledged, .. } = &mut world.voters[from];
        let is_awaited = *is_leader && (disk.id, disk.term) == (sent.id, sent.term);
        if is_awaited && disk.roster[to] == Some(id) && length > disk.applied {
            acknowledged[to] = length;
        }
        Some(())
    }
}
