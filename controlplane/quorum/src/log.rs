//! A voter's persistent state: its vote, the decided view, and the log entries.
//!
//! The state is small, so every write stores all of it. Committed entries are applied to the view, and only a few are
//! retained for lagging voters. The format is little-endian:
//!
//! - the version (u16), a digest of the owner (32 bytes), this voter's ID (u64) and the [roster](Roster::write);
//! - the term, vote and commit index, and the index and term of the view and of the log's base (u64 each);
//! - one line of JSON with the view of each group (with a u16 length);
//! - the number of entries (u16), and each entry's term and index (u64 each), its data (with a u16 length), and whether
//!   it changes the roster (u8). The data of all groups except the first starts with the group number (u8).
//!
//! Versions 1 and 2 lack the ID, the roster and the last byte of each entry, because they derive each ID from the
//! voter's name. They are still read, and the next write stores version 3.
//!
//! A snapshot consists of a zero byte, the roster and the views.

use contract::{Epoch, MAX_GROUPS};
use controlplane::{View, register::ViewError};
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use thiserror::Error as ThisError;

use crate::fields::{Reader, put_bytes};
use crate::roster::{Roster, derive_id, legacy_id};
use crate::voters::Voters;

pub(crate) const VERSION: u16 = 3;
const FIRST_VERSION_WITH_ROSTER: u16 = 3;
const ROSTER_MARKER: u8 = 0;
/// Number of committed entries retained for lagging voters. A voter that lags further receives a snapshot.
const RETAINED: u64 = 16;

#[derive(Debug, ThisError)]
pub enum LogError {
    #[error("the state is truncated or inconsistent")]
    Malformed,
    #[error("unsupported state version {0}: this release supports up to version {VERSION}")]
    Version(u16),
    #[error(
        "the state belongs to a different voter, cluster or set of voters; check that [cluster] name and [register] \
         voters have not changed on any voter since the state was created"
    )]
    Foreign,
    #[error(transparent)]
    View(#[from] ViewError),
}

/// A voter's persistent state. It changes only together with the disk, so [`Storage`] always reads what is stored
/// there.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    voters: Voters,
    id: u64,
    /// The roster as of the last applied entry.
    roster: Roster,
    pub hard_state: HardState,
    /// The decided view of each group. `view_index` and `view_term` identify the last applied entry.
    views: [View; MAX_GROUPS],
    view_index: u64,
    view_term: u64,
    /// The index of the entry that precedes the first retained entry.
    base_index: u64,
    base_term: u64,
    entries: Vec<Entry>,
}

impl Log {
    /// Creates the state of a voter that belongs to no register yet.
    pub fn blank(voters: Voters, id: u64) -> Log {
        Log {
            voters,
            id,
            roster: Roster::default(),
            hard_state: HardState::default(),
            views: Default::default(),
            view_index: 0,
            view_term: 0,
            base_index: 0,
            base_term: 0,
            entries: Vec::new(),
        }
    }

    /// Creates the initial state of versions 1 and 2.
    pub fn legacy(voters: Voters) -> Log {
        let (roster, id) = (Roster::legacy(voters.sorted()), legacy_id(voters.me()));
        Log { roster, ..Log::blank(voters, id) }
    }

    /// Returns this blank state as the first of a new register. It starts with a snapshot, from which the other voters
    /// get the roster, and an empty view with each group's epoch.
    pub fn with_roster(&self, roster: Roster, epochs: [Epoch; MAX_GROUPS]) -> Log {
        let term = self.hard_state.term + 1;
        Log {
            roster,
            hard_state: HardState { term, commit: 1, ..HardState::default() },
            views: epochs.map(|epoch| View { epoch, ..View::default() }),
            view_index: 1,
            view_term: term,
            base_index: 1,
            base_term: term,
            ..self.clone()
        }
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    pub fn is_member(&self) -> bool {
        self.roster.id_of(self.voters.me()) == Some(self.id)
    }

    /// Returns whether a change of the roster has been proposed, but not applied.
    pub fn has_pending_step(&self) -> bool {
        self.entries.iter().any(changes_roster)
    }

    /// Returns whether the group's next view may have any epoch. A first view may continue the epochs of a pair.
    pub fn accepts_any_epoch(&self, group: u8) -> bool {
        (self.roster.is_blank() || self.roster.origin != 0) && *self.view(group) == View::default()
    }

    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    pub fn view(&self, group: u8) -> &View {
        &self.views[usize::from(group)]
    }

    /// Returns the views up to the last group that has ever had one. Always includes the first group.
    pub fn views(&self) -> &[View] {
        let last = self.views.iter().rposition(|view| *view != View::default());
        &self.views[..=last.unwrap_or(0)]
    }

    /// Returns whether the log contains data for any group other than the first.
    pub fn has_groups(&self) -> bool {
        let mut proposals = self.entries.iter().filter(|entry| !changes_roster(entry));
        self.views().len() > 1 || proposals.any(|entry| split_entry(&entry.data).0 > 0)
    }

    /// Returns a digest of everything that has been decided: the roster and the views.
    pub fn digest(&self) -> u64 {
        let mut bytes = Vec::new();
        self.roster.write(&mut bytes);
        for view in self.views() {
            bytes.extend(view.epoch.0.to_le_bytes());
            for node in view.primary.iter().chain(&view.in_sync) {
                bytes.extend(node.incarnation.0.to_le_bytes());
            }
        }
        derive_id(&bytes)
    }

    fn views_as_text(&self) -> String {
        self.views().iter().map(View::to_json).collect::<Vec<_>>().join("\n")
    }

    pub fn view_index(&self) -> u64 {
        self.view_index
    }

    /// Appends entries, replacing any existing entries at or after the first new index.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let retained = first.index.saturating_sub(self.base_index + 1) as usize;
        self.entries.truncate(retained);
        self.entries.extend_from_slice(entries);
    }

    /// Applies a committed entry, and returns the change of the roster if it is one.
    pub fn apply(&mut self, entry: &Entry) -> Result<Option<ConfChange>, LogError> {
        (self.view_index, self.view_term) = (entry.index, entry.term);
        if !changes_roster(entry) {
            self.compare_and_set(&entry.data);
            self.compact(RETAINED);
            return Ok(None);
        }
        let step = ConfChange::parse_from_bytes(&entry.data).map_err(|_| LogError::Malformed)?;
        self.roster.apply(&step).ok_or(LogError::Malformed)?;
        // A new voter needs a snapshot, because the entries do not contain the whole roster.
        self.compact(0);
        Ok(Some(step))
    }

    fn compare_and_set(&mut self, data: &[u8]) {
        let (group, json) = split_entry(data);
        if let Ok(next) = View::from_json(json)
            && (self.accepts_any_epoch(group) || next.epoch == self.view(group).epoch.next())
        {
            self.views[usize::from(group)] = next;
        }
    }

    fn compact(&mut self, retained: u64) {
        let surplus = self.view_index.saturating_sub(self.base_index + retained) as usize;
        let surplus = surplus.min(self.entries.len());
        if let Some(last) = self.entries[..surplus].last() {
            (self.base_index, self.base_term) = (last.index, last.term);
            self.entries.drain(..surplus);
        }
    }

    /// Replaces the log with a leader's snapshot.
    pub fn restore(&mut self, snapshot: &Snapshot) -> Result<(), LogError> {
        let mut reader = Reader(&snapshot.data);
        // A leader of 0.7.0 omits the roster while it is still that of versions 1 and 2, and so this voter's too.
        if let [ROSTER_MARKER, rest @ ..] = reader.0 {
            reader = Reader(rest);
            self.roster = Roster::read(&mut reader).ok_or(LogError::Malformed)?;
        }
        self.views = read_views(reader.0)?;
        let metadata = snapshot.get_metadata();
        (self.view_index, self.view_term) = (metadata.index, metadata.term);
        (self.base_index, self.base_term) = (metadata.index, metadata.term);
        self.entries.clear();
        let commit = self.hard_state.commit.max(metadata.index);
        self.hard_state.commit = commit;
        Ok(())
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(1024);
        out.extend(VERSION.to_le_bytes());
        out.extend(self.voters.digest());
        out.extend(self.id.to_le_bytes());
        self.roster.write(&mut out);
        let HardState { term, vote, commit, .. } = self.hard_state;
        let numbers = [term, vote, commit, self.view_index, self.view_term];
        let base = [self.base_index, self.base_term];
        numbers.iter().chain(&base).for_each(|number| out.extend(number.to_le_bytes()));
        put_bytes(&mut out, self.views_as_text().as_bytes());
        out.extend((self.entries.len() as u16).to_le_bytes());
        for entry in &self.entries {
            out.extend(entry.term.to_le_bytes());
            out.extend(entry.index.to_le_bytes());
            put_bytes(&mut out, &entry.data);
            out.push(u8::from(changes_roster(entry)));
        }
        out
    }

    pub fn decode(bytes: &[u8], voters: Voters) -> Result<Log, LogError> {
        let mut reader = Reader(bytes);
        let version = reader.u16().ok_or(LogError::Malformed)?;
        if !(1..=VERSION).contains(&version) {
            return Err(LogError::Version(version));
        }
        if reader.take(32).ok_or(LogError::Malformed)? != voters.digest() {
            return Err(LogError::Foreign);
        }
        let mut log = Log::legacy(voters);
        log.read(&mut reader, version).ok_or(LogError::Malformed)?;
        log.views = read_views(reader.bytes().ok_or(LogError::Malformed)?)?;
        log.entries =
            read_entries(&mut reader, log.base_index, version).ok_or(LogError::Malformed)?;
        let last = log.base_index + log.entries.len() as u64;
        let consistent = (log.base_index..=last).contains(&log.view_index)
            && (log.view_index..=last).contains(&log.hard_state.commit);
        if consistent && reader.0.is_empty() { Ok(log) } else { Err(LogError::Malformed) }
    }

    fn read(&mut self, reader: &mut Reader<'_>, version: u16) -> Option<()> {
        if version >= FIRST_VERSION_WITH_ROSTER {
            (self.id, self.roster) = (reader.u64()?, Roster::read(reader)?);
        }
        self.hard_state.term = reader.u64()?;
        self.hard_state.vote = reader.u64()?;
        self.hard_state.commit = reader.u64()?;
        for number in
            [&mut self.view_index, &mut self.view_term, &mut self.base_index, &mut self.base_term]
        {
            *number = reader.u64()?;
        }
        Some(())
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.roster.conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let range = low
            .checked_sub(self.base_index + 1)
            .and_then(|from| self.entries.get(from as usize..(from + high - low) as usize));
        let mut entries = range.ok_or(Error::Store(StorageError::Compacted))?.to_vec();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base_index {
            return Ok(self.base_term);
        }
        let offset =
            index.checked_sub(self.base_index + 1).ok_or(Error::Store(StorageError::Compacted))?;
        let entry = self.entries.get(offset as usize);
        entry.map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.base_index + self.entries.len() as u64)
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if self.view_index < request_index {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut data = vec![ROSTER_MARKER];
        self.roster.write(&mut data);
        data.extend(self.views_as_text().into_bytes());
        let mut snapshot = Snapshot { data: data.into(), ..Snapshot::default() };
        let metadata = snapshot.mut_metadata();
        metadata.set_conf_state(self.roster.conf_state());
        metadata.index = self.view_index;
        metadata.term = self.view_term;
        Ok(snapshot)
    }
}

/// Encodes the data of an entry that proposes `next` for a group.
pub(crate) fn entry_data(group: u8, next: &View) -> Vec<u8> {
    (group > 0).then_some(group).into_iter().chain(next.to_json().into_bytes()).collect()
}

/// Splits an entry's data into the group number and the view as JSON.
fn split_entry(data: &[u8]) -> (u8, &[u8]) {
    match data {
        [group, json @ ..] if usize::from(*group) < MAX_GROUPS => (*group, json),
        json => (0, json),
    }
}

fn read_views(text: &[u8]) -> Result<[View; MAX_GROUPS], LogError> {
    let mut views: [View; MAX_GROUPS] = Default::default();
    for (group, line) in text.split(|byte| *byte == b'\n').enumerate() {
        *views.get_mut(group).ok_or(LogError::Malformed)? = View::from_json(line)?;
    }
    Ok(views)
}

fn changes_roster(entry: &Entry) -> bool {
    entry.entry_type == EntryType::EntryConfChange
}

/// Reads entries whose indexes follow `base` without a gap.
fn read_entries(reader: &mut Reader<'_>, base: u64, version: u16) -> Option<Vec<Entry>> {
    let count = reader.u16()?;
    let mut entries = Vec::with_capacity(count.into());
    for offset in 1..=u64::from(count) {
        let term = reader.u64()?;
        let index = reader.u64().filter(|index| *index == base + offset)?;
        let data = reader.bytes()?.to_vec().into();
        let entry_type = match version >= FIRST_VERSION_WITH_ROSTER && reader.u8()? != 0 {
            true => EntryType::EntryConfChange,
            false => EntryType::EntryNormal,
        };
        entries.push(Entry { entry_type, term, index, data, ..Entry::default() });
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use controlplane::NodeName;

    use super::*;

    fn voters(me: &str) -> Voters {
        let name = |name: &&str| NodeName::new(name).unwrap();
        let others = ["a", "b", "w"].iter().filter(|other| **other != me).map(name);
        Voters::new("lab", name(&me), others.collect(), Some(name(&"w")))
    }

    fn entry(index: u64, term: u64) -> Entry {
        let mut entry = Entry::default();
        (entry.index, entry.term) = (index, term);
        entry.data = vec![7; 3].into();
        entry
    }

    fn filled() -> Log {
        let mut log = Log::legacy(voters("a"));
        (1..=40).for_each(|index| log.append(&[entry(index, 2)]));
        (1..=30).for_each(|index| drop(log.apply(&entry(index, 2)).unwrap()));
        log.hard_state.term = 3;
        log.hard_state.commit = 30;
        log
    }

    #[test]
    fn committed_entries_are_compacted_except_the_latest() {
        let log = filled();
        assert_eq!((log.first_index().unwrap(), log.last_index().unwrap()), (15, 40));
        assert_eq!(log.term(14).unwrap(), 2);
        assert!(log.term(13).is_err() && log.term(41).is_err());
        let entries = log.entries(15, 18, None, GetEntriesContext::empty(false)).unwrap();
        assert_eq!(entries.iter().map(|entry| entry.index).collect::<Vec<_>>(), [15, 16, 17]);
        assert!(log.entries(14, 18, None, GetEntriesContext::empty(false)).is_err());
    }

    #[test]
    fn view_of_a_later_group_is_stored() {
        let view = View { epoch: Epoch(1), ..View::default() };
        let third = Entry { data: entry_data(2, &view).into(), ..entry(1, 1) };
        let mut log = Log::legacy(voters("a"));
        log.append(std::slice::from_ref(&third));
        log.apply(&third).unwrap();
        log.hard_state.commit = 1;

        let read = Log::decode(&log.encode(), voters("a")).unwrap();
        assert_eq!(read.views(), [View::default(), View::default(), view]);
    }

    #[test]
    fn snapshot_without_a_roster_keeps_the_current_one() {
        let view = View { epoch: Epoch(7), ..View::default() };
        let snapshot = Snapshot { data: view.to_json().into_bytes().into(), ..Snapshot::default() };
        let mut log = filled();
        log.restore(&snapshot).unwrap();
        assert_eq!((log.view(0), log.roster()), (&view, filled().roster()));
    }

    #[test]
    fn pending_change_of_the_roster_is_stored() {
        let (mut log, name) = (filled(), NodeName::new("b").unwrap());
        let data = log.roster.step_toward(name, 7).write_to_bytes().unwrap().into();
        log.append(&[Entry { entry_type: EntryType::EntryConfChange, data, ..entry(41, 3) }]);
        let bytes = log.encode();
        let read = Log::decode(&bytes, voters("a")).unwrap();
        assert_eq!((read.id, read.roster, read.entries), (log.id, log.roster, log.entries));
        assert!((0..bytes.len()).all(|end| Log::decode(&bytes[..end], voters("a")).is_err()));
    }

    #[test]
    fn entries_from_a_new_leader_replace_conflicting_ones() {
        let mut log = filled();
        log.append(&[entry(35, 3)]);
        assert_eq!(log.last_index().unwrap(), 35);
        assert_eq!((log.term(34).unwrap(), log.term(35).unwrap()), (2, 3));
    }

    #[test]
    fn encoding_round_trips_and_rejects_invalid_input() {
        let log = filled();
        let bytes = log.encode();
        let read = Log::decode(&bytes, voters("a")).unwrap();
        assert_eq!(read.encode(), bytes);
        assert_eq!(read.hard_state, log.hard_state);
        assert!(matches!(Log::decode(&bytes, voters("b")), Err(LogError::Foreign)));
        for length in 0..bytes.len() {
            assert!(Log::decode(&bytes[..length], voters("a")).is_err(), "{length} bytes");
        }
        let newer = [&4u16.to_le_bytes(), &bytes[2..]].concat();
        assert!(matches!(Log::decode(&newer, voters("a")), Err(LogError::Version(4))));
    }
}
