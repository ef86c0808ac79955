//! Access to the machine's system files and tools. Tests substitute a temporary directory for `/`.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::fs::{Access, AtFlags, CWD, accessat};

/// The root under which `/sys` and `/proc` are found, and the function that runs external tools.
#[derive(Debug)]
pub struct System {
    root: PathBuf,
    tools: Tools,
}

/// Runs a program with arguments, and returns its output or an error message.
pub type Tools = fn(&str, &[&str]) -> Result<String, String>;

impl Default for System {
    fn default() -> Self {
        Self { root: "/".into(), tools: run }
    }
}

impl System {
    #[cfg(test)]
    pub fn with_tools(root: &Path, tools: Tools) -> Self {
        Self { root: root.into(), tools }
    }

    pub fn run(&self, program: &str, args: &[&str]) -> Result<String, String> {
        (self.tools)(program, args)
    }

    /// Writes to an existing kernel file, such as a sysfs attribute.
    pub fn write(&self, path: &str, text: &str) -> Result<(), String> {
        let file = OpenOptions::new().write(true).truncate(true).open(self.path(path));
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|error| format!("{path}: {error}"))
    }

    /// Writes a file atomically and syncs it, so that it survives a power failure. Creates the directory if needed.
    pub fn write_durably(&self, path: &str, text: &str) -> Result<(), String> {
        let file = self.path(path);
        let write = || {
            let directory = file.parent().unwrap_or(Path::new("/"));
            fs::create_dir_all(directory)?;
            let new = file.with_extension("new");
            let mut handle = controlplane::private_file::create(&new)?;
            handle.write_all(text.as_bytes())?;
            handle.sync_all()?;
            fs::rename(&new, &file)?;
            File::open(directory)?.sync_all()
        };
        write().map_err(|error: io::Error| format!("{path}: {error}"))
    }

    /// Resolves the absolute `path` against this system's root.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    pub fn exists(&self, path: &str) -> bool {
        self.path(path).exists()
    }

    /// Returns the trimmed contents of a file, or `None` if it cannot be read.
    pub fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.path(path)).ok().map(|text| text.trim().to_owned())
    }

    pub fn number(&self, path: &str) -> Option<u64> {
        self.read(path)?.parse().ok()
    }

    /// Returns the sorted entry names of a directory, or an empty list if it cannot be read.
    pub fn names(&self, path: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(path)).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    /// Returns the last component of a symbolic link's target.
    pub fn link_name(&self, path: &str) -> Option<String> {
        let target = fs::read_link(self.path(path)).ok()?;
        target.file_name()?.to_str().map(ToOwned::to_owned)
    }
}

fn run(program: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(args).output().map_err(|error| match error.kind() {
        ErrorKind::NotFound => format!("{program} is not installed"),
        _ => format!("{program}: {error}"),
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr: Vec<&str> = stderr.lines().map(str::trim).collect();
    Err(format!("`{program} {}` failed: {}", args.join(" "), stderr.join("; ")))
}

/// Parses a list in the kernel's CPU list format, such as `0-3,8`.
pub fn number_list(text: &str) -> Vec<u16> {
    let mut numbers = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        if let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>()) {
            numbers.extend(first..=last);
        }
    }
    numbers
}

/// Unlike plain `access`, this takes the capabilities of a user other than root into account.
pub fn is_writable(path: &Path) -> bool {
    accessat(CWD, path, Access::WRITE_OK, AtFlags::EACCESS).is_ok()
}

/// Returns `directory` if it exists, or else the ancestor in which it would be created.
pub fn nearest_existing(directory: &Path) -> &Path {
    directory.ancestors().find(|directory| directory.exists()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kernel_cpu_lists() {
        assert_eq!(number_list("0-3,8"), [0, 1, 2, 3, 8]);
        assert_eq!(number_list(""), [] as [u16; 0]);
        assert_eq!(number_list("5"), [5]);
    }
}
