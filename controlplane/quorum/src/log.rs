//! A voter's persistent state: its vote, the decided view, and the log entries.
//!
//! The state is small, so every write stores all of it. Committed entries are applied to the view, and only a few are
//! retained for lagging voters. The format is little-endian: the version (u16), a digest of the owner (32 bytes), the
//! term, vote, commit index, and the view's index and term (u64 each), the view as JSON (with a u16 length), the number
//! of entries (u16), and each entry's term and index (u64 each) and data (with a u16 length).
//!
//! Version 2 is written once a second group has used the register. It stores one line of JSON per group, and entries of
//! all groups except the first start with the group number (u8).

use contract::MAX_GROUPS;
use controlplane::{NodeName, View, register::ViewError};
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use thiserror::Error as ThisError;

const VERSION: u16 = 1;
const VERSION_WITH_GROUPS: u16 = 2;
/// Number of committed entries retained for lagging voters. A voter that lags further receives a snapshot.
const RETAINED: u64 = 16;

/// The set of voters: all nodes, plus a witness if the number of nodes is even.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voters {
    cluster: String,
    me: NodeName,
    others: Vec<NodeName>,
    witness: Option<NodeName>,
}

#[derive(Debug, ThisError)]
pub enum LogError {
    #[error("the state is truncated or inconsistent")]
    Malformed,
    #[error(
        "unsupported state version {0}: this release supports up to version {VERSION_WITH_GROUPS}"
    )]
    Version(u16),
    #[error(
        "the state belongs to a different voter, cluster or set of voters; check that [cluster] name and [register] \
         voters have not changed on any voter since the state was created"
    )]
    Foreign,
    #[error(transparent)]
    View(#[from] ViewError),
}

impl Voters {
    /// Creates a voter set. `witness` names the voter that is not a node, if any.
    #[must_use]
    pub fn new(
        cluster: &str,
        me: NodeName,
        others: Vec<NodeName>,
        witness: Option<NodeName>,
    ) -> Voters {
        Voters { cluster: cluster.to_owned(), me, others, witness }
    }

    /// Returns the witness, or else the node that serves the fewest groups, so that the leader outlives a failed
    /// primary.
    #[must_use]
    pub fn preferred_leader(&self, views: &[View]) -> Option<NodeName> {
        let primaries = || views.iter().filter_map(View::primary_name);
        let served = |name: &NodeName| primaries().filter(|primary| primary == name).count();
        self.witness
            .or_else(|| primaries().next().and(self.sorted().into_iter().min_by_key(served)))
    }

    #[must_use]
    pub fn me(&self) -> NodeName {
        self.me
    }

    #[must_use]
    pub fn others(&self) -> &[NodeName] {
        &self.others
    }

    /// Returns a voter's Raft ID. The ID is derived from the name, so it needs no configuration.
    #[must_use]
    pub fn id(name: NodeName) -> u64 {
        let hash = blake3::hash(name.as_str().as_bytes());
        let first = hash.as_bytes().first_chunk().copied().unwrap_or_default();
        u64::from_le_bytes(first).max(1)
    }

    #[must_use]
    pub fn name_of(&self, id: u64) -> Option<NodeName> {
        self.sorted().into_iter().find(|name| Voters::id(*name) == id)
    }

    /// Returns this voter's index among all voters, sorted by name.
    #[must_use]
    pub fn rank(&self) -> usize {
        self.sorted().iter().position(|name| *name == self.me).unwrap_or_default()
    }

    /// Returns the nodes whose names sort before this voter's name.
    pub(crate) fn nodes_before(&self) -> impl Iterator<Item = NodeName> {
        self.others.iter().copied().filter(|name| *name < self.me && Some(*name) != self.witness)
    }

    fn sorted(&self) -> Vec<NodeName> {
        let mut all: Vec<NodeName> = self.others.iter().copied().chain([self.me]).collect();
        all.sort();
        all
    }

    /// Returns a digest that identifies the owner of a saved state.
    fn digest(&self) -> [u8; 32] {
        let names: Vec<String> = self.sorted().iter().map(ToString::to_string).collect();
        let text = format!("{}\n{}\n{}\n", self.cluster, self.me, names.join("\n"));
        *blake3::hash(text.as_bytes()).as_bytes()
    }
}

/// A voter's persistent state. It changes only together with the disk, so [`Storage`] always reads what is stored
/// there.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    voters: Voters,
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
    pub fn new(voters: Voters) -> Log {
        Log {
            voters,
            hard_state: HardState::default(),
            views: Default::default(),
            view_index: 0,
            view_term: 0,
            base_index: 0,
            base_term: 0,
            entries: Vec::new(),
        }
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
        self.views().len() > 1 || self.entries.iter().any(|entry| split_entry(&entry.data).0 > 0)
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

    /// Applies a committed entry to its group's view if it has the next epoch. This implements compare-and-set.
    pub fn apply(&mut self, entry: &Entry) {
        self.view_index = entry.index;
        self.view_term = entry.term;
        let (group, json) = split_entry(&entry.data);
        if let Ok(next) = View::from_json(json)
            && next.epoch == self.view(group).epoch.next()
        {
            self.views[usize::from(group)] = next;
        }
        let surplus = self.view_index.saturating_sub(self.base_index + RETAINED) as usize;
        let surplus = surplus.min(self.entries.len());
        if let Some(last) = self.entries[..surplus].last() {
            (self.base_index, self.base_term) = (last.index, last.term);
            self.entries.drain(..surplus);
        }
    }

    /// Replaces the log with a leader's snapshot.
    pub fn restore(&mut self, snapshot: &Snapshot) -> Result<(), LogError> {
        self.views = read_views(&snapshot.data)?;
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
        let version = if self.has_groups() { VERSION_WITH_GROUPS } else { VERSION };
        out.extend(version.to_le_bytes());
        out.extend(self.voters.digest());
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
        }
        out
    }

    pub fn decode(bytes: &[u8], voters: Voters) -> Result<Log, LogError> {
        let mut reader = Reader(bytes);
        let version = reader.u16().ok_or(LogError::Malformed)?;
        if version != VERSION && version != VERSION_WITH_GROUPS {
            return Err(LogError::Version(version));
        }
        if reader.take(32).ok_or(LogError::Malformed)? != voters.digest() {
            return Err(LogError::Foreign);
        }
        let mut log = Log::new(voters);
        log.read(&mut reader).ok_or(LogError::Malformed)?;
        log.views = read_views(reader.bytes().ok_or(LogError::Malformed)?)?;
        log.entries = reader.entries(log.base_index).ok_or(LogError::Malformed)?;
        let last = log.base_index + log.entries.len() as u64;
        let consistent = (log.base_index..=last).contains(&log.view_index)
            && (log.view_index..=last).contains(&log.hard_state.commit);
        if consistent && reader.0.is_empty() { Ok(log) } else { Err(LogError::Malformed) }
    }

    fn read(&mut self, reader: &mut Reader<'_>) -> Option<()> {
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
        let ids: Vec<u64> = self.voters.sorted().into_iter().map(Voters::id).collect();
        Ok(RaftState::new(self.hard_state.clone(), ConfState::from((ids, Vec::new()))))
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
        let data = self.views_as_text().into_bytes().into();
        let mut snapshot = Snapshot { data, ..Snapshot::default() };
        let conf_state = self.initial_state()?.conf_state;
        let metadata = snapshot.mut_metadata();
        metadata.set_conf_state(conf_state);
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

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).expect("a view is only a few hundred bytes long");
    out.extend(length.to_le_bytes());
    out.extend_from_slice(bytes);
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn u16(&mut self) -> Option<u16> {
        self.take(2)?.try_into().ok().map(u16::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take(8)?.try_into().ok().map(u64::from_le_bytes)
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.u16()?;
        self.take(length.into())
    }

    /// Reads entries whose indexes follow `base` without a gap.
    fn entries(&mut self, base: u64) -> Option<Vec<Entry>> {
        let count = self.u16()?;
        let mut entries = Vec::with_capacity(count.into());
        for offset in 1..=u64::from(count) {
            let term = self.u64()?;
            let index = self.u64().filter(|index| *index == base + offset)?;
            let data = self.bytes()?.to_vec().into();
            entries.push(Entry { term, index, data, ..Entry::default() });
        }
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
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
        let mut log = Log::new(voters("a"));
        (1..=40).for_each(|index| log.append(&[entry(index, 2)]));
        (1..=30).for_each(|index| log.apply(&entry(index, 2)));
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
    fn version_1_is_written_until_a_second_group_is_used() {
        let json = br#"{"version":1,"epoch":1,"primary":null,"in_sync":[]}"#;
        let view = View::from_json(json).unwrap();
        assert_eq!(entry_data(0, &view), json);
        let length = [json.len() as u8, 0];
        let old = [&[1, 0][..], &voters("a").digest(), &[0; 56], &length, json, &[0, 0]].concat();
        let mut log = Log::decode(&old, voters("a")).unwrap();
        assert_eq!(log.encode(), old);
        let third = Entry { data: entry_data(2, &view).into(), ..entry(1, 1) };
        log.append(std::slice::from_ref(&third));
        assert_eq!(log.encode()[0], 2, "an older release would skip the entry");
        log.apply(&third);
        log.hard_state.commit = 1;
        let read = Log::decode(&log.encode(), voters("a")).unwrap();
        assert_eq!(read.views(), [view.clone(), View::default(), view]);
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
        let newer = [&3u16.to_le_bytes(), &bytes[2..]].concat();
        assert!(matches!(Log::decode(&newer, voters("a")), Err(LogError::Version(3))));
    }
}
