//! The files that services send. Built once from bytes in memory and never changed afterwards. So a
//! reference to a piece of a file stays valid on either node for as long as a connection needs it,
//! whatever happens to the file on disk. Reading files is not this crate's work.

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

/// First line of what [`Content::digest`] hashes; a change of the manifest's form changes it.
const MANIFEST_VERSION: &str = "holdfast content 1\n";
/// Bytes of a file's hash that its entity tag shows, two digits each.
const TAG_BYTES: usize = 16;

/// A file as a loader hands it in, hashed.
#[derive(Debug, Clone)]
pub struct SourceFile {
    root: String,
    path: String,
    bytes: Box<[u8]>,
    modified_unix_s: u64,
    hash: [u8; 32],
    media_type: MediaType,
    /// No URL leads to it.
    hidden: bool,
    /// It is numbered after all other files.
    appended: bool,
}

impl SourceFile {
    /// A file of the content root `root` with the URL path `path` (decoded, begins with `/`), last
    /// modified at `modified_unix_s` (seconds since 1970). Hashes the bytes: worth a thread of its
    /// own when there are many.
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

    /// Makes the file unreachable by URL. It keeps its number, because connections inherited from
    /// an older release may be sending it.
    #[must_use]
    pub fn hidden(self) -> SourceFile {
        SourceFile { hidden: true, ..self }
    }

    /// Numbers the file after all others, because an older release lacks it. It may share its path
    /// with a [hidden](Self::hidden) one.
    #[must_use]
    pub fn appended(self) -> SourceFile {
        SourceFile { appended: true, ..self }
    }

    /// Whether no URL leads to it.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        self.hidden
    }

    /// Size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Name of its content root.
    #[must_use]
    pub fn root(&self) -> &str {
        &self.root
    }

    /// URL path within the root.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }
}

/// Names a file of one [`Content`]. Equal contents give equal names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u32);

/// A content that cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// Two files would answer for one URL.
    #[error("content root \"{root}\" has the path {path} twice: keep one of the files")]
    Duplicate {
        /// Content root.
        root: String,
        /// URL path.
        path: String,
    },
    /// A path that no URL can have, or that would break the manifest's lines.
    #[error(
        "content root \"{root}\" has the path {path:?}: expected a path that begins with '/' and \
         holds no control characters; rename the file"
    )]
    BadPath {
        /// Content root.
        root: String,
        /// URL path.
        path: String,
    },
    /// More files than a [`FileId`] can name.
    #[error("{count} files are more than 2^32 - 1: serve a smaller folder")]
    TooMany {
        /// Number of files.
        count: usize,
    },
}

/// The HTTP metadata of a file, already formatted.
#[derive(Debug, Clone)]
pub struct FileInfo {
    /// Size in bytes.
    pub size: u64,
    /// Strong entity tag with its quotes (RFC 9110 8.8.3): the first half of the content's hash.
    pub etag: ArrayString<{ 2 * TAG_BYTES + 2 }>,
    /// Date of the last change as an IMF-fixdate (RFC 9110 5.6.7).
    pub last_modified: ArrayString<29>,
    /// The same date in seconds since 1970.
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
    /// Each folder with a file that has a URL: a file below it, and the length of the folder's path
    /// with its slash. Sorted by root and path.
    directories: Vec<(u32, u32)>,
    index: Index,
    /// One for each entry.
    prepared: Vec<Option<Prepared>>,
    digest: [u8; 32],
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Content").field("files", &self.entries.len()).finish_non_exhaustive()
    }
}

/// A ready response: status 200, a whole file, on a persistent connection.
#[derive(Debug)]
pub(crate) struct Prepared {
    /// The response's head.
    pub head: Box<str>,
    /// File, first byte and number of bytes (not 0) that follow it.
    pub body: Option<(FileId, u64, u64)>,
}

impl Content {
    /// Sorts and indexes the files. [`Content::new`] calls this with the answers of `http`.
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

    /// Number of files.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there is no file at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Finds the file of `root` whose path is exactly `path` (decoded bytes of a URL).
    #[must_use]
    pub fn lookup(&self, root: &str, path: &[u8]) -> Option<FileId> {
        let is_match = |file: u32| {
            let source = &self.entries[file as usize].source;
            source.path.as_bytes() == path && source.root == root
        };
        self.index.find(root, path, is_match).map(FileId)
    }

    /// Whether `root` has a file below the folder whose URL path is `path`, without a slash at its
    /// end.
    pub(crate) fn has_directory(&self, root: &str, path: &[u8]) -> bool {
        let key = |&(file, len): &(u32, u32)| {
            let source = &self.entries[file as usize].source;
            (source.root.as_str(), &source.path.as_bytes()[..len as usize - 1])
        };
        // The slash would sort differently from other characters.
        self.directories.binary_search_by(|directory| key(directory).cmp(&(root, path))).is_ok()
    }

    /// The ready response to a plain GET for the file's exact path, if there is one.
    #[inline]
    pub(crate) fn prepared(&self, file: FileId) -> Option<&Prepared> {
        self.prepared.get(file.0 as usize)?.as_ref()
    }

    /// Whether `file` is one of this content's. Ids from a snapshot are checked with it.
    #[must_use]
    pub fn contains(&self, file: FileId) -> bool {
        (file.0 as usize) < self.entries.len()
    }

    /// Whether `file` is one of this content's, and has `len` bytes from `offset` on.
    #[must_use]
    pub fn has(&self, file: FileId, offset: u64, len: u64) -> bool {
        let size = self.entries.get(file.0 as usize).map_or(0, |entry| entry.source.size());
        offset.checked_add(len).is_some_and(|end| end <= size)
    }

    /// The bytes of a file.
    ///
    /// # Panics
    /// If `file` is not one of this content's.
    #[must_use]
    pub fn bytes(&self, file: FileId) -> &[u8] {
        &self.entries[file.0 as usize].source.bytes
    }

    /// The HTTP metadata of a file.
    ///
    /// # Panics
    /// If `file` is not one of this content's.
    #[must_use]
    pub fn info(&self, file: FileId) -> &FileInfo {
        &self.entries[file.0 as usize].info
    }

    /// The media type of a file.
    pub(crate) fn media_type(&self, file: FileId) -> MediaType {
        self.entries[file.0 as usize].source.media_type
    }

    /// URL path of a file within its root.
    ///
    /// # Panics
    /// If `file` is not one of this content's.
    #[must_use]
    pub fn path(&self, file: FileId) -> &str {
        &self.entries[file.0 as usize].source.path
    }

    /// The same files, with every answer made when it is asked for.
    #[cfg(test)]
    pub(crate) fn without_prepared(self) -> Content {
        Content { prepared: Vec::new(), ..self }
    }

    /// Total size of all files in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.entries.iter().map(|entry| entry.source.size()).sum()
    }

    /// blake3 over the manifest: equal on two nodes if and only if they hold the same files with
    /// the same dates.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// One line for each file, `hash size date root path`, sorted by root and path: what two nodes
    /// compare to say what differs. The date is in seconds since 1970: clients see it, so it has
    /// to be the same on both nodes.
    pub fn manifest(&self) -> impl Iterator<Item = String> + '_ {
        self.entries.iter().map(manifest_line)
    }

    /// The manifest without [appended](SourceFile::appended) files, as older releases compare it.
    pub fn older_manifest(&self) -> impl Iterator<Item = String> + '_ {
        self.entries.iter().filter(|entry| !entry.source.appended).map(manifest_line)
    }
}

/// The folders that files with a URL lie in, by one of these files each.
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
        write!(etag, "{byte:02x}").expect("two digits for each byte fit");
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
