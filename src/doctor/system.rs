//! The machine as files and tools show it. Tests put a folder in the place of `/`.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    process::Command,
};

/// Where `/sys` and `/proc` are found, and how tools run.
#[derive(Debug)]
pub struct System {
    root: PathBuf,
    tools: Tools,
}

/// Runs a program with its arguments: what it prints, or why it failed.
type Tools = fn(&str, &[&str]) -> Result<String, String>;

impl Default for System {
    fn default() -> Self {
        Self { root: "/".into(), tools: run }
    }
}

impl System {
    /// A machine whose files lie under `root`, without any tool.
    #[cfg(test)]
    pub fn under(root: &Path) -> Self {
        Self::with_tools(root, |program, _| Err(format!("{program} is not installed")))
    }

    /// A machine whose files lie under `root`, and whose tools answer as `tools` does.
    #[cfg(test)]
    pub fn with_tools(root: &Path, tools: Tools) -> Self {
        Self { root: root.into(), tools }
    }

    /// Runs a tool of this machine: what it prints, or why it failed.
    pub fn run(&self, program: &str, args: &[&str]) -> Result<String, String> {
        (self.tools)(program, args)
    }

    /// Writes to a file of the kernel, which must be there.
    pub fn write(&self, path: &str, text: &str) -> Result<(), String> {
        let file = OpenOptions::new().write(true).truncate(true).open(self.path(path));
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|error| format!("{path}: {error}"))
    }

    /// Writes a file that outlasts a boot, also one after a power cut in the next moment, and its folder.
    pub fn write_durably(&self, path: &str, text: &str) -> Result<(), String> {
        let file = self.path(path);
        let write = || {
            let directory = file.parent().unwrap_or(Path::new("/"));
            fs::create_dir_all(directory)?;
            let new = file.with_extension("new");
            let mut handle = File::create(&new)?;
            handle.write_all(text.as_bytes())?;
            handle.sync_all()?;
            fs::rename(&new, &file)?;
            File::open(directory)?.sync_all()
        };
        write().map_err(|error: io::Error| format!("{path}: {error}"))
    }

    /// `path` on this machine; `path` is absolute.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Whether `path` is there.
    pub fn exists(&self, path: &str) -> bool {
        self.path(path).exists()
    }

    /// A file's text without surrounding space; nothing when it can't be read.
    pub fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.path(path)).ok().map(|text| text.trim().to_owned())
    }

    /// A file that holds one number.
    pub fn number(&self, path: &str) -> Option<u64> {
        self.read(path)?.parse().ok()
    }

    /// Names in a folder, sorted; none when it can't be read.
    pub fn names(&self, path: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(path)).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    /// The last part of what a symbolic link points at.
    pub fn link_name(&self, path: &str) -> Option<String> {
        let target = fs::read_link(self.path(path)).ok()?;
        target.file_name()?.to_str().map(ToOwned::to_owned)
    }
}

/// What a tool prints; nothing when it is missing or fails.
pub fn output_of(program: &str, args: &[&str]) -> Option<String> {
    run(program, args).ok()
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

/// Numbers of a list such as `0-3,8`, as the kernel writes sets of cores.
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

/// Whether a folder may be written by this process.
pub fn is_writable(path: &Path) -> bool {
    rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok()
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
