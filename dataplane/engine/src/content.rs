//! The files that services send. The content is built once from bytes in memory and is then immutable, so a reference
//! to part of a file stays valid on every node for as long as a connection needs it, even if the file changes on disk.
//! This crate does not read files itself.

mod index;
mod listing;
mod types;

#[cfg(test)]
mod tests;

use std::fmt::{self, Write as _};
use std::time::{Duration, SystemTime};

use arrayvec::ArrayString;

use self::index::Index;
pub use self::listing::listings;
use self::types::MediaType;

/// The first line of the input to [`Content::digest`]. Change it whenever the manifest format changes.
const MANIFEST_VERSION: &str = "holdfast content 1\n";
/// The number of hash bytes in a file's entity tag, each written as two hex digits.
const TAG_BYTES: usize = 16;

/// A file supplied by a loader, together with its hash.
#[derive(Debug, Clone)]
pub struct SourceFile {
    root: String,
    path: String,
    bytes: Box<[u8]>,
    modified_unix_s: u64,
    hash: [u8; 32],
    media_type: MediaType,
    /// The file is not reachable by URL.
    hidden: bool,
    /// The file is numbered after all other files.
    appended: bool,
}

impl SourceFile {
    /// Creates a file in the content root `root`. `path` is the decoded URL path and starts with `/`, and
    /// `modified_unix_s` is the modification time in Unix seconds. This function hashes the contents, so consider
    /// calling it from a separate thread for large amounts of data.
    #[must_use]
    pub fn new(root: &str, path: &str, bytes: Box<[u8]>, modified_unix_s: u64) -> SourceFile {
        let hash = *blake3::hash(&bytes).as_bytes();
        SourceFile {
            root: root.to_owned(),
            path: path.to_owned(),
            media_type: MediaType::of(path, &bytes),
            bytes,
            modified_unix_s,
            hash,
            hidden: false,
            appended: false,
        }
    }

    /// Makes the file unreachable by URL. The file keeps its number, because snapshots refer to files by number and
    /// 0.7.0 counts it.
    #[must_use]
    pub fn hidden(self) -> SourceFile {
        SourceFile { hidden: true, ..self }
    }

    /// Numbers the file after all others, as 0.7.0 does. The file may share its path with a
    /// [hidden](Self::hidden) file.
    #[must_use]
    pub fn appended(self) -> SourceFile {
        SourceFile { appended: true, ..self }
    }

    #[must_use]
    pub fn is_hidden(&self) -> bool {
        self.hidden
    }

    #[must_use]
    pub fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    #[must_use]
    pub fn root(&self) -> &str {
        &self.root
    }

    /// Returns the URL path within the content root.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }
}

/// Identifies a file within a [`Content`]. Identical contents assign identical IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u32);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// Two files have the same URL.
    #[error("duplicate path {path} in content root \"{root}\": remove one of the files")]
    Duplicate { root: String, path: String },
    /// A path is not valid in a URL, or would break the line-based manifest format.
    #[error(
        "invalid path {path:?} in content root \"{root}\": expected a leading '/' and no control characters; rename \
         the file"
    )]
    BadPath { root: String, path: String },
    /// There are more files than a [`FileId`] can identify.
    #[error("cannot serve {count} files: the limit is 2^32 - 1; try a smaller directory")]
    TooMany { count: usize },
}

/// The preformatted HTTP metadata of a file.
#[derive(Debug, Clone)]
pub struct FileInfo {
    pub size: u64,
    /// The strong entity tag, including quotes (RFC 9110 8.8.3). It contains the first half of the file's hash.
    pub etag: ArrayString<{ 2 * TAG_BYTES + 2 }>,
    /// The modification time as an IMF-fixdate (RFC 9110 5.6.7).
    pub last_modified: ArrayString<29>,
    pub modified_unix_s: u64,
}

#[derive(Debug)]
struct Entry {
    source: SourceFile,
    info: FileInfo,
}

/// The files of all content roots of a node, sorted by root and path.
pub struct Content {
    entries: Vec<Entry>,
    /// The directories that contain a reachable file, sorted by root and path. Each is stored as the ID of a file under
    /// the directory and the length of the directory's path, including the trailing slash.
    directories: Vec<(u32, u32)>,
    index: Index,
    /// The precomputed response for each entry.
    prepared: Vec<Option<Prepared>>,
    digest: [u8; 32],
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Content").field("files", &self.entries.len()).finish_non_exhaustive()
    }
}

/// A precomputed 200 response for a whole file on a persistent connection.
#[derive(Debug)]
pub(crate) struct Prepared {
    /// The status line and header fields.
    pub head: Box<str>,
    /// The file, offset and nonzero length of the body.
    pub body: Option<(FileId, u64, u64)>,
}

impl Content {
    /// Sorts and indexes the files. [`Content::new`] passes the `http` service's response builder as `prepare`.
    pub(crate) fn build(
        mut files: Vec<SourceFile>,
        prepare: fn(&Content, &str, &str) -> Option<Prepared>,
    ) -> Result<Content, ContentError> {
        if u32::try_from(files.len()).is_err() {
            return Err(ContentError::TooMany { count: files.len() });
        }
        files.sort_unstable_by(|a, b| {
            (a.appended, &a.root, &a.path).cmp(&(b.appended, &b.root, &b.path))
        });
        if let Some(bad) = files.iter().find(|file| !is_valid(file)) {
            return Err(ContentError::BadPath { root: bad.root.clone(), path: bad.path.clone() });
        }
        if let Some([duplicate, _]) =
            files.array_windows().find(|[a, b]| (&a.root, &a.path) == (&b.root, &b.path))
        {
            let (root, path) = (duplicate.root.clone(), duplicate.path.clone());
            return Err(ContentError::Duplicate { root, path });
        }
        let entry = |source| Entry { info: info_of(&source), source };
        let entries: Vec<_> = files.into_iter().map(entry).collect();
        let keys = entries
            .iter()
            .map(|Entry { source, .. }| (!source.hidden).then_some((source.root(), source.path())));
        let (index, digest) = (Index::new(keys), digest_of(&entries));
        let directories = directories_of(&entries);
        let mut content = Content { entries, directories, index, prepared: Vec::new(), digest };
        let prepare = |Entry { source, .. }: &Entry| {
            (!source.hidden).then(|| prepare(&content, source.root(), source.path()))?
        };
        content.prepared = content.entries.iter().map(prepare).collect();
        Ok(content)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Finds the file in `root` whose path is exactly `path`, a percent-decoded URL path.
    #[must_use]
    pub fn lookup(&self, root: &str, path: &[u8]) -> Option<FileId> {
        let is_match = |file: u32| {
            let source = &self.entries[file as usize].source;
            source.path.as_bytes() == path && source.root == root
        };
        self.index.find(root, path, is_match).map(FileId)
    }

    /// Returns whether `root` contains a file under the directory `path`, which is given without a trailing slash.
    pub(crate) fn has_directory(&self, root: &str, path: &[u8]) -> bool {
        let key = |&(file, len): &(u32, u32)| {
            let source = &self.entries[file as usize].source;
            (source.root.as_str(), &source.path.as_bytes()[..len as usize - 1])
        };
        // Compare without the trailing slash, which would change the sort order.
        self.directories.binary_search_by(|directory| key(directory).cmp(&(root, path))).is_ok()
    }

    /// Returns the precomputed response to a simple GET of the file's exact path, if any.
    #[inline]
    pub(crate) fn prepared(&self, file: FileId) -> Option<&Prepared> {
        self.prepared.get(file.0 as usize)?.as_ref()
    }

    /// Returns whether `file` is a valid ID. Used to validate IDs read from a snapshot.
    #[must_use]
    pub fn contains(&self, file: FileId) -> bool {
        (file.0 as usize) < self.entries.len()
    }

    /// Returns whether `file` is a valid ID and the file contains `len` bytes at `offset`.
    #[must_use]
    pub fn has(&self, file: FileId, offset: u64, len: u64) -> bool {
        let size = self.entries.get(file.0 as usize).map_or(0, |entry| entry.source.size());
        offset.checked_add(len).is_some_and(|end| end <= size)
    }

    /// Returns the contents of a file.
    ///
    /// # Panics
    /// Panics if `file` is not a valid ID.
    #[must_use]
    pub fn bytes(&self, file: FileId) -> &[u8] {
        &self.entries[file.0 as usize].source.bytes
    }

    /// Returns the HTTP metadata of a file.
    ///
    /// # Panics
    /// Panics if `file` is not a valid ID.
    #[must_use]
    pub fn info(&self, file: FileId) -> &FileInfo {
        &self.entries[file.0 as usize].info
    }

    pub(crate) fn media_type(&self, file: FileId) -> MediaType {
        self.entries[file.0 as usize].source.media_type
    }

    /// Returns the URL path of a file within its root.
    ///
    /// # Panics
    /// Panics if `file` is not a valid ID.
    #[must_use]
    pub fn path(&self, file: FileId) -> &str {
        &self.entries[file.0 as usize].source.path
    }

    /// Discards the precomputed responses, so that every response is built on demand.
    #[cfg(test)]
    pub(crate) fn without_prepared(self) -> Content {
        Content { prepared: Vec::new(), ..self }
    }

    #[must_use]
    pub fn size(&self) -> u64 {
        self.entries.iter().map(|entry| entry.source.size()).sum()
    }

    /// Returns the BLAKE3 hash of the manifest. It is equal on two nodes if and only if they have the same files with
    /// the same modification times.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// Returns one `hash size date root path` line per file, sorted by root and path. Nodes compare these lines to
    /// report differences. The date is in Unix seconds, and must match on all nodes because clients can see it.
    pub fn manifest(&self) -> impl Iterator<Item = String> + '_ {
        self.entries.iter().map(manifest_line)
    }
}

/// Returns the directories that contain reachable files, each represented by one of those files.
fn directories_of(entries: &[Entry]) -> Vec<(u32, u32)> {
    let mut directories = Vec::new();
    for (file, Entry { source, .. }) in (0..).zip(entries).filter(|(_, entry)| !entry.source.hidden)
    {
        let slashes = source.path.match_indices('/');
        directories.extend(slashes.map(|(slash, _)| (file, slash as u32 + 1)));
    }
    let key = |&(file, len): &(u32, u32)| {
        let source = &entries[file as usize].source;
        (source.root.as_str(), &source.path.as_bytes()[..len as usize - 1])
    };
    directories.sort_unstable_by(|a, b| key(a).cmp(&key(b)));
    directories.dedup_by(|a, b| key(a) == key(b));
    directories
}

fn is_valid(file: &SourceFile) -> bool {
    let clean = |text: &str| !text.contains(char::is_control);
    file.path.starts_with('/') && clean(&file.path) && clean(&file.root)
}

fn info_of(source: &SourceFile) -> FileInfo {
    let mut etag = ArrayString::new();
    etag.push('"');
    for byte in &source.hash[..TAG_BYTES] {
        write!(etag, "{byte:02x}").expect("ETag buffer fits two hex digits per byte");
    }
    etag.push('"');
    // The last second that an IMF-fixdate's four-digit year can express.
    let modified_unix_s = source.modified_unix_s.min(253_402_300_799);
    let date = SystemTime::UNIX_EPOCH + Duration::from_secs(modified_unix_s);
    let mut last_modified = ArrayString::new();
    write!(last_modified, "{}", httpdate::HttpDate::from(date))
        .expect("an IMF-fixdate has 29 characters");
    FileInfo { size: source.size(), etag, last_modified, modified_unix_s }
}

fn manifest_line(entry: &Entry) -> String {
    let source = &entry.source;
    let hash = blake3::Hash::from_bytes(source.hash);
    let (root, path) = (&source.root, &source.path);
    format!("{hash} {} {} {root} {path}", source.size(), source.modified_unix_s)
}

fn digest_of(entries: &[Entry]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(MANIFEST_VERSION.as_bytes());
    for entry in entries {
        hasher.update(manifest_line(entry).as_bytes());
        hasher.update(b"\n");
    }
    *hasher.finalize().as_bytes()
}
