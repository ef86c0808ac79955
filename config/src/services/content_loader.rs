//! Loads the directories of the `http` services into an immutable [`Content`]. Files are not accessed afterward, so
//! changes on disk take effect only at the next start or reload. Entries that no URL can or should reach are skipped.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{self, Read as _},
    num::NonZero,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use engine::content::{Content, ContentError, SourceFile, listings};
use rustix::io::Errno;

use crate::ContentRoot;

/// Maximum number of files across all roots, since all are held in memory.
const MAX_FILES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("cannot read {}: {source}; make it readable, or remove it from the content directory", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// Another process modified a file while it was being read.
    #[error(
        "{} changed while it was being read; try again when nothing is writing to the content directory",
        path.display()
    )]
    Changed { path: PathBuf },
    #[error("{} and the preceding roots contain more than {MAX_FILES} files; serve a smaller directory", path.display())]
    TooMany {
        /// The root directory in which the limit was exceeded.
        path: PathBuf,
    },
    /// The engine rejected the set of files.
    #[error(transparent)]
    Content(#[from] ContentError),
}

/// A directory entry that is not served. Messages quote the path, since it may contain any character.
#[derive(Debug, thiserror::Error)]
pub enum Skipped {
    /// The name cannot be used in a URL.
    #[error(
        "{path:?} is not served: its name is not UTF-8 or contains control characters; rename it"
    )]
    Name { path: PathBuf },
    /// The node runs as root, and must not pass on what a web server's own user could not read.
    #[error(
        "{path:?} is not served: other users cannot read it; to publish it, run `chmod o+rX` on {private:?}"
    )]
    Private {
        path: PathBuf,
        /// The entry itself, or the target of a symbolic link, or a directory above that.
        private: PathBuf,
    },
    /// A device, pipe or socket.
    #[error("{path:?} is not served: it is neither a regular file nor a directory")]
    Kind { path: PathBuf },
    /// A dangling symbolic link, such as an editor's lock file.
    #[error("{path:?} is not served: it is a dangling symbolic link")]
    Dangling { path: PathBuf },
    /// A symbolic link that points outside the root.
    #[error(
        "{path:?} is not served: it is a symbolic link to {target:?}, which is outside {root:?}; copy the target into \
         the directory"
    )]
    Outside {
        path: PathBuf,
        /// The resolved target of the link.
        target: PathBuf,
        root: PathBuf,
    },
    /// A symbolic link that points to itself or to one of its parent directories.
    #[error("{path:?} is not served: it is a symbolic link loop")]
    Loop { path: PathBuf },
}

/// A file to be read.
#[derive(Debug)]
struct Found<'a> {
    root: &'a ContentRoot,
    /// The URL path relative to the root.
    url_path: String,
    path: PathBuf,
}

/// Reads and hashes all files under the roots, using all cores. Follows symbolic links that stay within their root.
/// Calls `on_skipped` for each entry that is not served.
///
/// # Errors
/// Returns an error for the first file or directory that cannot be read.
pub fn load(
    roots: &[ContentRoot],
    mut on_skipped: impl FnMut(Skipped),
) -> Result<Content, LoadError> {
    let mut found = Vec::new();
    let mut skipped = Vec::new();
    for root in roots {
        let real =
            fs::canonicalize(&root.folder).map_err(|error| read_error(&root.folder, error))?;
        let mut walk = Walk {
            root,
            real: &real,
            ancestors: HashSet::new(),
            found: &mut found,
            skipped: &mut skipped,
        };
        walk.directory(&root.folder, "/")?;
    }
    skipped.into_iter().for_each(&mut on_skipped);
    let mut files = read_all(&found)?;
    let mut by_root: HashMap<&str, Vec<&SourceFile>> = HashMap::new();
    files.iter().for_each(|file| by_root.entry(file.root()).or_default().push(file));
    let indexed = roots.iter().filter(|root| root.directory_index);
    let root_listings = |root: &ContentRoot| {
        directory_listings(&root.name, &by_root.remove(&*root.name).unwrap_or_default())
    };
    let pages: Vec<SourceFile> = indexed.flat_map(root_listings).collect();
    files.extend(pages);
    Ok(Content::new(files)?)
}

/// Returns the directory listings for `root`. The listings that include hidden files are loaded as hidden files
/// themselves, because the content manifest and the file IDs in a snapshot of 0.7.0 depend on them.
fn directory_listings(root: &str, files: &[&SourceFile]) -> Vec<SourceFile> {
    let files = || files.iter().copied();
    let all = listings(root, files());
    if !files().any(SourceFile::is_hidden) {
        return all;
    }
    let visible = listings(root, files().filter(|file| !file.is_hidden()));
    let visible = visible.into_iter().map(SourceFile::appended);
    all.into_iter().map(SourceFile::hidden).chain(visible).collect()
}

/// Returns whether any component of the URL path begins with a dot, except for `/.well-known/` (RFC 8615).
fn has_dotfile(url_path: &str) -> bool {
    let well_known = url_path.strip_prefix("/.well-known").filter(|rest| rest.starts_with('/'));
    well_known.unwrap_or(url_path).contains("/.")
}

/// Returns whether other users lack the permission to read a file, or to enter a directory.
fn is_private(kind: &fs::Metadata) -> bool {
    let needed = if kind.is_dir() { 0o001 } else { 0o004 };
    kind.mode() & needed == 0
}

struct Walk<'a, 'f> {
    root: &'a ContentRoot,
    /// The canonical path of the root directory.
    real: &'f Path,
    /// The canonical paths of the directories currently being traversed.
    ancestors: HashSet<PathBuf>,
    found: &'f mut Vec<Found<'a>>,
    skipped: &'f mut Vec<Skipped>,
}

impl Walk<'_, '_> {
    /// Collects the files under `directory`, whose URL path is `url_path`.
    fn directory(&mut self, directory: &Path, url_path: &str) -> Result<(), LoadError> {
        let real = fs::canonicalize(directory).map_err(|error| read_error(directory, error))?;
        if !self.ancestors.insert(real.clone()) {
            self.skipped.push(Skipped::Loop { path: directory.into() });
            return Ok(());
        }
        for entry in fs::read_dir(directory).map_err(|error| read_error(directory, error))? {
            let entry = entry.map_err(|error| read_error(directory, error))?;
            self.entry(&entry, url_path)?;
        }
        self.ancestors.remove(&real);
        Ok(())
    }

    /// Collects a file, descends into a directory, or records why the entry is skipped. `url_path`
    /// is that of the entry's parent directory.
    fn entry(&mut self, entry: &fs::DirEntry, url_path: &str) -> Result<(), LoadError> {
        let path = entry.path();
        let file_type = entry.file_type().map_err(|error| read_error(&path, error))?;
        if file_type.is_symlink()
            && let Some(reason) = self.reason_to_skip_link(&path)?
        {
            self.skipped.push(reason);
            return Ok(());
        }

        let name = entry.file_name().into_string().ok();
        let Some(name) = name.filter(|name| !name.contains(char::is_control)) else {
            self.skipped.push(Skipped::Name { path });
            return Ok(());
        };

        // Unlike `file_type`, this describes the target of a symbolic link.
        let kind = fs::metadata(&path).map_err(|error| read_error(&path, error))?;
        if !kind.is_dir() && !kind.is_file() {
            self.skipped.push(Skipped::Kind { path });
            return Ok(());
        }
        if is_private(&kind) {
            self.skipped.push(Skipped::Private { private: path.clone(), path });
            return Ok(());
        }
        if kind.is_dir() {
            return self.directory(&path, &format!("{url_path}{name}/"));
        }

        if self.found.len() == MAX_FILES {
            return Err(LoadError::TooMany { path: self.root.folder.clone() });
        }
        self.found.push(Found { root: self.root, url_path: format!("{url_path}{name}"), path });
        Ok(())
    }

    /// Returns why a symbolic link must not be followed, or `None` if its target is served anyway.
    fn reason_to_skip_link(&self, link: &Path) -> Result<Option<Skipped>, LoadError> {
        let reason = match fs::canonicalize(link) {
            Ok(target) if target.starts_with(self.real) => {
                let mut below_root = target.ancestors().take_while(|path| *path != self.real);
                let is_hidden = |path: &&Path| path.metadata().is_ok_and(|kind| is_private(&kind));
                let Some(private) = below_root.find(is_hidden) else { return Ok(None) };
                Skipped::Private { path: link.into(), private: private.into() }
            }
            Ok(target) => {
                Skipped::Outside { path: link.into(), target, root: self.root.folder.clone() }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Skipped::Dangling { path: link.into() }
            }
            // A link that points to itself is also a loop.
            Err(error) if error.raw_os_error() == Some(Errno::LOOP.raw_os_error()) => {
                Skipped::Loop { path: link.into() }
            }
            Err(error) => return Err(read_error(link, error)),
        };
        Ok(Some(reason))
    }
}

/// Reads the files in parallel. The threads share a work queue, which keeps all cores busy.
fn read_all(found: &[Found<'_>]) -> Result<Vec<SourceFile>, LoadError> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut files = Vec::new();
        while let Some(file) = found.get(next.fetch_add(1, Ordering::Relaxed)) {
            files.push(read(file)?);
        }
        Ok::<_, LoadError>(files)
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(found.len());
    thread::scope(|scope| {
        let readers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let mut files = Vec::with_capacity(found.len());
        for reader in readers {
            files.extend(reader.join().expect("reader thread panicked")?);
        }
        Ok(files)
    })
}

fn read(found: &Found<'_>) -> Result<SourceFile, LoadError> {
    let read_error = |error| read_error(&found.path, error);
    let mut file = File::open(&found.path).map_err(read_error)?;
    let before = file.metadata().map_err(read_error)?;
    // Reserve one extra byte, so that detecting EOF does not grow the buffer.
    let size = usize::try_from(before.len()).unwrap_or(usize::MAX);
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(size.saturating_add(1)).map_err(|error| read_error(error.into()))?;
    file.read_to_end(&mut bytes).map_err(read_error)?;
    let after = file.metadata().map_err(read_error)?;
    let modified = before.modified().map_err(read_error)?;
    if bytes.len() != size || after.modified().map_err(read_error)? != modified {
        return Err(LoadError::Changed { path: found.path.clone() });
    }
    let since_1970 = modified.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let (root, path) = (&found.root.name, &found.url_path);
    let source = SourceFile::new(root, path, bytes.into_boxed_slice(), since_1970.as_secs());
    let hides = !found.root.dotfiles && has_dotfile(path);
    Ok(if hides { source.hidden() } else { source })
}

fn read_error(path: &Path, source: io::Error) -> LoadError {
    LoadError::Read { path: path.into(), source }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::UnixListener;

    use super::*;

    fn root(directory: &Path) -> ContentRoot {
        ContentRoot {
            name: "www".into(),
            folder: directory.into(),
            directory_index: false,
            dotfiles: false,
        }
    }

    fn load(roots: &[ContentRoot]) -> Result<Content, LoadError> {
        super::load(roots, |skipped| panic!("{skipped}"))
    }

    fn paths(content: &Content) -> Vec<String> {
        content.manifest().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn loads_every_file_below_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir_all(directory.path().join("a/b")).unwrap();
        fs::write(directory.path().join("a/b/c.bin"), [7; 100_000]).unwrap();
        fs::write(directory.path().join("d.txt"), "text").unwrap();
        symlink("a/b/c.bin", directory.path().join("link")).unwrap();
        let content = load(&[root(directory.path())]).unwrap();
        assert_eq!(paths(&content), ["/a/b/c.bin", "/d.txt", "/link"]);
        let file = content.lookup("www", b"/link").unwrap();
        assert_eq!(content.bytes(file), [7; 100_000]);
    }

    #[test]
    fn listings_are_generated_with_directory_index() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("d.txt"), "text").unwrap();
        let with_lists = ContentRoot { directory_index: true, ..root(directory.path()) };
        assert_eq!(paths(&load(&[with_lists]).unwrap()), ["/", "/d.txt"]);
    }

    #[test]
    fn dotfiles_are_served_only_if_enabled() {
        let directory = tempfile::tempdir().unwrap();
        for path in [".git/config", ".well-known/acme-challenge/x", "a/.htaccess", "a/b"] {
            let path = directory.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "text").unwrap();
        }
        let with =
            |dotfiles| ContentRoot { directory_index: true, dotfiles, ..root(directory.path()) };
        let (without, all) = (load(&[with(false)]).unwrap(), load(&[with(true)]).unwrap());
        let finds =
            |content: &Content, path: &str| content.lookup("www", path.as_bytes()).is_some();
        for path in ["/.git/config", "/a/.htaccess", "/.git/"] {
            assert_eq!([finds(&without, path), finds(&all, path)], [false, true], "{path}");
        }
        assert!(finds(&without, "/.well-known/acme-challenge/x") && finds(&without, "/a/b"));
        let list = without.bytes(without.lookup("www", b"/a/").unwrap());
        assert!(!str::from_utf8(list).unwrap().contains("htaccess"));
    }

    #[test]
    fn loaded_content_survives_file_truncation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        fs::write(&path, "before").unwrap();
        let content = load(&[root(directory.path())]).unwrap();
        fs::write(&path, "").unwrap();
        assert_eq!(content.bytes(content.lookup("www", b"/f").unwrap()), b"before");
    }

    #[test]
    fn unservable_entries_are_skipped_and_reported() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::write(at("page"), "text").unwrap();
        symlink("/etc/hostname", at("out")).unwrap();
        symlink("user@host.4711:1", at(".#page")).unwrap();
        symlink(".", at("around")).unwrap();
        symlink("itself", at("itself")).unwrap();
        fs::write(at("Icon\r"), "").unwrap();
        fs::write(directory.path().join(OsStr::from_bytes(b"caf\xe9")), "").unwrap();
        let _socket = UnixListener::bind(at("socket")).unwrap();
        let mut skipped = Vec::new();
        let content = super::load(&[root(directory.path())], |entry| skipped.push(entry)).unwrap();
        assert_eq!(paths(&content), ["/page"]);
        let count = |kind: fn(&Skipped) -> bool| skipped.iter().filter(|entry| kind(entry)).count();
        assert_eq!(count(|entry| matches!(entry, Skipped::Outside { .. })), 1);
        assert_eq!(count(|entry| matches!(entry, Skipped::Dangling { .. })), 1);
        assert_eq!(count(|entry| matches!(entry, Skipped::Loop { .. })), 2);
        assert_eq!(count(|entry| matches!(entry, Skipped::Name { .. })), 2);
        assert_eq!(count(|entry| matches!(entry, Skipped::Kind { .. })), 1);
        let messages: Vec<String> = skipped.iter().map(ToString::to_string).collect();
        assert!(
            messages.iter().any(|messages| messages.contains(".#page\" is not served")),
            "{messages:?}"
        );
        assert!(!messages.concat().contains(char::is_control), "{messages:?}");
    }

    #[test]
    fn private_files_are_not_served_by_any_path() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::create_dir(at("closed")).unwrap();
        for (name, mode) in [("page", 0o444), ("dump", 0o640), ("closed/key", 0o644)] {
            fs::write(at(name), "text").unwrap();
            fs::set_permissions(at(name), PermissionsExt::from_mode(mode)).unwrap();
        }
        fs::set_permissions(at("closed"), PermissionsExt::from_mode(0o750)).unwrap();
        symlink("dump", at("to-dump")).unwrap();
        symlink("closed/key", at("to-key")).unwrap();

        let mut skipped = Vec::new();
        let content = super::load(&[root(directory.path())], |entry| skipped.push(entry)).unwrap();
        assert_eq!(paths(&content), ["/page"]);
        assert_eq!(skipped.len(), 4);
        assert!(skipped.iter().all(|entry| matches!(entry, Skipped::Private { .. })));
    }

    #[test]
    fn errors_name_the_path_and_the_cause() {
        let error = load(&[root(Path::new("/nowhere/at/all"))]).unwrap_err().to_string();
        assert!(error.starts_with("cannot read /nowhere/at/all: No such file"), "{error}");
    }
}
