//! Reads the folders that `http` services serve into one unchanging [`Content`]. After this no file
//! is ever looked at again: what changes on disk is served after the next start or reload. What no URL could
//! name, or may not lead to, is left out.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{self, Read as _},
    num::NonZero,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use engine::content::{Content, ContentError, SourceFile, listings};
use rustix::io::Errno;

use crate::config::ContentRoot;

/// Files of all roots together that are still reasonable to hold in memory.
const MAX_FILES: usize = 1 << 20;

/// Why a folder cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The system refused.
    #[error("can't read {}: {source}; make it readable, or remove it from the content", path.display())]
    Read {
        /// File or folder.
        path: PathBuf,
        /// The system's words.
        source: io::Error,
    },
    /// Another process wrote to a file while it was read.
    #[error(
        "{} changed while it was read; start again when nothing writes to the content any more",
        path.display()
    )]
    Changed {
        /// The file.
        path: PathBuf,
    },
    /// Out of proportion.
    #[error("{} and the roots before it hold more than {MAX_FILES} files; serve a smaller folder", path.display())]
    TooMany {
        /// The content's folder.
        path: PathBuf,
    },
    /// The files make no content.
    #[error(transparent)]
    Content(#[from] ContentError),
}

/// Something in a folder that is not served, and why. Names are quoted: they may hold anything.
#[derive(Debug, thiserror::Error)]
pub enum LeftOut {
    /// URLs can't name it.
    #[error(
        "{path:?} is not served, since its name is not UTF-8 or has control characters; rename it"
    )]
    Name {
        /// File or folder.
        path: PathBuf,
    },
    /// A device, pipe or socket.
    #[error("{path:?} is not served, since it is neither a file nor a folder")]
    Kind {
        /// What was found.
        path: PathBuf,
    },
    /// An editor's lock file is one.
    #[error("{path:?} is not served, since it is a symbolic link that leads nowhere")]
    Nowhere {
        /// The link.
        path: PathBuf,
    },
    /// The way out of the folder.
    #[error(
        "{path:?} is not served, since it is a symbolic link that leads to {target:?}, outside of {root:?}; \
         copy the target into the folder"
    )]
    Outside {
        /// The link.
        path: PathBuf,
        /// Where it leads.
        target: PathBuf,
        /// The content's folder.
        root: PathBuf,
    },
    /// Links that lead to a folder around them.
    #[error("{path:?} is not served, since it leads back to a folder that it lies in")]
    Loop {
        /// The folder reached again.
        path: PathBuf,
    },
}

/// A file to be read.
#[derive(Debug)]
struct Found<'a> {
    root: &'a ContentRoot,
    /// URL path below the root.
    url_path: String,
    path: PathBuf,
}

/// Reads and hashes every file below the folders, on all cores. Symbolic links are followed as long
/// as they stay within their folder. Gives `on_left_out` what is left out.
///
/// # Errors
/// The first file or folder that can't be read, with the reason.
pub fn load(
    roots: &[ContentRoot],
    mut on_left_out: impl FnMut(LeftOut),
) -> Result<Content, LoadError> {
    let mut found = Vec::new();
    let mut left_out = Vec::new();
    for root in roots {
        let real = fs::canonicalize(&root.folder).map_err(|error| refused(&root.folder, error))?;
        let mut walk = Walk {
            root,
            real: &real,
            around: HashSet::new(),
            found: &mut found,
            left_out: &mut left_out,
        };
        walk.folder(&root.folder, "/")?;
    }
    left_out.into_iter().for_each(&mut on_left_out);
    let mut files = read_all(&found)?;
    let mut by_root: HashMap<&str, Vec<&SourceFile>> = HashMap::new();
    files.iter().for_each(|file| by_root.entry(file.root()).or_default().push(file));
    let indexed = roots.iter().filter(|root| root.directory_index);
    let of_root =
        |root: &ContentRoot| lists(&root.name, &by_root.remove(&*root.name).unwrap_or_default());
    let pages: Vec<SourceFile> = indexed.flat_map(of_root).collect();
    files.extend(pages);
    Ok(Content::new(files)?)
}

/// The pages that folders of `root` answer with. The release before this one lists hidden files, too,
/// and its pages keep their numbers.
fn lists(root: &str, files: &[&SourceFile]) -> Vec<SourceFile> {
    let files = || files.iter().copied();
    let all = listings(root, files());
    if !files().any(SourceFile::is_hidden) {
        return all;
    }
    let visible = listings(root, files().filter(|file| !file.is_hidden()));
    let visible = visible.into_iter().map(SourceFile::appended);
    all.into_iter().map(SourceFile::hidden).chain(visible).collect()
}

/// Whether a name in this URL path begins with a dot. What is to be found by everybody lies in
/// `/.well-known/` (RFC 8615).
fn has_dotfile(url_path: &str) -> bool {
    let well_known = url_path.strip_prefix("/.well-known").filter(|rest| rest.starts_with('/'));
    well_known.unwrap_or(url_path).contains("/.")
}

struct Walk<'a, 'f> {
    root: &'a ContentRoot,
    /// The root's folder without symbolic links.
    real: &'f Path,
    /// Folders that the walk is in, without symbolic links.
    around: HashSet<PathBuf>,
    found: &'f mut Vec<Found<'a>>,
    left_out: &'f mut Vec<LeftOut>,
}

impl Walk<'_, '_> {
    /// Collects the files below `folder`, whose URL path is `url_path`.
    fn folder(&mut self, folder: &Path, url_path: &str) -> Result<(), LoadError> {
        let real = fs::canonicalize(folder).map_err(|error| refused(folder, error))?;
        if !self.around.insert(real.clone()) {
            self.left_out.push(LeftOut::Loop { path: folder.into() });
            return Ok(());
        }
        for entry in fs::read_dir(folder).map_err(|error| refused(folder, error))? {
            let entry = entry.map_err(|error| refused(folder, error))?;
            self.entry(&entry, url_path)?;
        }
        self.around.remove(&real);
        Ok(())
    }

    fn entry(&mut self, entry: &fs::DirEntry, url_path: &str) -> Result<(), LoadError> {
        let path = entry.path();
        let file_type = entry.file_type().map_err(|error| refused(&path, error))?;
        if file_type.is_symlink() {
            let target = match fs::canonicalize(&path) {
                Ok(target) => target,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.left_out.push(LeftOut::Nowhere { path });
                    return Ok(());
                }
                // A link that leads to itself is one, too.
                Err(error) if error.raw_os_error() == Some(Errno::LOOP.raw_os_error()) => {
                    self.left_out.push(LeftOut::Loop { path });
                    return Ok(());
                }
                Err(error) => return Err(refused(&path, error)),
            };
            if !target.starts_with(self.real) {
                let root = self.root.folder.clone();
                self.left_out.push(LeftOut::Outside { path, target, root });
                return Ok(());
            }
        }
        let name = entry.file_name().into_string().ok();
        let Some(name) = name.filter(|name| !name.contains(char::is_control)) else {
            self.left_out.push(LeftOut::Name { path });
            return Ok(());
        };
        let kind = fs::metadata(&path).map_err(|error| refused(&path, error))?;
        if kind.is_dir() {
            return self.folder(&path, &format!("{url_path}{name}/"));
        }
        if !kind.is_file() {
            self.left_out.push(LeftOut::Kind { path });
            return Ok(());
        }
        if self.found.len() == MAX_FILES {
            return Err(LoadError::TooMany { path: self.root.folder.clone() });
        }
        self.found.push(Found { root: self.root, url_path: format!("{url_path}{name}"), path });
        Ok(())
    }
}

/// Threads take one file after the other: a folder of many files keeps all cores busy.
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
            files.extend(reader.join().expect("reading a file does not panic")?);
        }
        Ok(files)
    })
}

fn read(found: &Found<'_>) -> Result<SourceFile, LoadError> {
    let refused = |error| refused(&found.path, error);
    let mut file = File::open(&found.path).map_err(refused)?;
    let before = file.metadata().map_err(refused)?;
    // One byte more than the file has, so that the end is seen without growing the buffer.
    let size = usize::try_from(before.len()).unwrap_or(usize::MAX);
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(size.saturating_add(1)).map_err(|error| refused(error.into()))?;
    file.read_to_end(&mut bytes).map_err(refused)?;
    let after = file.metadata().map_err(refused)?;
    let modified = before.modified().map_err(refused)?;
    if bytes.len() != size || after.modified().map_err(refused)? != modified {
        return Err(LoadError::Changed { path: found.path.clone() });
    }
    let since_1970 = modified.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let (root, path) = (&found.root.name, &found.url_path);
    let source = SourceFile::new(root, path, bytes.into_boxed_slice(), since_1970.as_secs());
    let hides = !found.root.dotfiles && has_dotfile(path);
    Ok(if hides { source.hidden() } else { source })
}

fn refused(path: &Path, source: io::Error) -> LoadError {
    LoadError::Read { path: path.into(), source }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    fn root(folder: &Path) -> ContentRoot {
        ContentRoot {
            name: "www".into(),
            folder: folder.into(),
            directory_index: false,
            dotfiles: false,
        }
    }

    fn load(roots: &[ContentRoot]) -> Result<Content, LoadError> {
        super::load(roots, |left_out| panic!("{left_out}"))
    }

    fn paths(content: &Content) -> Vec<String> {
        content.manifest().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn loads_every_file_below_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("a/b")).unwrap();
        fs::write(folder.path().join("a/b/c.bin"), [7; 100_000]).unwrap();
        fs::write(folder.path().join("d.txt"), "text").unwrap();
        symlink("a/b/c.bin", folder.path().join("link")).unwrap();
        let content = load(&[root(folder.path())]).unwrap();
        assert_eq!(paths(&content), ["/a/b/c.bin", "/d.txt", "/link"]);
        let file = content.lookup("www", b"/link").unwrap();
        assert_eq!(content.bytes(file), [7; 100_000]);
    }

    #[test]
    fn folders_get_lists_only_if_they_answer() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("d.txt"), "text").unwrap();
        let with_lists = ContentRoot { directory_index: true, ..root(folder.path()) };
        assert_eq!(paths(&load(&[with_lists]).unwrap()), ["/", "/d.txt"]);
    }

    #[test]
    fn dotfiles_have_a_url_only_if_asked_for() {
        let folder = tempfile::tempdir().unwrap();
        for path in [".git/config", ".well-known/acme-challenge/x", "a/.htaccess", "a/b"] {
            let path = folder.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "text").unwrap();
        }
        let with =
            |dotfiles| ContentRoot { directory_index: true, dotfiles, ..root(folder.path()) };
        let (without, all) = (load(&[with(false)]).unwrap(), load(&[with(true)]).unwrap());
        let finds =
            |content: &Content, path: &str| content.lookup("www", path.as_bytes()).is_some();
        for path in ["/.git/config", "/a/.htaccess", "/.git/"] {
            assert_eq!([finds(&without, path), finds(&all, path)], [false, true], "{path}");
        }
        assert!(finds(&without, "/.well-known/acme-challenge/x") && finds(&without, "/a/b"));
        let list = without.bytes(without.lookup("www", b"/a/").unwrap());
        assert!(!str::from_utf8(list).unwrap().contains("htaccess"));
        // The release before compares and numbers what it has always had.
        assert!(without.older_manifest().eq(all.manifest()));
    }

    #[test]
    fn loaded_bytes_stay_when_the_file_shrinks() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        fs::write(&path, "before").unwrap();
        let content = load(&[root(folder.path())]).unwrap();
        fs::write(&path, "").unwrap();
        assert_eq!(content.bytes(content.lookup("www", b"/f").unwrap()), b"before");
    }

    #[test]
    fn what_cannot_be_served_is_left_out_and_told() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::write(at("page"), "text").unwrap();
        symlink("/etc/hostname", at("out")).unwrap();
        symlink("user@host.4711:1", at(".#page")).unwrap();
        symlink(".", at("around")).unwrap();
        symlink("itself", at("itself")).unwrap();
        fs::write(at("Icon\r"), "").unwrap();
        fs::write(folder.path().join(OsStr::from_bytes(b"caf\xe9")), "").unwrap();
        let _socket = UnixListener::bind(at("socket")).unwrap();
        let mut left_out = Vec::new();
        let content = super::load(&[root(folder.path())], |left| left_out.push(left)).unwrap();
        assert_eq!(paths(&content), ["/page"]);
        let of = |kind: fn(&LeftOut) -> bool| left_out.iter().filter(|left| kind(left)).count();
        assert_eq!(of(|left| matches!(left, LeftOut::Outside { .. })), 1);
        assert_eq!(of(|left| matches!(left, LeftOut::Nowhere { .. })), 1);
        assert_eq!(of(|left| matches!(left, LeftOut::Loop { .. })), 2);
        assert_eq!(of(|left| matches!(left, LeftOut::Name { .. })), 2);
        assert_eq!(of(|left| matches!(left, LeftOut::Kind { .. })), 1);
        let words: Vec<String> = left_out.iter().map(ToString::to_string).collect();
        assert!(words.iter().any(|words| words.contains(".#page\" is not served")), "{words:?}");
        assert!(!words.concat().contains(char::is_control), "{words:?}");
    }

    #[test]
    fn errors_name_the_path_and_the_cause() {
        let error = load(&[root(Path::new("/nowhere/at/all"))]).unwrap_err().to_string();
        assert!(error.starts_with("can't read /nowhere/at/all: No such file"), "{error}");
    }
}
